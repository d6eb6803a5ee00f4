"""Devices with stock WireGuard: the first reply, a flood of false initiations, and a failover.

The baseline of a first reply is WireGuard configured by hand, between two hosts of the same lab.
"""

import asyncio
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager

from bench import machine_table, tenants
from bench.first_reply import transit_s
from bench.runner import Benchmark, Run
from bench.samples import Sample, Target, first_reply_sample
from wgmap.addresses import host_prefix
from wgmap.clock import now
from wgmap.wg.keys import PrivateKey
from wgmap_chaos.faults.gateways import unplugged
from wgmap_chaos.lab.by_hand import TunnelByHand
from wgmap_chaos.lab.devices import StockDevice
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.namespace import Namespace
from wgmap_chaos.lab.ping import first_reply_ms
from wgmap_chaos.lab.topology import OVERLAY, POOLS, RESOLVERS, GroupOptions
from wgmap_chaos.lab.waiting import Deadline, until_true
from wgmap_chaos.workloads import client_host, initiations
from wgmap_chaos.workloads.flow import Flow

GROUP = GroupOptions("access", ("a2", "a3"), devices=1)
HOST = "a1"
DELAY_MS = 20  # one way
FLEETS = (10, 100_000)  # enrolled devices
FIRST_IDLE = 1 << 16  # the host number of the first device that never connects
WARM_UP_TURNS = 2
FLOOD_PER_S = 5000
FLOOD_S = 130.0  # long enough for a handshake, which WireGuard repeats every 120 s
FAILOVER_PER_S = 200.0  # packets of the flow, which resolve 5 ms
SETTLE_S = 3.0  # for a change or a hint to reach the gateways


def gateway_lab(run: Run) -> AbstractContextManager[Lab]:
    """Provide a lab with a host, two gateways and a device."""
    return run.lab(servers=run.size(3, short=1), agents=3, group=GROUP)


def connect(lab: Lab, device: StockDevice) -> None:
    """Wait until the host and the device reach each other."""
    address = str(device.addresses[0])
    Deadline(60.0).wait(
        lambda: first_reply_ms(lab.netns(HOST), address, 1.0), lambda: f"{device.name} answers"
    )


def measure_first_reply(run: Run) -> Iterator[Sample]:
    """Ping the gateway from a device without a session, in a small and then in a large fleet."""
    with gateway_lab(run) as lab:
        [device] = lab.devices
        connect(lab, device)
        by_hand = TunnelByHand(lab)
        run.prioritize(pids=by_hand.pids)
        enrolled = 1
        warm_up = run.size(WARM_UP_TURNS, short=0)
        for size in run.size(FLEETS, short=(10, 300)):
            enrol_idle_devices(lab, range(enrolled, size))
            enrolled = size
            with lab.underlay(delay_ms=DELAY_MS):
                for turn in range(warm_up + run.size(30, short=2)):
                    samples = list(ping_each(lab, by_hand, device, f"{size:,} devices"))
                    if turn >= warm_up:
                        yield from samples


def enrol_idle_devices(lab: Lab, numbers: range) -> None:
    """Enrol devices with only an IPv6 address, since the IPv4 pool is too small."""
    rows = [
        {
            "name": f"idle{number}",
            "group": GROUP.name,
            "device_key": str(PrivateKey.generate().public),
            "prefixes": [str(host_prefix(POOLS[1][FIRST_IDLE + number]))],
        }
        for number in numbers
    ]
    client_host.enrol(lab.file.servers[0], rows)


def ping_each(lab: Lab, by_hand: TunnelByHand, device: StockDevice, fleet: str) -> Iterator[Sample]:
    """Time a first ping: by static WireGuard, with a key new to the gateway, with a known key."""
    key = PrivateKey.generate()
    asyncio.run(lab.change("PATCH", f"/v1/peers/{device.name}", {"device_key": str(key.public)}))
    by_hand.reset()
    time.sleep(SETTLE_S)
    source, target = lab.file.agents[:2]
    yield first_reply_sample(f"{fleet}/by hand", lab.ping(source, target, by_hand.address(target)))
    for case in ("just in time", "peer present"):
        end_session(lab, device, key)
        time.sleep(transit_s(DELAY_MS))
        reply_ms = first_reply_ms(device.netns, str(RESOLVERS[0]), 20.0)
        yield first_reply_sample(f"{fleet}/{case}", reply_ms)


def end_session(lab: Lab, device: StockDevice, key: PrivateKey) -> None:
    """Give a device a key and no keepalive, so that only its next packet starts a handshake."""
    group = lab.group
    namespace = Namespace(device.netns)
    wg_set = ["wg", "set", device.entry.interface]
    namespace.run(*wg_set, "peer", group.key, "remove")
    namespace.run(*wg_set, "private-key", "/dev/stdin", text=key.encode())
    endpoint = f"{group.address}:{group.port}"
    overlay = ",".join(map(str, OVERLAY))
    namespace.run(*wg_set, "peer", group.key, "endpoint", endpoint, "allowed-ips", overlay)


def measure_flood(run: Run) -> Iterator[Sample]:
    """Count a connected device's lost packets, without and with a flood of forged initiations."""
    with gateway_lab(run) as lab:
        [device] = lab.devices
        connect(lab, device)
        seconds = run.size(FLOOD_S, short=2.0)

        async def count_losses(case: str) -> list[Sample]:
            async with Flow(device.netns, lab.netns(HOST), lab.agent(HOST).eids[0]) as flow:
                await asyncio.sleep(seconds)
            return [
                Sample(case, "lost", len(flow.record.lost), "packets"),
                Sample(case, "sent", len(flow.record.sent), "packets"),
            ]

        async def under_flood() -> list[Sample]:
            kind = initiations.Kind.UNKNOWN_KEY
            async with initiations.flood(lab.group, kind, FLOOD_PER_S) as report:
                samples = await count_losses("flooded")
            return [*samples, Sample("flooded", "initiations", report.sent / report.seconds, "1/s")]

        yield from asyncio.run(count_losses("quiet"))
        yield from asyncio.run(under_flood())


def measure_failover(run: Run) -> Iterator[Sample]:
    """Unplug the active gateway, and time the first reply after the floating address has moved."""
    with gateway_lab(run) as lab:
        [device] = lab.devices
        directions = {"device to host": (device.name, HOST), "host to device": (HOST, device.name)}
        for delay_ms in (0, DELAY_MS):
            with lab.underlay(delay_ms=delay_ms):
                for direction, ends in directions.items():
                    for _ in range(run.size(8, short=1)):
                        connect(lab, device)
                        time.sleep(SETTLE_S)
                        pause_ms = asyncio.run(fail_over(lab, *ends)) * 1e3
                        yield Sample(f"{delay_ms} ms/{direction}", "first reply", pause_ms, "ms")


async def fail_over(lab: Lab, source: str, target: str) -> float:
    """Return the seconds from the move of the address to the first reply of a running flow."""
    [owner] = lab.floating.owners()
    [standby] = set(GROUP.members) - {owner}
    destination = lab.overlay_addresses(target)[0]
    flow = Flow(lab.netns(source), lab.netns(target), destination, rate=FAILOVER_PER_S, linger_s=0)
    async with flow, unplugged(lab, owner):
        await asyncio.to_thread(lab.floating.remove, owner)
        record = flow.record
        first = len(record.sent)
        moved = now()
        await asyncio.to_thread(lab.floating.add, standby)
        await until_true(lambda: max(record.returned, default=-1) >= first, "the flow resumes")
    return min(at for number, at in record.returned.items() if number >= first) - moved


BENCHMARK = Benchmark(
    "Devices with stock WireGuard: the first reply, a flood of false initiations, and a failover",
    cases={
        "first reply": measure_first_reply,
        "flood": measure_flood,
        "failover": measure_failover,
        "tenants": tenants.measure,
        "workers": tenants.measure_workers,
        "table": machine_table.measure,
    },
    targets=[
        *(
            Target(
                f"first reply/{size:,} devices/just in time",
                f"first reply/{size:,} devices/by hand",
                "first reply",
                max_ratio=1.6,
            )
            for size in FLEETS
        ),
        Target("flood/flooded", "flood/quiet", "lost", max_ratio=0),
        *tenants.TARGETS,
        *machine_table.TARGETS,
    ],
)

"""Devices with an owner: the time until an unlock works, and the cost of unlocks and of packets."""

import asyncio
import json
import time
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from pathlib import Path

from bench.commands import server
from bench.devices import DELAY_MS, GROUP, HOST, connect
from bench.runner import Benchmark, Run
from bench.samples import Sample, Target
from wgmap.clock import now
from wgmap_chaos.lab.devices import StockDevice
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.waiting import until_true
from wgmap_chaos.workloads import unlocks
from wgmap_chaos.workloads.flow import Flow

SIZES = (1000, 10_000)  # devices, each of which is unlocked once
PROBES_PER_S = 200.0  # which resolve 5 ms
PINGS = 3000
WITHOUT_RULES = "no device has a deadline"
ORDINARY = "ordinary"
UNLOCKED = "unlocked"


def measure_delay(run: Run) -> Iterator[Sample]:
    """Time the first reply of a running flow, from the request that unlocks its device."""
    with run.lab(servers=run.size(3, short=1), agents=3, group=GROUP) as lab:
        [device] = lab.devices
        connect(lab, device)
        address = asyncio.run(unlocks.give_owner(lab, device))
        with lab.underlay(delay_ms=DELAY_MS):
            for _ in range(run.size(20, short=1)):
                lab.wgmap("device", "lock", device.name)
                lab.settle()
                delay_ms = 1e3 * asyncio.run(_time_unlock(lab, device, address))
                yield Sample(f"{DELAY_MS} ms", "first reply", delay_ms, "ms")


async def _time_unlock(lab: Lab, device: StockDevice, address: str) -> float:
    ends = device.netns, lab.netns(HOST), lab.agent(HOST).eids[0]
    async with Flow(*ends, rate=PROBES_PER_S, linger_s=0) as flow:
        await asyncio.sleep(1)
        started = now()
        await unlocks.unlock(lab, device, address, 600)
        returned = flow.record.returned.values()
        await until_true(lambda: max(returned, default=0) > started, "the flow begins")
    return min(at for at in returned if at > started) - started


def measure_unlocks(run: Run) -> Iterator[Sample]:
    """Unlock each device of a tenant through the API, and yield the server's CPU time for one."""
    for size in run.size(SIZES, short=(10,)):
        with server.serving(run) as running:
            hub = f"--address 192.0.2.9 --gateway-key {server.key('gateway')}"
            server.wgmap(f"group add vpn --prefix 10.66.128.0/18 {hub}")
            names = [f"d{number}" for number in range(size)]
            rows = (
                {"name": name, "group": "vpn", "device_key": server.key(name), "owner": name}
                for name in names
            )
            Path("devices").write_text("".join(f"{json.dumps(row)}\n" for row in rows))
            server.wgmap("peer import devices")
            cost = running.cost(partial(_unlock_all, running, names))
            yield Sample(f"{size:,} devices", "CPU for each", cost.server / size, "ms")


def _unlock_all(running: server.Server, names: list[str]) -> None:
    for name in names:
        running.client.change("POST", f"/v1/devices/{name}/unlock", {"address": "203.0.113.7"})


def measure_packets(run: Run) -> Iterator[Sample]:
    """Time round trips without a pause through a gateway, in turns of two devices."""
    with run.lab(servers=1, agents=3, group=replace(GROUP, devices=2)) as lab:
        owned, ordinary = lab.devices
        count = run.size(PINGS, short=20)
        turns = range(run.size(15, short=1))

        def sample(case: str, device: StockDevice) -> Sample:
            connect(lab, device)
            started = now()
            device.run("ping", "-fqnc", str(count), str(lab.agent(HOST).eids[0]))
            return Sample(case, "round trip", 1e6 * (now() - started) / count, "µs")

        yield from (sample(WITHOUT_RULES, owned) for _ in turns)
        address = asyncio.run(unlocks.give_owner(lab, owned))
        asyncio.run(unlocks.unlock(lab, owned, address, 3600))
        time.sleep(1)
        for _ in turns:
            yield sample(ORDINARY, ordinary)
            yield sample(UNLOCKED, owned)


_SMALL, _LARGE = (f"unlocks/{size:,} devices" for size in SIZES)
BENCHMARK = Benchmark(
    "Devices with an owner: the time until an unlock works, and the cost of unlocks and packets",
    cases={"delay": measure_delay, "unlocks": measure_unlocks, "packets": measure_packets},
    targets=[
        Target.at_most(f"delay/{DELAY_MS} ms", "first reply", 1000),
        Target(_LARGE, _SMALL, "CPU for each", max_ratio=1.3),
        *(
            Target(f"packets/{UNLOCKED}", f"packets/{baseline}", "round trip", max_ratio=1.1)
            for baseline in (ORDINARY, WITHOUT_RULES)
        ),
    ],
)

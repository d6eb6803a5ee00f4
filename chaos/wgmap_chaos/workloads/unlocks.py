"""Unlocks a device for a few seconds, again and again, while packets go from and to it."""

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress

from wgmap.clock import now
from wgmap_chaos.history.records import Unlocked
from wgmap_chaos.lab.devices import StockDevice
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.waiting import until
from wgmap_chaos.workloads.flow import Flow, OneWayFlow
from wgmap_chaos.workloads.traffic import DATA_PORTS

OWNER = "ada@example.net"
OWNED = 2  # the position among a lab's devices of the one that has an owner
UNLOCK_S = 6
LOCKED_S = 5.0  # well beyond the slack of the checker "deadlines"
PACKETS_PER_S = 10.0


async def give_owner(lab: Lab, device: StockDevice) -> str:
    """Give a connected device an owner, which locks it; return its public address."""

    async def endpoint() -> str | None:
        view = await lab.get(lab.server_names[0], f"/v1/peers/{device.name}/inspection")
        return str(view["endpoint"]) if view and view["endpoint"] else None

    address: str = await until(endpoint, f"the gateway sees {device.name}")
    await lab.change("PATCH", f"/v1/peers/{device.name}", {"owner": OWNER})
    return address.rpartition(":")[0].strip("[]")


async def unlock(lab: Lab, device: StockDevice, address: str, seconds: int) -> float:
    """Unlock a device as the help desk, and return the time by which that has run out."""
    terms = {"for_s": seconds, "address": address}
    await lab.change("POST", f"/v1/devices/{device.name}/unlock", terms)
    return now() + seconds


@asynccontextmanager
async def flowing(lab: Lab, device: StockDevice) -> AsyncIterator[tuple[Flow, Flow]]:
    """Send packets from a device to the first agent, and back."""
    host = lab.file.agents[0]

    def flow(source: str, target: str) -> Flow:
        ends = lab.netns(source), lab.netns(target), lab.overlay_addresses(target)[0]
        return OneWayFlow(*ends, rate=PACKETS_PER_S, port=DATA_PORTS[-1], linger_s=0)

    async with flow(device.name, host.name) as outward, flow(host.name, device.name) as inward:
        yield outward, inward


async def observe(device: StockDevice, flows: Sequence[Flow], deadline: float) -> Unlocked:
    """Wait until a device has been locked for a while, and return its packets from now on."""
    packets = [(flow.record, len(flow.record.sent)) for flow in flows]
    await asyncio.sleep(max(0.0, deadline - now()) + LOCKED_S)
    return Unlocked(
        device=device.name,
        deadline=deadline,
        sent=tuple(at for each, first in packets for at in each.sent[first:]),
        passed=tuple(
            each.sent[number]
            for each, first in packets
            for number in range(first, len(each.sent))
            if number in each.echoed
        ),
    )


async def repeat(lab: Lab, address: str | None, record: Callable[[Unlocked], None]) -> None:
    """Unlock the owned device at its ``address`` until cancelled, if the lab has one."""
    if address is None:
        return
    device = lab.devices[OWNED]
    async with flowing(lab, device) as flows:
        while True:
            with suppress(LabError):  # A fault may keep the quorum away for longer.
                record(await observe(device, flows, await unlock(lab, device, address, UNLOCK_S)))

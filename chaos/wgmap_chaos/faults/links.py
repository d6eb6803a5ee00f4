"""Links of the underlay that take only small frames: the kernel fragments, or drops unsaid.

A host's own port is made narrow, so what it sends is fragmented. The other end of its cable is the
bridge's, narrow as well: what is too long for it is dropped there, silently.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random

from wgmap_chaos.faults.fault import Effect, FaultType
from wgmap_chaos.lab import shell
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.ping import first_reply_ms
from wgmap_chaos.lab.waiting import until

USUAL, NARROW = 1500, 1280  # less is no link for IPv6 (RFC 8200, section 5)
_PING_HEADERS = 28  # IPv4 and ICMP
PING_S = 1


@asynccontextmanager
async def narrow_server(lab: Lab, rng: Random) -> AsyncIterator[Effect]:
    """Give a server a narrow link."""
    async with _narrow(lab, rng.choice(lab.server_names)) as effect:
        yield effect


@asynccontextmanager
async def narrow_agent(lab: Lab, rng: Random) -> AsyncIterator[Effect]:
    """Give an agent a narrow link; packets that fit must not suffer."""
    async with _narrow(lab, rng.choice(lab.agent_names)) as effect:
        yield effect


@asynccontextmanager
async def _narrow(lab: Lab, name: str) -> AsyncIterator[Effect]:
    try:
        await _set(lab, name, NARROW)
        yield Effect((name,))
    finally:
        await _set(lab, name, USUAL)


async def _set(lab: Lab, name: str, mtu: int) -> None:
    """Set how long frames may be, at both ends, and see that it is so; raises LabError."""
    host = next(one for one in lab.plan.hosts if one.name == name)
    outside = host.router.netns if host.router else lab.plan.netns
    for netns, interface in ((host.netns, host.port.host), (outside, host.port.near)):
        argv = ["ip", "-n", netns, "link", "set", "dev", interface, "mtu", str(mtu)]
        await asyncio.to_thread(shell.run, argv)
    if mtu == USUAL:
        await until(lambda: _passes(lab, name, USUAL), f"{name} gets long frames again")
        return
    await until(lambda: _passes(lab, name, NARROW), f"{name} gets short frames")
    if await _passes(lab, name, USUAL):
        raise LabError(f"{name} gets frames of {USUAL} bytes through a link for {NARROW}")


async def _passes(lab: Lab, name: str, size: int) -> bool:
    """Ping a server in one packet of a size, from a host: who is behind a NAT must begin."""
    other = next(one for one in lab.server_names if one != name)
    netns = lab.netns(name)
    address = str(lab.addresses(other)[0])
    options = ("-M", "do", "-s", str(size - _PING_HEADERS))
    return await asyncio.to_thread(first_reply_ms, netns, address, PING_S, *options) is not None


KINDS = (
    FaultType("a server's link is narrow", "underlay", narrow_server, servers=2),
    FaultType("an agent's link is narrow", "underlay", narrow_agent, servers=1, agents=1),
)

"""Underlay links with a small MTU.

Both ends of a host's link get the small MTU. The host then fragments the packets that it sends, and
the bridge silently drops those that are too large for it.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from wgmap_chaos.faults import victims
from wgmap_chaos.faults.fault import FaultType, against
from wgmap_chaos.history.effect import Effect
from wgmap_chaos.lab import shell
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.ping import first_reply_ms
from wgmap_chaos.lab.waiting import until

DEFAULT_MTU = 1500  # bytes
NARROW_MTU = 1280
_PING_HEADERS = 28  # IPv4 and ICMP
PING_TIMEOUT_S = 1


@asynccontextmanager
async def narrow(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Give a host's link the minimum MTU of IPv6 (RFC 8200, section 5) during the block."""
    try:
        await _set_mtu(lab, name, NARROW_MTU)
        yield Effect((name,))
    finally:
        await _set_mtu(lab, name, DEFAULT_MTU)


async def _set_mtu(lab: Lab, name: str, mtu: int) -> None:
    """Set the MTU at both ends of a host's link, and verify it by ping; raises LabError."""
    host = next(host for host in lab.plan.hosts if host.name == name)
    outside = host.router.netns if host.router else lab.plan.netns
    for netns, interface in ((host.netns, host.port.host), (outside, host.port.near)):
        argv = ["ip", "-n", netns, "link", "set", "dev", interface, "mtu", str(mtu)]
        await asyncio.to_thread(shell.run, argv)
    if mtu == DEFAULT_MTU:
        await until(lambda: _ping_passes(lab, name, DEFAULT_MTU), f"{name} gets long frames again")
        return
    await until(lambda: _ping_passes(lab, name, NARROW_MTU), f"{name} gets short frames")
    if await _ping_passes(lab, name, DEFAULT_MTU):
        raise LabError(f"{name} gets frames of {DEFAULT_MTU} bytes through a link for {NARROW_MTU}")


async def _ping_passes(lab: Lab, name: str, size: int) -> bool:
    """Ping a server with one unfragmented packet. The host sends, as it may be behind a NAT."""
    other = next(server for server in lab.server_names if server != name)
    netns = lab.netns(name)
    address = str(lab.addresses(other)[0])
    options = ("-M", "do", "-s", str(size - _PING_HEADERS))
    return (
        await asyncio.to_thread(first_reply_ms, netns, address, PING_TIMEOUT_S, *options)
        is not None
    )


KINDS = (
    FaultType(
        "a server's link is narrow", "underlay", against(victims.any_server, narrow), servers=2
    ),
    FaultType(
        "an agent's link is narrow",
        "underlay",
        against(victims.any_agent, narrow),
        servers=1,
        agents=1,
    ),
)

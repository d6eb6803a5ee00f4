"""Lets a server find out that it was removed while it was off or cut off.

The others have dropped its tunnel, so the log cannot tell it. While it has no leader, it therefore
searches for the cluster as a host does (ADR 20), and looks for itself in the signed list.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from itertools import chain

from wgmap.net.resolver import resolve
from wgmap.protocol.cluster_key import ClusterKey
from wgmap.protocol.search import ForkError
from wgmap.protocol.search_client import find_cluster
from wgmap_cluster.log.interface import LogStatus
from wgmap_cluster.membership.endpoints import control_endpoints
from wgmap_cluster.state.cluster_keys import usable_key
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Server
from wgmap_cluster.state.state import State

SEARCH_INTERVAL_S = 5.0


async def watch(
    machine: Machine, own: Server, status: Callable[[], LogStatus], on_removed: Callable[[], None]
) -> None:
    """Call ``on_removed`` when the cluster lists its servers without ``own``. Never returns."""
    while True:
        await asyncio.sleep(SEARCH_INTERVAL_S)
        current = status()
        if current.leader is None and not current.removed and await is_removed(machine.state, own):
            on_removed()


async def is_removed(state: State, own: Server) -> bool:
    """Search for the cluster, and return whether its signed list of servers lacks ``own``."""
    key = usable_key(state)
    if key is None:  # A former server could sign any list with a retired key.
        return False
    resolved = await resolve(chain.from_iterable(map(control_endpoints, state.servers.values())))
    endpoints = chain.from_iterable(resolved.values())
    with suppress(ForkError):
        if found := await find_cluster(ClusterKey(key.number, key.public), endpoints):
            return all(server.key != own.control_key for server in found.servers)
    return False

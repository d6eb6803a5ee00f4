"""The findings of ``join`` and ``doctor`` about networks that overlap with the overlay."""

import asyncio
from collections.abc import Iterator

from wgmap.addresses import IPAddress, IPNetwork, host_prefix
from wgmap.errors import ConflictError
from wgmap.net import tcp_sockets
from wgmap.net.iproute import Network
from wgmap_agent.config import AgentConfig
from wgmap_agent.core.prefixes import is_within
from wgmap_agent.core.problems import Note
from wgmap_agent.host import desired, overlaps


def read_notes(config: AgentConfig) -> list[Note]:
    """Name this host's hidden networks, whether the agent runs or not. Raises NetworkError."""
    underlay = asyncio.run(_read_underlay(config))
    return list(overlaps.notes(config, _lans(config), underlay.networks))


def check_connections(config: AgentConfig) -> None:
    """Raise ConflictError if the overlay would take the far end of an open TCP connection.

    One of them may be the session that runs ``join``. Raises NetworkError too.
    """
    underlay = asyncio.run(_read_underlay(config))
    lans = _lans(config)
    offered = overlaps.offered(config, lans, underlay.networks)
    kept = (*config.underlay.local_networks, *lans, *offered)
    for near, far in _connections():
        is_on_underlay = near in underlay.all_addresses and far not in underlay.all_addresses
        if is_on_underlay and is_within(far, config.agent.overlay) and not is_within(far, kept):
            links = (network for network in underlay.networks if far in network)
            network = next(links, host_prefix(far))
            raise ConflictError(
                f"the agent was not started: the overlay would hide {far}, with which this host"
                " has a connection, perhaps your session. Repeat the command with"
                f" --local-network {network} to keep it, or with --force to lose it"
            )


def _lans(config: AgentConfig) -> list[IPNetwork]:
    return [prefix for prefix in config.agent.prefixes if prefix.num_addresses > 1]


async def _read_underlay(config: AgentConfig) -> desired.Underlay:
    async with Network() as network:
        return await desired.read_underlay(config, network, (), await network.rules())


def _connections() -> Iterator[tuple[IPAddress, IPAddress]]:
    """Yield the near and the far address of each established TCP connection."""
    for near, far, state in tcp_sockets.read():
        if state is tcp_sockets.State.ESTABLISHED:
            yield near.address, far.address

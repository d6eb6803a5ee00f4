"""Warnings of ``join`` and ``doctor`` about local networks that overlap with the overlay."""

import asyncio

from wgmap.addresses import IPNetwork
from wgmap.errors import ConflictError
from wgmap.net.iproute import Network
from wgmap_agent.assignment import overlaps
from wgmap_agent.config import AgentConfig
from wgmap_agent.core.problems import Note
from wgmap_agent.host import desired


def read_notes(config: AgentConfig) -> list[Note]:
    """Return notes about local networks that overlap with the overlay. Raises NetworkError.

    This reads the kernel's state, so the agent need not run.
    """
    return list(overlaps.notes(config, _read_lost(config)))


def check_is_chosen(config: AgentConfig) -> None:
    """Raise ConflictError if the overlay would hide a local network without the owner's consent.

    The SSH session that runs ``join`` may come from that network. Also raises NetworkError.
    """
    if config.underlay.has_chosen or not (lost := _read_lost(config)):
        return
    keep = " ".join(f"--local-network {network}" for network in [*lost][: overlaps.MAX_NAMED])
    raise ConflictError(
        f"the agent was not started, because {overlaps.describe(lost)}."
        f" Repeat the command with {keep} to reach them, or with --no-local-networks to reach the"
        " peers with their addresses instead. If this host is their router, use --route. If another"
        " router routes them for the VPN, peers will reach this host only at its overlay address,"
        " unless that router masquerades towards it"
    )


def _read_lost(config: AgentConfig) -> dict[IPNetwork, str]:
    underlay = asyncio.run(_read_underlay(config))
    lans = [prefix for prefix in config.agent.prefixes if prefix.num_addresses > 1]
    return overlaps.lost(config, lans, underlay.networks, underlay.all_addresses)


async def _read_underlay(config: AgentConfig) -> desired.Underlay:
    async with Network() as network:
        return await desired.read_underlay(config, network, (), await network.rules())

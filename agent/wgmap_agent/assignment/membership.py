"""Decides which of its group's prefixes this host accepts to serve as the holder (ADR 26).

The rules of ``acceptance`` apply to a group as they do to the host's own prefixes. In addition, the
pools for devices are taken only if the host's own file names a gateway key. A signed host takes
only the prefixes in its certificate. Nothing here does I/O.
"""

from collections.abc import Collection, Iterator
from dataclasses import replace
from ipaddress import ip_address
from typing import NamedTuple

from wgmap.addresses import IPNetwork, prefix_from_bytes, prefix_to_bytes
from wgmap.protocol.assignments import Membership
from wgmap.protocol.trust import Certificate
from wgmap.wg.keys import PublicKey
from wgmap_agent.assignment.acceptance import invaded_network
from wgmap_agent.config import AgentConfig
from wgmap_agent.core.prefixes import is_covered
from wgmap_agent.core.types import Group


class Role(NamedTuple):
    """This host's role: its group, whether it is the holder, and whether it is an exit."""

    config: AgentConfig
    group: Group | None = None  # with the prefixes and pools that the host accepts
    is_holder: bool = False
    is_exit: bool = False  # Both an operator and the host's own file say so.
    regains: int = 0  # see ``Attachment``


def decide(
    config: AgentConfig,
    assigned: Membership | None,
    local: Collection[IPNetwork],
    certificate: Certificate | None = None,
) -> tuple[Group | None, list[str]]:
    """Return the acceptable part of a membership, and the reasons for refusing the rest.

    ``local`` has the directly connected networks, and the addresses of the map servers.
    """
    if assigned is None:
        return None, []
    try:
        group = Group(
            name=assigned.name,
            prefixes=tuple(map(prefix_from_bytes, assigned.prefixes)),
            address=ip_address(assigned.address) if assigned.address else None,
            gateway_key=PublicKey(assigned.gateway_key) if assigned.gateway_key else None,
            port=assigned.port,
            pools=tuple(map(prefix_from_bytes, assigned.pools)),
        )
    except ValueError as error:
        return None, [f"the map servers sent an invalid group: {error}"]
    refusals = dict(_refusals(config, group, local, certificate))
    return _without(group, refusals), list(refusals.values())


def still_accepted(
    config: AgentConfig, group: Group | None, certificate: Certificate | None = None
) -> Group | None:
    """Return the host's saved group without the prefixes that its settings no longer allow."""
    if group is None:
        return None
    return _without(group, dict(_refusals(config, group, (), certificate)))


def holding_config(config: AgentConfig, held: Collection[IPNetwork]) -> AgentConfig:
    """Return the configuration with a group's prefixes after the host's own."""
    agent = config.agent.model_copy(update={"prefixes": (*config.agent.prefixes, *held)})
    return config.model_copy(update={"agent": agent})


def _refusals(
    config: AgentConfig, group: Group, local: Collection[IPNetwork], certificate: Certificate | None
) -> Iterator[tuple[IPNetwork, str]]:
    listed = dict.fromkeys((*group.prefixes, *group.pools))
    uncertified = {
        prefix
        for prefix in listed
        if certificate and not _is_certified(certificate, prefix, is_pool=prefix in group.pools)
    }
    certified = _without(group, uncertified)  # A forged address must not make a site a pool.
    for prefix in listed:
        is_pool = prefix in group.pools
        name = f"{prefix} of group {group.name}"
        if prefix in uncertified:
            yield prefix, f"its certificate does not have {name}"
        elif not is_covered(prefix, config.agent.overlay):
            yield prefix, f"{name} is outside of agent.overlay"
        elif is_pool and config.gateway.key_file is None:
            yield prefix, f"the pool {name} needs a gateway (gateway.key_file)"
        elif not (is_pool or config.agent.accepts(prefix)):
            yield prefix, f"the network {name} is not one that it offers (agent.routes)"
        elif network := _overlapped(config, certified, prefix, local):
            yield prefix, f"{name} overlaps {network}, which it uses without wgmap"


def _overlapped(
    config: AgentConfig, group: Group, prefix: IPNetwork, local: Collection[IPNetwork]
) -> IPNetwork | None:
    """Return a local network of this host that a prefix of its group overlaps."""
    is_pool = prefix in group.pools
    if is_pool and (named := next(filter(prefix.overlaps, config.underlay.local_networks), None)):
        return named
    if prefix in group.sites:
        # A site gets a route in the main table, and the tenant chooses it. So it must not overlap
        # any link, even one that the host offers or has ceded to the overlay.
        return next(filter(prefix.overlaps, local), None)
    if is_pool or prefix.num_addresses == 1:
        inside = (network for network in local if is_covered(network, (prefix,)))
        return invaded_network(config, prefix, local) or next(inside, None)
    return None


def _is_certified(certificate: Certificate, prefix: IPNetwork, *, is_pool: bool) -> bool:
    """Return whether the host's certificate lists a prefix of its group.

    A certified device pool is accepted only as a pool: as a routed network, it would send the
    devices' packets to a local link. The gateway's address in a pool must be listed separately,
    because adding such an address would turn a site into a pool.
    """
    packed = prefix_to_bytes(prefix)
    return packed in certificate.group_prefixes and (is_pool or packed not in certificate.pools)


def _without(group: Group, refused: Collection[IPNetwork]) -> Group:
    """Return a group without the refused prefixes, and without its addresses in refused pools."""
    if not refused:
        return group
    refused_pools = [pool for pool in group.pools if pool in refused]
    pools = tuple(pool for pool in group.pools if pool not in refused)
    prefixes = tuple(
        prefix
        for prefix in group.prefixes
        if prefix not in refused and not is_covered(prefix, refused_pools)
    )
    return replace(group, prefixes=prefixes, pools=pools, is_complete=False)

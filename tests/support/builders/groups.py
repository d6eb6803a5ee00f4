"""Builders for the commands that enrol groups, members and devices, and move a group's prefixes."""

from ipaddress import ip_address
from typing import Any

from support.builders.state_machine import ORIGIN, key, prefix
from wgmap.identifiers import DEFAULT_TENANT, PeerNumber, TenantId
from wgmap_cluster.state.commands import Enrol, Hold, NewPeer
from wgmap_cluster.state.holding import held_version
from wgmap_cluster.state.peer_spec import GroupSpec, PeerSpec
from wgmap_cluster.state.state import State

FLOATING = ip_address("192.0.2.100")
GATEWAY = GroupSpec(FLOATING.packed, key(900))
# With these in the overlay, the file of a device is too long for a QR code.
LONG_NETWORKS = [f"fd77:1111:2222:3333:4444:5555:6666:{n:x}00/120" for n in range(16, 78)]


def group(name: str, *prefixes: str, settings: GroupSpec = GATEWAY, tenant: int = 0) -> NewPeer:
    return NewPeer(
        name, TenantId(tenant), PeerSpec(tuple(map(prefix, prefixes)), as_group=settings)
    )


def member(name: str, number: int, *prefixes: str, of: int = 1) -> NewPeer:
    return NewPeer(
        name,
        DEFAULT_TENANT,
        PeerSpec(tuple(map(prefix, prefixes)), group=PeerNumber(of)),
        key(number),
    )


def device(
    name: str, number: int, *prefixes: str, of: int = 1, tenant: int = 0, **settings: Any
) -> NewPeer:
    spec = PeerSpec(
        tuple(map(prefix, prefixes)), group=PeerNumber(of), device_key=key(number), **settings
    )
    return NewPeer(name, TenantId(tenant), spec)


def add(*peers: NewPeer) -> Enrol:
    return Enrol(peers, ORIGIN)


def hold(state: State, name: str, of: int = 1) -> Hold:
    peer = state.peer(name)
    assert peer is not None
    return Hold(PeerNumber(of), peer.number, held_version(state, state.peers[PeerNumber(of)]))

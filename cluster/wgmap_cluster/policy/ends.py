"""The ends of a single connection, and the services that a policy allows between them."""

from itertools import product
from typing import NamedTuple, Self

from wgmap.protocol.grants import Service
from wgmap_cluster.policy.access import Access, Flow, has_public_addresses, networks_of
from wgmap_cluster.policy.groups import judged_spec
from wgmap_cluster.policy.rules import OWN
from wgmap_cluster.state import prefixes
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.rows import Peer, Place
from wgmap_cluster.state.state import State


class End(NamedTuple):
    """One end of a connection: a peer, and optionally one address that belongs to it."""

    name: str
    spec: PeerSpec
    address: bytes = OWN  # a host prefix

    @classmethod
    def of(cls, state: State, peer: Peer, address: bytes = OWN) -> Self:
        """Return the end at a peer. At a group, the rules judge the member that holds it."""
        holder = state.holder(peer) if peer.spec.as_group else None
        return cls(peer.name, judged_spec(state, holder or peer), address)

    def parts(self) -> list[bytes]:
        """Return the ends of flows that stand for it. A router's address may be both kinds."""
        is_own = self.address == OWN or self.address in self.spec.prefixes
        if not is_own and self.spec.is_exit and has_public_addresses(self.address):
            return [self.address]
        is_routed = self.address and prefixes.is_covered(self.address, networks_of(self.spec))
        return [part for part, applies in ((OWN, is_own), (self.address, is_routed)) if applies]


def peer_with(state: State, place: Place) -> Peer | None:
    """Return the device or other peer that has an address. A pool's free addresses have none."""
    if device := state.groups.device_at(place):
        return state.peers[device]
    (_, enrolled), owner = state.owner(place)
    peer = state.peers.get(owner)
    return None if peer is None or enrolled in peer.spec.pools else peer


def allowed_services(access: Access, source: End, destination: End) -> set[Service]:
    """Return the services that one end may open at another."""
    flows = access.flows(access.party(source.spec), access.party(destination.spec))
    pairs = list(product(source.parts(), destination.parts()))
    return {
        flow.service
        for flow in flows
        if any(flow.covers(Flow(flow.service, *pair)) for pair in pairs)
    }

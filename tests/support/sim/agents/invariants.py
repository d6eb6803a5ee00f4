"""The invariants of every host. Labs check them after the events of an agent."""

from collections.abc import Sequence
from math import inf

from support.sim.agents.host import OVERLAY, Host
from support.sim.agents.signing import Signing
from support.sim.agents.wireguard import Peer
from wgmap.addresses import host_prefix
from wgmap_agent.core.prefixes import is_covered
from wgmap_agent.core.types import Status


class Invariants:
    """Checks the hosts of one lab."""

    def __init__(self, hosts: Sequence[Host], signing: Signing | None) -> None:
        self._signing = signing
        self._key_owners: dict[bytes, str] = {}  # also of former data keys
        self._hosts = hosts
        self._reset_sessions: set[int] = set()  # destroyed by a reset that needed consent
        self._resets_alone: dict[Host, int] = {}  # each agent's counter at its last check

    def check(self, host: Host) -> None:
        """Assert the invariants after an event of a host's agent."""
        status = host.status()
        _check_status(host, status)
        self._check_keys(host)
        destroyed = self._take_reset_sessions(host, status)
        self._reset_sessions |= destroyed
        for affected in self._hosts if destroyed else (host,):
            self._check_up_set(affected)

    def _check_keys(self, host: Host) -> None:
        """Assert that a signed host gives a key only prefixes that the operator gave its owner."""
        if self._signing is None or host.credentials is None:
            return
        self._key_owners[host.data_key] = host.name
        for key, peer in host.data.peers.items():
            owner = self._key_owners.get(key, "an unknown peer")
            for prefix in filter(OVERLAY.overlaps, peer.allowed_ips):
                is_granted = is_covered(prefix, self._signing.granted[owner])
                assert is_granted, f"{host} gives {prefix} to {owner}{host.world.format_log()}"

    def _take_reset_sessions(self, host: Host, status: Status) -> set[int]:
        """Return the sessions that an agent has just destroyed, if that needed the peer's consent.

        It needs none to close a tunnel, or after the peer's agent has been silent for 5 s.
        """
        resets_alone = status.counters.get("handshake_resets_alone", 0)
        has_given_up = resets_alone > self._resets_alone.get(host, 0)
        self._resets_alone[host] = resets_alone
        sessions = set[int]()
        while host.data.removed_peers:
            peer = host.data.removed_peers.pop()
            # Only a host's own address counts: a group's prefixes may have gone to another tunnel.
            eids = (
                other.eid for other in self._hosts if host_prefix(other.eid) in peer.allowed_ips
            )
            has_tunnel = any(map(host.peer, eids))
            if has_tunnel and not has_given_up:
                sessions |= peer.sessions
        return sessions

    def _check_up_set(self, host: Host) -> None:
        """Assert that a prefix is in the up set only while both interfaces share a session.

        The peer's interface may lack the session for reasons that no agreement can prevent: a
        reboot, another program, a closed tunnel, a reset alone, or WireGuard's own faults.
        """
        if host.is_tampered_with:
            return
        for peer in host.data.peers.values():
            if _is_up(host, peer):
                has_session = peer.established_at > -inf
                assert has_session, f"{host} is up without a session{host.world.format_log()}"
                assert peer.current not in self._reset_sessions, (
                    f"{host} is up with a session that its peer has reset{host.world.format_log()}"
                )


def _is_up(host: Host, peer: Peer) -> bool:
    return not host.kernel.up_prefixes.isdisjoint(peer.allowed_ips)


def _check_status(host: Host, status: Status) -> None:
    """Assert that an agent keeps its limits, and that its host is as its status says."""
    assert status.counters["now.queued_packets"] <= host.settings.max_queued_packets
    assert status.counters["now.lookups_pending"] <= host.settings.max_lookups
    reported = {peer.key: set(peer.eids) for peer in status.peers}
    internet = set(host.agent.identity.internet if status.exit_node else ())
    configured = {
        str(key): set(map(str, set(peer.allowed_ips) - internet))
        for key, peer in host.data.peers.items()
    }
    for peer in status.peers:
        if peer.state == "pending":  # In the middle of a reset, the interface lacks the peer.
            configured.setdefault(peer.key, set(peer.eids))
    # A write for another reason may have restored a removed peer, but not its session.
    up_peers = (peer for peer in host.data.peers.values() if _is_up(host, peer))
    if configured == reported and all(peer.established_at > -inf for peer in up_peers):
        host.is_tampered_with = False
    assert configured == reported or host.is_tampered_with, "the device differs from the status"
    assert all(reported.values()), "a peer has no prefix"
    up_prefixes = set(map(str, host.kernel.up_prefixes - internet))
    assert up_prefixes <= set().union(*reported.values()), "a prefix is up without a peer"

"""Computes the peer changes that the control interface needs, without I/O. ``control`` runs it.

Agents normally start the handshakes. The server does so in three cases, by *resetting* a peer,
which means removing it and adding it again with its last endpoint:

- After a reboot, agents still use sessions that the server has lost. Their endpoints are in a file.
- After the server has moved, agents still send to its old address.
- WireGuard refuses an agent whose wall clock went back, until the peer is reset.

For the last reason, the tunnels of an invitation are reset after each use as well: the next host
has a different clock.

Work on all peers runs in a thread, so that the replica's loop goes on. It avoids operations on
whole sets and dictionaries, because those hold the interpreter's lock until they end.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from ipaddress import IPv6Address
from itertools import compress
from typing import NamedTuple

from msgspec import Struct

from wgmap.addresses import Endpoint, IPNetwork, host_prefix, relay_address
from wgmap.identifiers import NO_PEER, PeerNumber, TenantId
from wgmap.wg import packed
from wgmap.wg.interface import PackedPeers, PeerConfig
from wgmap.wg.keys import PublicKey
from wgmap_cluster.interfaces.activity import SESSION_TIMEOUT_S, Activity
from wgmap_cluster.interfaces.received_bytes import ReceivedBytes
from wgmap_cluster.state.peer_set import PeerSet
from wgmap_cluster.state.rows import Invitation, Peer
from wgmap_cluster.stream.link_owners import Owner

MAX_BATCH_PEERS = 500  # in one request; this fits into one netlink message
MAX_BATCH_RESETS = 50  # in one request
MIN_RESETS_PER_S = 1000
FLEET_RESET_S = 100.0  # A large fleet has a faster pace, at which all its resets take this long.
# Enabling keepalives makes WireGuard send at once. The next full sync disables them again.
RESET_KEEPALIVE_S = 25
JOIN_GRACE_S = 2.0  # from a join to the reset of its invitation; the host has its answer by then


class _Tunnel(Struct, gc=False):
    """A WireGuard peer that the interface should have, and what was last read of it."""

    row_key: PeerNumber | str  # the peer's number or the invitation's ID
    number: PeerNumber  # NO_PEER for an invitation
    tenant: TenantId
    addresses: tuple[bytes, ...] = ()  # the IPv6 addresses that are its allowed IPs
    comparison: int = 0  # the last one that found it on the interface
    activity: Activity | None = None  # from one comparison to the next, if it has an endpoint

    def allowed_ips(self) -> tuple[IPNetwork, ...]:
        return tuple(host_prefix(IPv6Address(address)) for address in self.addresses)


class Reading(NamedTuple):
    """The result of one pass over the peers of the interface."""

    senders: PeerSet  # the hosts that have sent a packet since the previous reading
    reachable: int  # the hosts with a handshake in the last 180 s
    links: list[tuple[Endpoint, Owner]]  # the tunnels with such a handshake that end on loopback


class ControlPlan:
    """The WireGuard peers that the control interface should have, and the changes that it needs.

    The tables may have a million rows and change constantly, so the plan tracks *dirty* keys, whose
    configuration on the interface may be wrong, and looks only at those.
    """

    def __init__(self, relay: PublicKey | None = None) -> None:
        """Start an empty plan. ``relay`` is this server's control key if it relays, else None."""
        self._relay = relay
        self.suspended: set[TenantId] = set()  # tenants
        # The keys of each row, by peer number or invitation ID.
        self._keys_by_row: dict[PeerNumber | str, tuple[bytes, ...]] = {}
        self._tunnels: dict[bytes, _Tunnel] = {}
        self._joined_at: dict[str, float] = {}  # by invitation ID
        self._dirty: set[bytes] = set()  # of desired peers
        self._removed: set[bytes] = set()  # the dirty keys of all others
        self._resets: dict[bytes, str] = {}  # with the endpoint; "" starts no handshake
        self._comparisons = 0
        self._received = ReceivedBytes(self._number_of)

    def __contains__(self, key: object) -> bool:
        """Return whether the interface should have a peer with this key."""
        return key in self._tunnels

    @property
    def is_applied(self) -> bool:
        """Whether no change and no reset is waiting."""
        return not (self._dirty or self._removed or self._resets)

    @property
    def reset_pause_s(self) -> float:
        """The pause after each batch of resets."""
        return MAX_BATCH_RESETS / max(MIN_RESETS_PER_S, len(self._tunnels) / FLEET_RESET_S)

    # The tables.

    def put(self, row: Peer | Invitation, now: float = 0.0) -> None:
        """Update the desired WireGuard peers from a new or changed row of a peer or invitation."""
        if isinstance(row, Invitation) and row.joined:
            self._joined_at[row.id] = now
        wanted = self._addresses_by_key(row)
        if tuple(wanted) != self._keys_by_row.get(row.key, ()):
            self.remove(row.key)
        number = row.number if isinstance(row, Peer) else NO_PEER
        for key, addresses in wanted.items():
            tunnel = self._tunnels.get(key)
            if tunnel is None:
                tunnel = self._tunnels[key] = _Tunnel(row.key, number, row.tenant)
            elif tunnel.row_key != row.key:
                tunnel.row_key = row.key
                tunnel.number = number
                self._received.forget(key)
            tunnel.tenant = row.tenant
            # Setting the same allowed IPs again could drop a relayed packet.
            if tunnel.addresses != addresses:
                tunnel.addresses = addresses
                self._dirty.add(key)
                self._removed.discard(key)
        if wanted:
            self._keys_by_row[row.key] = tuple(wanted)

    def _addresses_by_key(self, row: Peer | Invitation) -> dict[bytes, tuple[bytes, ...]]:
        if isinstance(row, Invitation):
            return {key: (own,) for key, own in zip(row.keys, row.addresses, strict=True)}
        if not row.control_key or row.revoked:  # Plain LISP clients have no control key.
            return {}
        own = row.control_address
        if self._relay and not row.suspended and row.tenant not in self.suspended:
            relayed = relay_address(self._relay, IPv6Address(own), row.tenant)
            return {row.control_key: (own, relayed.packed)}
        return {row.control_key: (own,)}

    def remove(self, row_key: PeerNumber | str) -> None:
        """Schedule the removal of the WireGuard peers of a deleted peer or invitation.

        ``row_key`` is the peer's number or the invitation's ID.
        """
        for key in self._keys_by_row.pop(row_key, ()):
            # Changes are replayed over newer tables, so a deleted peer's key may be in two rows.
            tunnel = self._tunnels.get(key)
            if tunnel is not None and tunnel.row_key == row_key:
                del self._tunnels[key]
                self._received.forget(key)
                self._dirty.discard(key)
                self._removed.add(key)

    def set_suspended(self, tenant: TenantId, hosts: Iterable[Peer], *, is_suspended: bool) -> None:
        """Remove the relay addresses from the allowed IPs of a tenant's hosts, or restore them."""
        if is_suspended:
            self.suspended.add(tenant)
        else:
            self.suspended.discard(tenant)
        for host in hosts:
            self.put(host)

    def replace(
        self, rows: Iterable[Peer | Invitation], suspended: Iterable[TenantId] = ()
    ) -> None:
        """Replace all desired WireGuard peers by those of a snapshot's peers and invitations.

        The snapshot's suspended tenants are given too; their hosts may not use the relay.
        """
        self.suspended = set(suspended)
        gone = self._keys_by_row.copy()
        for row in rows:
            self.put(row)
            gone.pop(row.key, None)
        for row_key in gone:
            self.remove(row_key)

    # The interface.

    def read(self, peers: Iterable[PackedPeers], unix_time: float) -> Reading:
        """Read the counters of the interface's peers in one pass. The plan may change meanwhile."""
        since_s = int(unix_time - SESSION_TIMEOUT_S)
        reachable: list[int] = []  # the count of each batch
        links = []

        def visit(batch: PackedPeers, numbers: Sequence[int]) -> None:
            handshakes_s = batch.handshakes_s
            reachable.append(len([at for at in compress(handshakes_s, numbers) if at > since_s]))
            for position, endpoint in packed.find_loopback(batch.endpoints):
                key = batch.keys[position]
                if handshakes_s[position] > since_s and (tunnel := self._tunnels.get(key)):
                    links.append((endpoint, Owner(tunnel.tenant, hash(key))))

        senders = self._received.update(peers, visit)
        return Reading(senders, sum(reachable), links)

    def _number_of(self, key: bytes) -> PeerNumber:
        tunnel = self._tunnels.get(key)
        return tunnel.number if tunnel else NO_PEER

    def compare(self, now: float, peers: Iterable[PackedPeers], saved: Mapping[bytes, str]) -> None:
        """Compare all WireGuard peers on the interface with the desired ones, and plan repairs.

        A peer that the interface has lost is added again with its ``saved`` endpoint, if any.
        """
        self._comparisons += 1
        self._dirty = set()
        self._removed = set()
        for key, handshake_s, rx_bytes, keepalive_s, endpoint, allowed_ips in _rows(peers):
            tunnel = self._tunnels.get(key)
            if tunnel is None:
                self._removed.add(key)
                continue
            tunnel.comparison = self._comparisons
            if keepalive_s or not packed.are_hosts(allowed_ips, tunnel.addresses):
                self._dirty.add(key)
            if not endpoint:  # It has never connected.
                tunnel.activity = None
            elif tunnel.number == NO_PEER:
                self._resets[key] = ""
            elif _is_due_for_reset(now, tunnel, rx_bytes, handshake_s):
                self._resets[key] = packed.endpoint_text(endpoint)
        self._add_missing(saved)

    def _add_missing(self, saved: Mapping[bytes, str]) -> None:
        """Schedule the peers that the comparison has not found on the interface to be added."""
        for key, tunnel in self._tunnels.items():
            if tunnel.comparison == self._comparisons:
                continue
            tunnel.activity = None
            if endpoint := saved.get(key):
                self._resets[key] = endpoint
            else:
                self._dirty.add(key)

    def endpoints(self, peers: Iterable[PackedPeers]) -> Iterator[tuple[bytes, str]]:
        """Yield the key and endpoint of each host that has one. The plan may change meanwhile."""
        for key, _, _, _, endpoint, _ in _rows(peers):
            if self._number_of(key) and (text := packed.endpoint_text(endpoint)):
                yield key, text

    # The changes.

    def reset_used_invitations(self, now: float) -> None:
        """Schedule the WireGuard peers of just used invitations to be removed and re-added.

        WireGuard then forgets the last handshake's timestamp, and accepts the next host's clock.
        """
        for invitation, joined_at in list(self._joined_at.items()):
            if now - joined_at >= JOIN_GRACE_S:
                del self._joined_at[invitation]
                self._resets |= dict.fromkeys(self._keys_by_row.get(invitation, ()), "")

    def pop_changes(self) -> tuple[PeerConfig, ...]:
        """Return the next batch of WireGuard peer changes, and count them as applied.

        If applying them fails, ``compare`` finds them again. Removals come first, because the
        interface may be full.
        """
        if self._removed:
            return tuple(PeerConfig(key, remove=True) for key in _pop_batch(self._removed))
        return tuple(
            PeerConfig(key, allowed_ips=self._tunnels[key].allowed_ips(), keepalive_s=0)
            for key in _pop_batch(self._dirty)
        )

    def pop_resets(self) -> tuple[PeerConfig, ...]:
        """Return the next batch of changes that remove and re-add peers; count them as applied.

        The latest resets come first, so a used invitation does not wait for a whole fleet.
        """
        changes = []
        for _ in range(min(len(self._resets), MAX_BATCH_RESETS)):
            raw_key, text = self._resets.popitem()
            if tunnel := self._tunnels.get(raw_key):  # It may have been revoked meanwhile.
                key = PublicKey(raw_key)
                endpoint = _parse_endpoint(text)
                changes.append(PeerConfig(key, remove=True))
                changes.append(PeerConfig(key, endpoint, tunnel.allowed_ips(), RESET_KEEPALIVE_S))
        return tuple(changes)


def _rows(peers: Iterable[PackedPeers]) -> Iterator[tuple[bytes, int, int, int, bytes, bytes]]:
    for batch in peers:
        yield from zip(*batch, strict=True)


def _is_due_for_reset(now: float, tunnel: _Tunnel, rx_bytes: int, handshake_s: int) -> bool:
    """Return whether a host has been silent for 180 s, or twice as long after each reset."""
    activity = tunnel.activity
    if activity is None:
        activity = tunnel.activity = Activity(now)
    activity.update(now, rx_bytes, handshake_s)
    return activity.reset_if_silent(now, SESSION_TIMEOUT_S * 2**activity.resets)


def _parse_endpoint(text: str) -> Endpoint | None:
    with suppress(ValueError):
        return Endpoint.parse(text)
    return None


def _pop_batch(keys: set[bytes]) -> list[PublicKey]:
    return [PublicKey(keys.pop()) for _ in range(min(len(keys), MAX_BATCH_PEERS))]

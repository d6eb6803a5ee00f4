"""What the records of a message say, after everything that must be rejected is taken out.

Rejected: another instance, prefixes outside the overlay or overlapping our own, our own keys,
revoked peers, locators that no WireGuard peer can be made of. Only map servers send records; these
checks keep even a confused server from turning our traffic elsewhere.
"""

import hashlib
import math
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field

from wgmap.addresses import Endpoint, IPAddress, IPNetwork, host_prefix
from wgmap.lisp.messages import Action, Locator, Record
from wgmap.lisp.records import DEFAULT_PORT
from wgmap.lisp.sync_token import SyncToken
from wgmap.wg.keys import KEY_BYTES, PublicKey
from wgmap_agent.core.packet import is_unicast, is_within
from wgmap_agent.core.types import Common, Mapping, Refusal

DYNAMIC_PORTS = range(49152, 65536)  # assigned to no service (RFC 6335, section 6)
MAX_ENDPOINTS = 8  # of a peer
MAX_REVOKED = 4096  # the oldest makes room
UNUSABLE = 255  # priority (RFC 9301, section 5.4)


@dataclass(frozen=True, slots=True)
class Withdrawal:
    """A peer that has no mapping left, or none that this agent can use."""

    peer_id: int
    prefixes: dict[IPNetwork, int]  # that the message names, with Map-Versions: they tell its age


@dataclass(slots=True)
class Reading:
    """Everything usable in the records of one message."""

    mappings: list[Mapping] = field(default_factory=list)  # one for each peer
    withdrawals: list[Withdrawal] = field(default_factory=list)
    revoked: set[int] = field(default_factory=set)  # IDs of peers
    refusal: Refusal | None = None  # the ICMP error for senders if there is no mapping


class Records:
    """Reads records for one agent, counts what it rejects, and remembers revocations."""

    def __init__(self, common: Common) -> None:
        self._common, self._identity, self._counters = common, common.identity, common.counters
        self._own = (*common.identity.prefixes, host_prefix(common.identity.control_address))
        self.own_keys = {common.identity.data_key}  # a new one is added before it is registered
        self._saved, self._revoked = common.saved, set(common.saved.revoked)

    def read(
        self, now: float, records: Iterable[Record], within: tuple[IPNetwork, ...] = ()
    ) -> Reading:
        """Sort records by peer. ``within``: the allowed prefixes, if not those of the overlay."""
        reading = Reading()
        peers: dict[int | bytes | None, list[Record]] = {}
        for record in records:
            if record.eid.instance != self._identity.instance:
                self._counters["record_rejected_other_instance"] += 1
            elif record.peer_id and record.action is Action.AUTHENTICATION_FAILURE:
                reading.revoked.add(record.peer_id)
            elif record.peer_id or record.locators:
                # Map servers have no peer ID, and are told apart by their keys.
                peers.setdefault(record.peer_id or record.locators[0].key, []).append(record)
            else:
                denied = record.action in (Action.POLICY_DENIED, Action.AUTHENTICATION_FAILURE)
                reading.refusal = Refusal.PROHIBITED if denied else Refusal.UNREACHABLE
        if new := reading.revoked - self._revoked:
            self._saved.revoked = (*self._saved.revoked, *new)[-MAX_REVOKED:]
            self._revoked = set(self._saved.revoked)
        for group in peers.values():
            if mapping := self._mapping(now, group, within or self._identity.overlay):
                reading.mappings.append(mapping)
            elif group[0].peer_id:
                reading.withdrawals.append(Withdrawal(group[0].peer_id, _versions(group)))
        return reading

    def _mapping(
        self, now: float, records: list[Record], within: tuple[IPNetwork, ...]
    ) -> Mapping | None:
        """Return the mapping in the records of one peer; None if none of them is usable.

        The first record gives the key and the endpoints.
        """
        first = records[0]
        if not first.ttl_minutes:
            return None
        locators = self._usable(first.locators)
        peer_problem = self._peer_problem(first.peer_id, locators)
        accepted = []
        for record in records:
            if problem := peer_problem or self._prefix_problem(record.eid.prefix, within):
                self._counters[f"record_rejected_{problem}"] += 1
            else:
                accepted.append(record)
        if not accepted:
            return None
        return Mapping(
            key=key_of(locators[0]),
            endpoints=self._endpoints(locators),
            prefixes=_versions(accepted),
            expires=now + 60.0 * min(record.ttl_minutes for record in accepted),
            confirmed=now if is_confirmed(accepted) else None,
            has_nat=any(at.private_address or self._is_relay(at) for at in locators),
            peer_id=first.peer_id,
            is_partial=first.partial,
        )

    def caught_up(self, token: SyncToken) -> None:
        """Take in which revocations a server's notification had: those after ``since``."""
        known = self._saved.revocation
        if known is None or token.since == token.number < known:  # the cluster came from a backup
            self._saved.revocation = token.number
        elif token.since <= known:
            self._saved.revocation = max(known, token.number)

    def _peer_problem(self, peer_id: int, usable: list[Locator]) -> str | None:
        if peer_id in self._revoked:
            return "revoked_key"
        if not usable:
            return "no_usable_endpoint"
        if key_of(usable[0]) in self.own_keys:
            return "own_key"
        return None

    def _prefix_problem(self, prefix: IPNetwork, within: tuple[IPNetwork, ...]) -> str | None:
        if not any(is_inside(prefix, wide) for wide in within):
            return "outside_overlay"
        if overlaps(prefix, self._own):
            return "own_prefix"
        return None

    def _usable(self, locators: tuple[Locator, ...]) -> list[Locator]:
        """Return what a WireGuard peer can use, of the families that we have, of one key."""
        usable = [
            one
            for one in locators
            if any(one.key or b"") and one.port and one.priority != UNUSABLE
            if self._is_possible(one.address) and not one.key_revoked
        ]
        families = {one.version for one in self._common.underlay}
        reachable = [at for at in usable if at.address.version in families or self._is_relay(at)]
        taken = sorted(reachable or usable, key=lambda one: one.priority)
        return [one for one in taken if one.key == taken[0].key]

    def _is_relay(self, locator: Locator) -> bool:
        return locator.address.packed[:8] in self._common.relays

    def _is_possible(self, address: IPAddress) -> bool:
        """Say whether a tunnel can lead there: inside the overlay it would carry itself."""
        forbidden = self._identity.prefixes if self._identity.fwmark else self._identity.overlay
        is_own = address in self._common.underlay
        return is_unicast(address) and not (is_own or is_within(address, forbidden))

    def _endpoints(self, locators: list[Locator]) -> tuple[Endpoint, ...]:
        """Return the endpoints of a peer, the best first: behind the same NAT its own address."""
        outside, near = self._common.outside, list[Endpoint]()
        for one in locators if outside else ():
            own = one.private_address
            if outside and own and one.address == outside.address and self._is_possible(own):
                port = next((at.port for at in locators if self._is_relay(at)), DEFAULT_PORT)
                # Nothing proves this address, so the peer must not aim us at a service in our LAN.
                if port in DYNAMIC_PORTS or port == self._identity.data_port:
                    near.append(Endpoint(own, port))
        found = ordered(locators, self._identity.control_address.packed)
        return tuple(dict.fromkeys((*near, *found)))


def _versions(records: Iterable[Record]) -> dict[IPNetwork, int]:
    return {record.eid.prefix: record.version for record in records}


def key_of(locator: Locator) -> PublicKey:
    """Return the key of a locator; where it has none all zeros, which is nobody's."""
    return PublicKey(locator.key or bytes(KEY_BYTES))


def is_confirmed(records: Collection[Record]) -> bool:
    """Say whether a server in touch with the quorum sent these records."""
    return bool(records) and all(record.authoritative for record in records)


def is_inside(prefix: IPNetwork, wide: IPNetwork) -> bool:
    """Say whether a prefix lies in another."""
    return prefix.prefixlen >= wide.prefixlen and prefix.network_address in wide


def overlaps(prefix: IPNetwork, others: Collection[IPNetwork]) -> bool:
    """Say whether a prefix has addresses in common with one of the others."""
    # The standard library's method caches 450 bytes in each prefix.
    return any(is_inside(prefix, one) or is_inside(one, prefix) for one in others)


def ordered(locators: list[Locator], chooser: bytes) -> tuple[Endpoint, ...]:
    """Return the endpoints of a peer, the best first: equal ones by weight and ``chooser``."""

    def draw(one: Locator) -> float:
        """Draw a number that is the greatest as often as the weight says: a fleet spreads."""
        hashed = hashlib.sha256(chooser + one.address.packed + one.port.to_bytes(2)).digest()
        return math.log((int.from_bytes(hashed[:8]) + 1) / (1 << 64)) / (one.weight or 1e-9)

    best = locators[0]
    rank = best.priority, best.address.version
    equal = [one for one in locators if (one.priority, one.address.version) == rank]
    best = max(equal, key=draw) if len(equal) > 1 else best
    endpoints = (Endpoint(one.address, one.port) for one in (best, *locators))
    return tuple(dict.fromkeys(endpoints))[:MAX_ENDPOINTS]

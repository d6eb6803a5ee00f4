"""What the records of a message say, after everything that must be rejected is taken out.

Rejected: another instance, prefixes outside the overlay or overlapping our own, our own keys,
revoked keys, locators that no WireGuard peer can be made of. Only map servers send records; these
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
class Withdrawn:
    """A prefix that nobody has any more, and where the message says so whose it was."""

    prefix: IPNetwork
    version: int  # 0: unknown, it is gone whatever version is known
    key: PublicKey | None = None


@dataclass(slots=True)
class Reading:
    """Everything usable in the records of one message."""

    mappings: list[Mapping] = field(default_factory=list)  # one for each key
    withdrawn: list[Withdrawn] = field(default_factory=list)
    revoked: set[PublicKey] = field(default_factory=set)  # never to be taken again
    refusal: Refusal | None = None  # the ICMP error for senders if there is no mapping
    peers: dict[PublicKey, tuple[list[Locator], list[Record]]] = field(default_factory=dict)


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
        """Sort records out. ``within``: what they may be about, if not the overlay."""
        reading, within = Reading(), within or self._identity.overlay
        for record in records:
            problem = self._problem(record, within) or self._read(record, reading)
            if problem is not None:
                self._counters[f"record_rejected_{problem}"] += 1
        for key, (locators, its) in reading.peers.items():
            prefixes = {one.eid.prefix: one.version for one in its}
            expires = now + 60.0 * min(one.ttl_minutes for one in its)
            confirmed = now if is_confirmed(its) else None
            has_nat = any(one.private_address or self._is_relay(one) for one in locators)
            reading.mappings.append(
                Mapping(key, self._endpoints(locators), prefixes, expires, confirmed, has_nat)
            )
        if new := reading.revoked - self._revoked:
            self._saved.revoked = (*self._saved.revoked, *new)[-MAX_REVOKED:]
            self._revoked = set(self._saved.revoked)
        return reading

    def caught_up(self, token: SyncToken) -> None:
        """Take in which revocations a server's notification had: those after ``since``."""
        known = self._saved.revocation
        if known is None or token.since == token.number < known:  # the cluster came from a backup
            self._saved.revocation = token.number
        elif token.since <= known:
            self._saved.revocation = max(known, token.number)

    def _problem(self, record: Record, within: tuple[IPNetwork, ...]) -> str | None:
        prefix = record.eid.prefix
        if record.eid.instance != self._identity.instance:
            return "other_instance"
        if not any(is_inside(prefix, wide) for wide in within):
            # A negative reply may be about more than the overlay: it installs nothing.
            return None if record.action and not record.locators else "outside_overlay"
        own = self._own if record.ttl_minutes and record.locators else ()
        if overlaps(prefix, own):
            return "own_prefix"
        return None

    def _read(self, record: Record, reading: Reading) -> str | None:
        """Add what a record says, a positive one to those of its peer; return what is wrong."""
        revoked = {key_of(one) for one in record.locators if one.key_revoked}
        reading.revoked |= revoked - self.own_keys
        if revoked and not record.version:
            return None  # the key alone counts: the prefix may be somebody else's by now
        if revoked or not record.ttl_minutes:
            key = key_of(record.locators[0]) if record.locators else None
            reading.withdrawn.append(Withdrawn(record.eid.prefix, record.version, key))
        elif not record.locators:
            denied = record.action in (Action.POLICY_DENIED, Action.AUTHENTICATION_FAILURE)
            reading.refusal = Refusal.PROHIBITED if denied else Refusal.UNREACHABLE
        elif not (usable := self._usable(record.locators)):
            return "no_usable_endpoint"
        elif (key := key_of(usable[0])) in self.own_keys:
            return "own_key"
        elif key in self._revoked:
            return "revoked_key"
        else:
            reading.peers.setdefault(key, (usable, []))[1].append(record)
        return None

    def _usable(self, locators: tuple[Locator, ...]) -> list[Locator]:
        """Return what a WireGuard peer can use, of the families that we have, of one key."""
        usable = [
            one
            for one in locators
            if any(one.key or b"") and one.port and one.priority != UNUSABLE
            if self._is_possible(one.address)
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

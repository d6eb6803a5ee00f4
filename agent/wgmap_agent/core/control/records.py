"""Turns the mapping records of a message (RFC 9301, section 5.4) into one ``Mapping`` per peer.

A record is rejected, and counted as ``record_rejected_<reason>``, if it belongs to another
tenant, lies outside the overlay, overlaps our own prefixes, has our own key, names a revoked
peer, or has no locator that WireGuard can use. A suspended host takes all peers for revoked. Only
map servers send records. These checks keep even a faulty server from diverting our traffic.

In a signed tenant a record also needs a proof for its key and its prefix (``proofs``). Every record
passes here, so no other part of the agent sees a key that is not certified.

A first packet waits for this code, so it uses plain loops, which are faster than generators.
"""

import hashlib
import math
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from operator import attrgetter
from typing import NamedTuple

from wgmap.addresses import Endpoint, IPAddress, IPNetwork, host_prefix
from wgmap.identifiers import PeerId
from wgmap.lisp.messages import Action, Locator, Record
from wgmap.lisp.records import DEFAULT_PORT
from wgmap.lisp.sync_token import SyncToken
from wgmap.protocol.trust import RejectionReason
from wgmap.wg.keys import KEY_BYTES, PublicKey
from wgmap_agent.core.context import Context
from wgmap_agent.core.control.proofs import Proofs
from wgmap_agent.core.control.rejections import Rejections
from wgmap_agent.core.packet import is_unicast
from wgmap_agent.core.prefixes import is_covered, overlaps
from wgmap_agent.core.types import (
    Attachment,
    Certified,
    Identity,
    Mapping,
    Refusal,
    Saved,
    Withdrawal,
)

DYNAMIC_PORTS = range(49152, 65536)  # assigned to no service (RFC 6335, section 6)
MAX_ENDPOINTS = 8  # per peer
MAX_REVOKED = 4096  # peer IDs that are remembered; the oldest is evicted
UNUSABLE = 255  # the priority of a locator that must not be used (RFC 9301, section 5.4)
_NO_KEY = bytes(KEY_BYTES)  # No peer has this key.
_DENYING_ACTIONS = (Action.POLICY_DENIED, Action.AUTHENTICATION_FAILURE)
_MIN_WEIGHT = 1e-9  # stands in for a weight of 0
_BY_PRIORITY = attrgetter("priority")


class Stamp(NamedTuple):
    """The stamp of a peer's records (``wgmap.protocol.checks``), and what we have made of them."""

    value: bytes
    view: object  # ``RecordReader.view_of`` the mapping, when it was read
    mapping: Mapping
    is_whole: bool  # No record was rejected or missing. Otherwise a check must not confirm it.

    def describes(self, held: Mapping) -> bool:
        """Return whether a tunnel's mapping was made from these records."""
        stated = self.mapping
        has_a_version = not stated.prefixes.items().isdisjoint(held.prefixes.items())
        return has_a_version and (stated.key, stated.confirmed) == (held.key, held.confirmed)


@dataclass(slots=True)
class MappingUpdate:
    """The validated mappings, withdrawals and revocations of one Map-Reply or Map-Notify."""

    mappings: list[Mapping] = field(default_factory=list)  # one for each peer
    stamps: dict[PeerId, Stamp] = field(default_factory=dict)  # of those that came with one
    withdrawals: list[Withdrawal] = field(default_factory=list)
    revoked: set[PeerId] = field(default_factory=set)
    # IDs of peers that are denied now, but may be allowed again
    denied: set[PeerId] = field(default_factory=set)
    refusal: Refusal | None = None  # the ICMP error for senders, if there is a negative record


class RecordReader:
    """Validates LISP mapping records. It is the only writer of the saved revocations."""

    def __init__(
        self, context: Context, identity: Identity, saved: Saved, attachment: Attachment
    ) -> None:
        self._counters = context.counters
        self._identity = identity
        self._saved = saved
        self._attachment = attachment
        self._own_prefixes = (*identity.prefixes, host_prefix(identity.control_address))
        self._own_keys = {identity.data_key}
        self._revoked = set(saved.revoked)
        self.rejections = Rejections()
        self._proofs = Proofs(context, identity.trust) if identity.trust else None

    def add_own_key(self, key: PublicKey) -> None:
        """Reject records with this key from now on. Call it before a new key is registered."""
        self._own_keys.add(key)

    def read(
        self, now: float, records: Iterable[Record], asked_at: float | None = None
    ) -> MappingUpdate:
        """Group records by peer, validate them, and remember the revocations among them.

        A reply confirms its mappings as of ``asked_at``, the time of its request.
        """
        confirmed_at = now if asked_at is None else asked_at
        update = MappingUpdate()
        records_by_peer: dict[int | bytes | None, list[Record]] = {}
        for record in records:
            if record.eid.instance != self._identity.tenant:
                self._counters["record_rejected_other_tenant"] += 1
            elif record.peer_id and record.action in _DENYING_ACTIONS:
                is_denial = record.action is Action.POLICY_DENIED
                (update.denied if is_denial else update.revoked).add(record.peer_id)
            elif record.peer_id or record.locators:
                # Records without a peer ID are told apart by their keys.
                peer = record.peer_id or record.locators[0].key
                records_by_peer.setdefault(peer, []).append(record)
            elif record.action in _DENYING_ACTIONS:
                update.refusal = Refusal.PROHIBITED
            else:
                update.refusal = Refusal.UNREACHABLE
        if update.revoked:
            self._remember_revoked(update.revoked)
        for peer_records in records_by_peer.values():
            self._read_peer(now, peer_records, confirmed_at, update)
        return update

    def _read_peer(
        self, now: float, records: list[Record], confirmed_at: float, update: MappingUpdate
    ) -> None:
        """Add the mapping in one peer's records to an update, or else the peer's withdrawal."""
        first = records[0]
        mapping = self._read_mapping(now, records, confirmed_at)
        if mapping is None:
            if first.peer_id:
                update.withdrawals.append(Withdrawal(first.peer_id, _map_versions(records)))
            return
        update.mappings.append(mapping)
        if first.stamp:
            is_whole = len(mapping.prefixes) == len(records) and not mapping.is_partial
            stamp = Stamp(first.stamp, self.view_of(mapping), mapping, is_whole)
            update.stamps[mapping.peer_id] = stamp

    def view_of(self, mapping: Mapping) -> object:
        """Return the facts about this host by which a peer's endpoints are chosen from its records.

        These are our IP versions, and whether the peer is behind the same NAT. When they change,
        the same records give another mapping.
        """
        outside = self._attachment.outside
        shares_nat = False
        if outside is not None and mapping.has_nat:
            shares_nat = outside.address in [endpoint.address for endpoint in mapping.endpoints]
        return shares_nat, frozenset([address.version for address in self._attachment.underlay])

    def needs_proof(self, records: Sequence[Record]) -> bool:
        """Return whether a peer's records have a data key whose certificate must be verified."""
        return bool(self._proofs and records and self._usable_locators(records[0].locators))

    def rejection(self, now: float, records: Sequence[Record]) -> RejectionReason | None:
        """Return why a peer's certificate or key signature fails for its records, or None."""
        locators = self._usable_locators(records[0].locators) if records else []
        verdict = self._judge(now, records[0], locators) if locators else None
        if not isinstance(verdict, Certified):
            return verdict
        is_certified = all(is_covered(record.eid.prefix, verdict.networks) for record in records)
        return None if is_certified else RejectionReason.UNCERTIFIED_PREFIX

    def on_sync_token(self, token: SyncToken) -> None:
        """Record from a server's sync token up to which number we have received all revocations.

        The token's message had the revocations after ``token.since``, up to ``token.number``. If
        earlier ones are missing, the recorded number stays.
        """
        known = self._saved.revocation
        if known is None or token.since == token.number < known:
            self._saved.revocation = token.number
        elif token.since <= known:
            self._saved.revocation = max(known, token.number)

    def _remember_revoked(self, peer_ids: set[PeerId]) -> None:
        if new_ids := peer_ids - self._revoked:
            self._saved.revoked = (*self._saved.revoked, *new_ids)[-MAX_REVOKED:]
            self._revoked = set(self._saved.revoked)

    def _read_mapping(
        self, now: float, records: list[Record], confirmed_at: float
    ) -> Mapping | None:
        """Return the mapping in the records of one peer, or None if all are rejected.

        The key and the endpoints are taken from the first record.
        """
        first = records[0]
        if not first.ttl_minutes:
            return None
        locators = self._usable_locators(first.locators)
        verdict = self._check_peer(first.peer_id, locators) or self._judge(now, first, locators)
        peer_reason = verdict if isinstance(verdict, str) else None
        certified = verdict if isinstance(verdict, Certified) else None
        accepted = []
        for record in records:
            if reason := peer_reason or self._check_prefix(record.eid.prefix, certified):
                self._counters[f"record_rejected_{reason}"] += 1
                if isinstance(reason, RejectionReason):
                    self.rejections.on_rejected(now, record.eid.prefix, reason)
            else:
                accepted.append(record)
                if certified:
                    self.rejections.on_accepted(record.eid.prefix)
        if not accepted:
            return None
        return Mapping(
            key=PublicKey(locators[0].key or _NO_KEY),
            endpoints=self._endpoints(locators),
            prefixes=_map_versions(accepted),
            expires=now + 60.0 * min([record.ttl_minutes for record in accepted]),
            confirmed=confirmed_at if is_confirmed(accepted) else None,
            has_nat=self._has_nat(locators),
            peer_id=first.peer_id,
            is_partial=first.partial,
            name=certified.name if certified else first.peer_name,
            grants=None if first.grants is None else _grants(accepted),
            is_exit=first.is_exit,
            certified=certified,
        )

    def _has_nat(self, locators: list[Locator]) -> bool:
        """Return whether a peer counts as behind a NAT, given its locators (the relay last)."""
        last = locators[-1]
        if self._is_relay(last) and (last.weight or len(locators) == 1):
            return True
        return any(locator.private_address is not None for locator in locators)

    def _check_peer(self, peer_id: PeerId, locators: list[Locator]) -> str | None:
        """Return the reason for rejecting a peer with these usable locators, or None."""
        # A server that lags behind, or is cut off, still serves the hosts of a suspended tenant.
        if peer_id in self._revoked or self._saved.is_suspended:
            return "revoked_key"
        if not locators:
            return "no_usable_endpoint"
        if locators[0].key in self._own_keys:
            return "own_key"
        return None

    def _judge(
        self, now: float, first: Record, locators: list[Locator]
    ) -> Certified | RejectionReason | None:
        """Verify the certificate and key signature in a peer's first record.

        Returns the certificate, the reason for a rejection, or None in an unsigned tenant.
        """
        if self._proofs is None:
            return None
        return self._proofs.judge(now, first.peer_id, first.proof, locators[0].key or _NO_KEY)

    def _check_prefix(self, prefix: IPNetwork, certified: Certified | None) -> str | None:
        """Return the reason for rejecting a prefix, or None."""
        if not is_covered(prefix, self._identity.overlay):
            return "outside_overlay"
        if overlaps(prefix, self._own_prefixes) or overlaps(prefix, self._attachment.held):
            return "own_prefix"
        if certified is not None and not is_covered(prefix, certified.networks):
            return RejectionReason.UNCERTIFIED_PREFIX
        return None

    def _usable_locators(self, locators: tuple[Locator, ...]) -> list[Locator]:
        """Return the locators that WireGuard can use, by priority. All have the first one's key.

        Address families that this host lacks are left out, unless no other locator is usable.
        """
        usable = [locator for locator in locators if self._is_usable(locator)]
        if len(usable) <= 1:
            return usable
        families = {address.version for address in self._attachment.underlay} or {4, 6}
        reachable = [
            locator
            for locator in usable
            if locator.address.version in families or self._is_relay(locator)
        ]
        ranked = sorted(reachable or usable, key=_BY_PRIORITY)
        return [locator for locator in ranked if locator.key == ranked[0].key]

    def _is_usable(self, locator: Locator) -> bool:
        if not locator.key or locator.key == _NO_KEY or locator.key_revoked:
            return False
        if not locator.port or locator.priority == UNUSABLE:
            return False
        return self._is_valid_endpoint(locator.address)

    def _is_relay(self, locator: Locator) -> bool:
        return self._attachment.is_relay(locator.address)

    def _is_valid_endpoint(self, address: IPAddress) -> bool:
        """Return whether an address is a valid tunnel endpoint: unicast, and not this host's.

        It may lie in the overlay, because the fwmark keeps the tunnels' packets out of the overlay.
        """
        is_own = (
            address in self._attachment.underlay or host_prefix(address) in self._identity.prefixes
        )
        return is_unicast(address) and not is_own

    def _endpoints(self, locators: list[Locator]) -> tuple[Endpoint, ...]:
        """Return a peer's endpoints, the best first. Behind our own NAT, that is a private one."""
        last = locators[-1]
        if len(locators) > 1 and self._is_relay(last):  # It must neither win a tie nor be cut off.
            direct = order_endpoints(locators[:-1], self._identity.control_address)
            endpoints = (*direct[: MAX_ENDPOINTS - 1], Endpoint(last.address, last.port))
        else:
            endpoints = order_endpoints(locators, self._identity.control_address)
        private_endpoints = self._private_endpoints(locators)
        if not private_endpoints:
            return endpoints
        return tuple(dict.fromkeys((*private_endpoints, *endpoints)))

    def _private_endpoints(self, locators: list[Locator]) -> list[Endpoint]:
        """Return the private endpoints of a peer that is behind the same NAT as we are."""
        outside = self._attachment.outside
        if outside is None:
            return []
        # The relay's locator has the port that the peer listens on.
        relay_ports = (locator.port for locator in locators if self._is_relay(locator))
        port = next(relay_ports, DEFAULT_PORT)
        # Nothing proves a private address, so the peer must not aim us at a service in our LAN.
        if port not in DYNAMIC_PORTS and port != self._identity.data_port:
            return []
        return [
            Endpoint(locator.private_address, port)
            for locator in locators
            if locator.private_address is not None
            and locator.address == outside.address
            and self._is_valid_endpoint(locator.private_address)
        ]


def _map_versions(records: Iterable[Record]) -> dict[IPNetwork, int]:
    return {record.eid.prefix: record.version for record in records}


def _grants(records: Iterable[Record]) -> dict[IPNetwork, str]:
    return {record.eid.prefix: record.grants for record in records if record.grants}


def is_confirmed(records: Collection[Record]) -> bool:
    """Return whether a list of mapping records is not empty, and all of them are authoritative."""
    for record in records:
        if not record.authoritative:
            return False
    return bool(records)


def order_endpoints(locators: list[Locator], chooser: IPAddress) -> tuple[Endpoint, ...]:
    """Return at most MAX_ENDPOINTS distinct endpoints of locators that are sorted by priority.

    If several locators have the first one's priority and family, one of them is moved to the front
    by weighted rendezvous hashing. So a fleet spreads over them by weight, and each agent, which
    ``chooser`` identifies, always picks the same one.
    """
    best = locators[0]
    tied = [
        locator
        for locator in locators
        if locator.priority == best.priority and locator.address.version == best.address.version
    ]
    if len(tied) > 1:
        best = max(tied, key=lambda locator: _rendezvous_score(locator, chooser))
    endpoints = [Endpoint(best.address, best.port)]
    for locator in locators:
        if locator is best or len(endpoints) == MAX_ENDPOINTS:
            continue
        endpoint = Endpoint(locator.address, locator.port)
        if endpoint not in endpoints:
            endpoints.append(endpoint)
    return tuple(endpoints)


def _rendezvous_score(locator: Locator, chooser: IPAddress) -> float:
    """Return a locator's weighted rendezvous hash: it wins in proportion to its weight."""
    digest = hashlib.sha256(chooser.packed + locator.address.packed + locator.port.to_bytes(2))
    uniform = (int.from_bytes(digest.digest()[:8]) + 1) / 2**64  # in (0, 1]
    return math.log(uniform) / (locator.weight or _MIN_WEIGHT)

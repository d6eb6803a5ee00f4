"""Map-Registers: checked and answered from the tables; what changes them is proposed to the log.

The source address alone says which peer registers, for the control tunnel proves it; a plain LISP
client must prove itself by its LISP key as well. A peer registers prefixes inside those that it was
enrolled with, and its locators follow the RLOC rule: so that nobody aims the fleet at a victim,
each is the tunnel's own outer address, or an enrolled one. A host behind a NAT may be left without
any: a relay reaches it. A peer asks for a relay by registering its own control address.

An unchanged registration is answered while the lease is valid, and the peer counts as seen; without
a lease it is not, and the agent asks another server. A changed one is answered when the tables have
the change. One register of each peer is committed at a time, and the newest of the others waits.

RFC 9301 has no negative answer to a Map-Register: what is refused is counted, and never answered.
"""

from collections import Counter
from collections.abc import Hashable, Iterable, Iterator
from itertools import islice, repeat
from math import inf
from typing import NamedTuple

from msgspec import Struct, structs

from wgmap.addresses import PRIVATE, IPAddress, prefix_from_bytes, prefix_to_bytes
from wgmap.daemon.metrics.histogram import Histogram
from wgmap.lisp.auth import sign_like, verify
from wgmap.lisp.codec import decode, map_notify_header
from wgmap.lisp.messages import MAX_TTL_MINUTES, AuthAlgorithm, Eid, Locator, MapRegister, Record
from wgmap.lisp.records import encode_record
from wgmap.lisp.sync_token import CLONED, SyncToken
from wgmap.wg.device import DeviceError
from wgmap_cluster.interfaces.endpoints import FRESH_DUMP_S, MAX_DUMP_AGE_S, ControlTunnels
from wgmap_cluster.rate_limit import RateLimiter
from wgmap_cluster.responder.actions import Action, AwaitDump, RefusedError, Send
from wgmap_cluster.responder.answers import record_bytes
from wgmap_cluster.responder.follower import Follower
from wgmap_cluster.responder.limits import WIDE_PREFIX_PRICE, Budget
from wgmap_cluster.state import commands, registration
from wgmap_cluster.state.commands import MAX_BATCH, Offer, Reason, Register, Renew
from wgmap_cluster.state.prefixes import MAX_PREFIXES, covers, host, is_host
from wgmap_cluster.state.registration import Taken, classify, is_in_force
from wgmap_cluster.state.rows import MAX_LOCATORS, Peer
from wgmap_cluster.state.rows import Locator as Row
from wgmap_cluster.state.state import State
from wgmap_cluster.stream.messages import Cloned, Propose, ProposeResult, Source

MAX_KNOWN = 1 << 17  # peers; the oldest makes room. Some 600 bytes each
MAX_IN_FLIGHT = 4096  # peers whose register is being committed; more: dropped and counted
TIMEOUT_S = 2.0  # for the end of a proposal: the replica gives up before
SEEN_EVERY_S = 5.0
WITHDRAWS = 0
_PRIVATE = tuple(map(prefix_to_bytes, PRIVATE))
_REFUSALS = {  # what is counted
    Reason.UNKNOWN_PEER: "unknown_source",
    Reason.NOT_FOUNDED: "unknown_source",
    Reason.REVOKED: "revoked",
    Reason.NOT_OWNER: "not_owner",
    Reason.DATA_KEY_TAKEN: "data_key_taken",
    Reason.LIMIT: "limit",
}


class Admitted(Struct, frozen=True):
    """A registration that may be proposed: its sender and content, and what is accepted of it."""

    peer: Peer
    message: MapRegister
    command: Register
    dropped: int  # locators that did not satisfy the RLOC rule
    source: Source
    at: float  # since when it is to be committed


def refusal(reason: Reason) -> str:
    """Return what to count for what the state machine says."""
    return _REFUSALS.get(reason, "invalid")


def read(peer: Peer, datagram: bytes) -> MapRegister:
    """Read what a peer registers; raises RefusedError and CodecError."""
    message = decode(datagram)
    assert isinstance(message, MapRegister), "only those are read here"
    algorithm = message.authentication.algorithm
    if peer.spec.lisp_key:
        legacy = peer.spec.lisp_auth == AuthAlgorithm.HMAC_SHA1
        is_authentic = verify(datagram, message, peer.spec.lisp_key, legacy_sha1=legacy)
    else:
        is_authentic = algorithm == AuthAlgorithm.NONE
    if not is_authentic:
        raise RefusedError("authentication", f"{peer.name}: algorithm {algorithm}")
    return message


def unproven(peer: Peer, message: MapRegister) -> set[IPAddress]:
    """Return the locators that are accepted only if the control tunnel comes from there."""
    addresses = [locator.address for record in message.records for locator in record.locators]
    return {address for address in addresses if not _inside(address, peer.spec.allowed_endpoints)}


def admit(
    state: State, peer: Peer, message: MapRegister, outer: IPAddress | None
) -> tuple[Register, int]:
    """Return the command for a registration, and how many locators it drops; raises RefusedError.

    ``outer`` is where the peer's control tunnel comes from at present; None: that is not known,
    and only enrolled locators are accepted.
    """
    name, records = peer.name, message.records
    if not 0 < len(records) <= MAX_PREFIXES:
        raise RefusedError("limit", f"{name}: {len(records)} records")
    instances = {record.eid.instance for record in records}
    keys = {locator.key or b"" for record in records for locator in record.locators} or {b""}
    if len(instances) > 1 or len(keys) > 1:
        raise RefusedError("invalid", f"{name}: several instances or keys in one registration")
    own = (host(peer.control_address),) if peer.control_key else ()
    allowed, overlay = (*peer.spec.allowed_endpoints, *own), state.overlay(peer.instance)
    accepted = [tuple(_accepted(record, outer, allowed, overlay)) for record in records]
    offers = tuple(map(_offer, records, accepted))
    for record, offer in zip(records, offers, strict=True):
        if len(offer.locators) > MAX_LOCATORS:
            raise RefusedError("limit", name)
        if offer.ttl_minutes and not offer.locators and not any(map(_is_hidden, record.locators)):
            raise RefusedError("no_locator", name)
    command = Register(peer.control_address, message.nonce, instances.pop(), keys.pop(), offers)
    try:
        registration.find_peer(state, command)
    except commands.RefusedError as error:
        raise RefusedError(refusal(error.refused.reason), error.refused.detail) from error
    dropped = sum(len(record.locators) for record in records) - sum(map(len, accepted))
    return command, dropped


def _offer(record: Record, locators: tuple[Row, ...]) -> Offer:
    prefix = prefix_to_bytes(record.eid.prefix)
    if record.ttl_minutes == WITHDRAWS:
        return Offer(prefix, (), WITHDRAWS)
    rows = tuple(dict.fromkeys(locators))  # in the order that the peer gave
    return Offer(prefix, rows, min(record.ttl_minutes, MAX_TTL_MINUTES))


def _accepted(
    record: Record, outer: IPAddress | None, allowed: Iterable[bytes], overlay: Iterable[bytes]
) -> Iterator[Row]:
    for locator in record.locators:
        address = locator.address
        if locator.key_revoked or not 0 < locator.port < 65536:
            continue
        if address.is_multicast or address.is_unspecified:
            continue
        if address == outer or _inside(address, allowed):
            yield _row(locator, overlay)


def _inside(address: IPAddress, prefixes: Iterable[bytes]) -> bool:
    return any(map(covers, prefixes, repeat(host(address.packed))))


def _is_hidden(locator: Locator) -> bool:
    """Say whether an agent has this locator behind a NAT."""
    return locator.key is not None and _inside(locator.private_address or locator.address, _PRIVATE)


def _row(locator: Locator, overlay: Iterable[bytes]) -> Row:
    """Keep of a private address only what can be one: other agents send packets there.

    In an overlay these would come out of the tunnels again.
    """
    private, inside = b"", locator.private_address
    if inside is not None and _inside(inside, _PRIVATE) and not _inside(inside, overlay):
        private = inside.packed
    return Row(locator.address.packed, locator.port, locator.priority, locator.weight, private)


class Answered(NamedTuple):
    """How a registration was answered that changed nothing."""

    answer: bytes
    outer: IPAddress | None  # where the control tunnel came from
    dropped: int  # locators that were not taken


class Repetitions:
    """The last registration of each peer that changed nothing: the same bytes need no reading.

    Every agent repeats its registration once a minute, to the byte. To read it, to look for the
    owner of each prefix and to write the answer takes half a millisecond: a hundred thousand agents
    at one server are a whole processor. So the last answer to each is kept, with the rows that it
    was made from; while those are the very same it is given again.
    """

    def __init__(self) -> None:
        self._known: dict[int, tuple[bytes, object, Answered]] = {}

    def __len__(self) -> int:
        return len(self._known)

    def keep(self, state: State, peer: Peer, register: bytes, answered: Answered) -> None:
        """Remember how a registration was answered from this state."""
        if peer.number not in self._known and len(self._known) >= MAX_KNOWN:
            del self._known[next(iter(self._known))]
        self._known[peer.number] = register, _rows(state, peer), answered

    def find(self, state: State, peer: Peer, register: bytes) -> Answered | None:
        """Return how the same was answered; None: it is to be read."""
        known, rows, answered = self._known.get(peer.number, (b"", None, None))
        return answered if known == register and rows == _rows(state, peer) else None


def _rows(state: State, peer: Peer) -> object:
    """Return all that the answer to a registration is made from."""
    last = state.registrations.get(peer.number)
    taken = last and (last.nonce, last.digest)  # when it was seen last makes no difference
    held = tuple(state.held.get(peer.number, {}).values())
    return peer, taken, held, state.instances.get(peer.instance)


class Registrations:
    """Decides on the registrations of enrolled peers."""

    def __init__(
        self, follower: Follower, tunnels: ControlTunnels, counters: Counter[str], budget: Budget
    ) -> None:
        self._budget = budget
        self._follower, self._tunnels, self._counters = follower, tunnels, counters
        self._repetitions = Repetitions()
        self._current: dict[Hashable, Admitted] = {}  # by lane, see _lane: being committed
        self._next: dict[Hashable, Admitted] = {}  # that wait for these
        self._clones = RateLimiter(
            1 / 60, 2
        )  # reports of each peer: the audit trail has room for others
        self._number = 0  # of the last proposal
        self._proposed: dict[int, tuple[float, Renew | Hashable]] = {}  # when, and of which lane
        self._seen: dict[int, None] = {}  # peers that repeated their register: proposed together
        self._seen_due = 0.0
        self.took = Histogram()  # from a change's proposal to the answer

    def __len__(self) -> int:
        return len(self._current)

    def serve(
        self, peer: Peer, data: bytes, source: Source, now: float, *, looked: bool
    ) -> Iterator[Action]:
        """Serve a registration; ``looked``: the control interface was polled for it (AwaitDump).

        Raises RefusedError and CodecError.
        """
        state = self._follower.tables
        outer = self._outer(peer, MAX_DUMP_AGE_S)
        known = self._repetitions.find(state, peer, data)
        if known is not None and known.outer == outer:
            yield from self._unchanged(peer, source, known, Taken.UNCHANGED, now)
            return
        message = read(peer, data)
        asked = unproven(peer, message)
        if asked and not looked and self._outer(peer, FRESH_DUMP_S) not in asked:
            yield AwaitDump(data, source, peer, asked)
            return
        command, dropped = admit(state, peer, message, outer)
        admitted = Admitted(peer, message, command, dropped, source, now)
        is_cloned = message.xtr is not None and SyncToken.of(message.xtr).since == CLONED
        if is_cloned and self._clones.allows(peer.number, now):
            addresses = (at.address for offer in command.offers for at in offer.locators)
            yield Cloned(peer.number, next(addresses, b""))
        taken = classify(state, peer, command)
        if taken is Taken.APPLIED or (
            taken is Taken.UNCHANGED and not is_in_force(state, peer, command)
        ):
            if not all(is_host(offer.prefix) for offer in command.offers):
                self._budget.registers.charge(peer.number, now, WIDE_PREFIX_PRICE)
            yield from self._change(admitted)
            return
        answered = Answered(self._answer(admitted, taken), outer, dropped)
        yield from self._unchanged(peer, source, answered, taken, now)
        # The owner of a withdrawn prefix shows only in mappings that are there.
        withdraws = any(offer.ttl_minutes == WITHDRAWS for offer in command.offers)
        if taken is Taken.UNCHANGED and not withdraws and not peer.spec.lisp_key:
            self._repetitions.keep(state, peer, data, answered)

    def _outer(self, peer: Peer, max_age_s: float) -> IPAddress | None:
        try:
            return self._tunnels.underlay_address(peer, max_age_s)
        except DeviceError as error:
            raise RefusedError("tunnel_unknown", str(error)) from error

    def _unchanged(
        self, peer: Peer, source: Source, answered: Answered, taken: Taken, now: float
    ) -> Iterator[Action]:
        """Answer what costs no entry of the log."""
        self._counters["registration.endpoints_rejected"] += answered.dropped
        if not self._follower.is_authoritative(now):
            raise RefusedError("registration_no_lease", peer.name)
        self._counters[f"registration.{taken}"] += 1
        self._seen[peer.number] = None
        if answered.answer:
            yield Send(source, answered.answer)

    # ------------------------------------------------------------------------------- changes

    def _change(self, admitted: Admitted) -> Iterator[Action]:
        """Have a registration committed, after the present one of the same lane."""
        lane = _lane(admitted)
        name, current = admitted.peer.name, self._current.get(lane)
        if not self._follower.is_attached:
            raise RefusedError("registration_no_replica", name)
        if current is None:
            if len(self._current) >= MAX_IN_FLIGHT:
                raise RefusedError("register_overload", name)
            self._counters["registration.endpoints_rejected"] += admitted.dropped
            self._current[lane] = admitted
            yield self._propose(lane, admitted.command, admitted.at)
            return
        self._counters["registration.coalesced"] += 1
        waiting, nonce = self._next.get(lane), admitted.message.nonce
        if admitted.command == current.command:
            self._current[lane] = admitted
        elif waiting is None or admitted.peer.spec.lisp_key or nonce >= waiting.message.nonce:
            self._next[lane] = admitted

    def _propose(self, what: Renew | Hashable, command: Register | Renew, now: float) -> Propose:
        self._number += 1
        self._proposed[self._number] = now, what
        return Propose(self._number, command)

    def ended(self, end: ProposeResult, now: float) -> Iterator[Action]:
        """Answer the registration that was committed, and propose the one after it."""
        _, what = self._proposed.pop(end.number, (0.0, None))
        if isinstance(what, Renew):
            if not end.applied:
                self._seen |= dict.fromkeys(what.peers)
            return
        admitted, waiting = self._current.pop(what, None), self._next.pop(what, None)
        if admitted is None:
            return
        if end.applied and self._follower.is_whole:
            self._counters["registration.committed"] += 1
            self.took.observe(now - admitted.at)
            taken = classify(self._follower.tables, admitted.peer, admitted.command)
            answer = self._answer(admitted, taken)
            if answer:
                yield Send(admitted.source, answer)
        elif end.refused is not None:
            self._counters[f"rejected.{refusal(end.refused)}"] += 1
        else:
            self._counters["registration.not_committed"] += 1
        if waiting is not None:
            yield from self._change(structs.replace(waiting, at=now))

    # -------------------------------------------------------------------------------- answers

    def _answer(self, admitted: Admitted, taken: Taken) -> bytes:
        """Return the Map-Notify for a registration (RFC 9301, section 5.7); b"": it asks for none.

        It carries what is in force after the registration: its nonce, or the stored one where that
        was newer, the accepted records with their versions, and with TTL 0 what was withdrawn. It
        is authenticated as the registration is.
        """
        message, peer = admitted.message, admitted.peer
        if not message.want_notify:
            return b""
        nonce = message.nonce
        if taken is Taken.OUTDATED:
            nonce = self._follower.tables.registrations[peer.number].nonce
        records = list(self._records(admitted, taken))
        xtr = message.xtr.xtr_id + message.xtr.site_id if message.xtr else b""
        header = map_notify_header(nonce, len(records), identified=bool(xtr))
        datagram = b"".join((header, *records, xtr))
        key = peer.spec.lisp_key
        return sign_like(datagram, message.authentication, key) if key else datagram

    def _records(self, admitted: Admitted, taken: Taken) -> Iterator[bytes]:
        state, command = self._follower.tables, admitted.command
        network = state.instances.get(command.instance)
        early = network is None or network.early_packets
        held = state.held.get(admitted.peer.number, {})
        offered = [(command.instance, offer.prefix) for offer in command.offers]
        for instance, prefix in sorted(held) if taken is Taken.OUTDATED else offered:
            if (mapping := held.get((instance, prefix))) is None:
                eid = Eid(prefix_from_bytes(prefix), instance)
                yield encode_record(Record(eid, ttl_minutes=0))
            elif mapping.data_key:
                yield record_bytes(mapping, early=early)
            else:  # a plain LISP client knows neither versions nor early packets
                yield record_bytes(structs.replace(mapping, version=0))

    # ----------------------------------------------------------------------------------- time

    def tick(self, now: float) -> Iterator[Action]:
        """Forget what did not end in time, and propose to note the peers that were seen."""
        while self._proposed:
            number, (at, _) = next(iter(self._proposed.items()))
            if at + TIMEOUT_S > now:
                break
            yield from self.ended(ProposeResult(number, applied=False), now)
        if self._seen and self._follower.is_attached and now >= self._seen_due:
            self._seen_due = now + SEEN_EVERY_S
            peers, self._seen = iter(self._seen), {}
            while batch := tuple(islice(peers, MAX_BATCH)):
                seen = Renew(batch)
                yield self._propose(seen, seen, now)

    def next_due(self) -> float:
        """Return when tick() has something to do."""
        times = [at + TIMEOUT_S for at, _ in islice(self._proposed.values(), 1)]
        if self._seen and self._follower.is_attached:
            times.append(self._seen_due)
        return min(times, default=inf)

    def detached(self) -> None:
        """Forget what was proposed: the replica is gone."""
        self._counters["registration.not_committed"] += len(self._current)
        self._current.clear()
        self._next.clear()
        for _, what in self._proposed.values():
            if isinstance(what, Renew):
                self._seen |= dict.fromkeys(what.peers)
        self._proposed.clear()


def _lane(admitted: Admitted) -> Hashable:
    """Give one lane to an agent, and one to each set of prefixes of a plain LISP client."""
    if not admitted.peer.spec.lisp_key:
        return admitted.peer.number
    return admitted.peer.number, tuple(offer.prefix for offer in admitted.command.offers)

"""Reads and answers Map-Requests, and has the destinations notified."""

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import chain
from math import inf

from msgspec import Struct

from wgmap.lisp.codec import decode
from wgmap.lisp.messages import Encapsulated, MapRequest
from wgmap.lisp.records import AFI_LCAF, TYPE_INSTANCE_ID
from wgmap.lisp.sync_token import SYNC_TOKEN_BYTES, TRACED, SyncToken
from wgmap_cluster.responder.actions import Action, RefusedError, Requeue, Send
from wgmap_cluster.responder.answers import join, plain, record_bytes
from wgmap_cluster.responder.follower import Follower
from wgmap_cluster.responder.limits import MAX_REQUEST_BYTES, Budget, decoding_price, packets
from wgmap_cluster.responder.notifier import Notifier
from wgmap_cluster.responder.outbox import Trace
from wgmap_cluster.state.prefixes import covers, host
from wgmap_cluster.state.rows import Peer, Place
from wgmap_cluster.stream.messages import Barrier, Source

MAX_RECORDS = 32  # of one request
MAX_COUNT = 255  # records of one message
MAX_REPLY = 32 * 1024  # bytes; a longer answer travels in several datagrams
MAX_WAITING = 4096  # refreshes
MAX_WAITING_EACH = MAX_WAITING // 4  # of one peer
MAX_BARRIERS = 4  # asked of the replica at a time

# Type 1 without flags but perhaps I and s, one ITR-RLOC, one record (RFC 9301, section 5.2): the
# bytes of the I field at the end, and whether it is a refresh.
_REQUEST_HEADS = {
    bytes((0x10, refresh | marked, 0, 1)): (size, bool(refresh))
    for refresh in (0x00, 0x40)
    for marked, size in ((0x00, 0), (0x10, SYNC_TOKEN_BYTES))
}
_ADDRESS_BYTES = {b"\x00\x01": 4, b"\x00\x02": 16}  # by AFI
_SOURCE_BYTES = {b"\x00\x00": 0, **_ADDRESS_BYTES}
# What comes before the address of a host: reserved (with or without the N bit of RFC 9437),
# mask length, AFI.
_HOST_BYTES = {
    bytes((flag, length)) + afi: size
    for flag in (0x00, 0x80)
    for length, afi, size in ((32, b"\x00\x01", 4), (128, b"\x00\x02", 16))
}
_REPLY_HEADS = [bytes((0x20, 0, 0, count)) for count in range(MAX_COUNT + 1)]  # section 5.4
_TRACED = TRACED.to_bytes(4)
_INSTANCE_HEAD = AFI_LCAF.to_bytes(2) + bytes((0, 0, TYPE_INSTANCE_ID, 0))  # RFC 8060, section 4.1
_INSTANCE_BYTES = 12  # that, a length and the instance; then comes the AFI of the address


class Request(Struct, frozen=True):
    """A Map-Request that may be answered."""

    nonce: bytes
    eids: tuple[Place, ...]  # each EID as a host
    is_refresh: bool  # the answer must have all that was committed before the request came
    token: bytes  # of an agent (``wgmap.lisp.sync_token``); b"": none
    reply_to: Source


def read_fastpath(data: bytes, source: Source, instance: int = 0) -> Request | None:
    """Read a request of the usual shape; None: it has another one.

    Agents ask for one host in their instance, with no flag set but I, and s in a refresh. That one
    shape, which nearly all requests have, is read without the codec, and to the same result.
    """
    head = _REQUEST_HEADS.get(data[:4])
    if instance:
        data = _without_instance(data, 12, instance) or data  # the source EID may be absent
    source_eid = _SOURCE_BYTES.get(data[12:14])
    if head is None or source_eid is None:
        return None
    at = 14 + source_eid
    locator = _ADDRESS_BYTES.get(data[at : at + 2])
    if locator is None:
        return None
    at += 6 + locator
    if instance:
        data = _without_instance(data, at - 2, instance)
    size = _HOST_BYTES.get(data[at - 4 : at])
    token, is_refresh = head
    if size is None or len(data) != at + size + token:
        return None
    end = at + size
    prefix = data[at - 3 : at - 2] + data[at:end]
    return Request(data[4:12], ((instance, prefix),), is_refresh, data[end:], source)


def _without_instance(data: bytes, at: int, instance: int) -> bytes:
    """Return a request without the LCAF around the address at an offset.

    b"": there is no LCAF of this instance around a plain address.
    """
    end = at + _INSTANCE_BYTES
    size = _ADDRESS_BYTES.get(data[end : end + 2])
    if size is None:
        return b""
    expected = _INSTANCE_HEAD + (6 + size).to_bytes(2) + instance.to_bytes(4)
    return data[:at] + data[end:] if data[at:end] == expected else b""


def read_any(data: bytes, instance: int, source: Source) -> Request:
    """Read a request of a peer in an instance; raises RefusedError and CodecError."""
    message = decode(data)
    if isinstance(message, Encapsulated):
        # The outer source is the peer (and proved it); the inner port is where it listens.
        source, message = (source[0], message.source_port), message.message
    assert isinstance(message, MapRequest), "only requests are read here"
    refusals = (
        (message.probe, "probe"),
        (message.smr, "smr"),
        (message.dont_map_reply, "no_reply_wanted"),
        (not message.records, "no_record"),
        (len(message.records) > MAX_RECORDS, "too_many_records"),
        (any(one.eid.instance != instance for one in message.records), "foreign_instance"),
    )
    for is_refused, reason in refusals:
        if is_refused:
            raise RefusedError(reason)
    addresses = [one.eid.prefix.network_address.packed for one in message.records]
    eids = tuple((instance, host(address)) for address in addresses)
    token = SyncToken.of(message.xtr).encode() if message.xtr else b""
    return Request(message.nonce.to_bytes(8), eids, message.smr_invoked, token, source)


class Refreshes:
    """Lookups whose answer has all that was committed before they came.

    So each waits for a read barrier that was asked for after that. Refreshes share barriers: what
    comes while several are out waits for the next one.
    """

    def __init__(self, follower: Follower, timeout_s: float, counters: Counter[str]) -> None:
        """``timeout_s`` after a barrier was asked for: at most the staleness bound.

        For the answer is authoritative, and says what was true when the barrier was asked for.
        """
        self._follower, self._timeout_s, self._counters = follower, timeout_s, counters
        self._number = 0
        self._next: list[tuple[bytes, Source]] = []
        self._out: dict[int, tuple[float, list[tuple[bytes, Source]]]] = {}  # since when
        self._of_peer: Counter[str] = Counter()  # how many wait, by control address

    def __len__(self) -> int:
        return len(self._next) + sum(len(waiting) for _, waiting in self._out.values())

    def add(self, data: bytes, source: Source, now: float) -> list[Action]:
        """Take a refresh in; raises RefusedError."""
        if not self._follower.is_attached:
            raise RefusedError("refresh_no_replica")
        if len(self) >= MAX_WAITING or self._of_peer[source[0]] >= MAX_WAITING_EACH:
            raise RefusedError("refresh_too_many")
        self._counters["refresh.received"] += 1
        self._next.append((data, source))
        self._of_peer[source[0]] += 1
        return self._ask(now)

    def _ask(self, now: float) -> list[Action]:
        if not self._next or len(self._out) >= MAX_BARRIERS:
            return []
        self._number += 1
        self._out[self._number] = now, self._next
        self._next = []
        return [Barrier(self._number)]

    def done(self, number: int, now: float, *, ok: bool) -> list[Action]:
        """Have what waited for a barrier served, each in its turn and in time."""
        asked, waiting = self._out.pop(number, (now, []))
        self._release(waiting)
        if not ok:
            self._counters["refresh.rejected"] += len(waiting)
            waiting = []
        return [*(Requeue(*one, asked + self._timeout_s) for one in waiting), *self._ask(now)]

    def _release(self, waiting: list[tuple[bytes, Source]]) -> None:
        for _, (address, _) in waiting:
            self._of_peer[address] -= 1
            if not self._of_peer[address]:
                del self._of_peer[address]

    def detached(self) -> None:
        """Forget what waits: the replica is gone."""
        self._counters["refresh.lost"] += len(self)
        self._out.clear()
        self._of_peer.clear()
        self._next = []

    def tick(self, now: float) -> list[Action]:
        """Forget the refreshes whose barrier did not come back in time."""
        while self.next_due() <= now:
            _, waiting = self._out.pop(next(iter(self._out)))
            self._release(waiting)
            self._counters["refresh.timed_out"] += len(waiting)
        return self._ask(now)

    def next_due(self) -> float:
        """Return when tick() has something to do."""
        first = next(iter(self._out.values()), None)
        return inf if first is None else first[0] + self._timeout_s


class Lookups:
    """Serves the requests of enrolled peers."""

    def __init__(
        self,
        follower: Follower,
        notifier: Notifier,
        refreshes: Refreshes,
        counters: Counter[str],
        budget: Budget,
    ) -> None:
        self._budget = budget
        self._follower, self._notifier = follower, notifier
        self._refreshes, self._counters = refreshes, counters

    def serve(
        self, peer: Peer, data: bytes, source: Source, now: float, until: float | None
    ) -> Iterable[Action]:
        """Serve a request; with ``until`` it is a refresh whose barrier came (see Requeue).

        Raises RefusedError and CodecError.
        """
        request = read_fastpath(data, source, peer.instance) or self._decode(
            peer, data, source, now
        )
        if until is None:
            self._counters["lookup.received"] += 1
            if request.is_refresh:
                self._budget.requests.charge(peer.number, now, 1)  # it is served twice
                return self._refreshes.add(data, source, now)
        elif now >= until:
            self._counters["refresh.timed_out"] += 1
            return ()
        authoritative = until is not None or self._follower.is_authoritative(now)
        return self._answer(peer, request, now, authoritative=authoritative)

    def _decode(self, peer: Peer, data: bytes, source: Source, now: float) -> Request:
        """Read a request with the general codec, at its sender's cost; raises as read_any()."""
        if len(data) > MAX_REQUEST_BYTES:
            raise RefusedError("too_long")
        if self._budget.requests.debt_s(peer.number, now):  # by what was admitted together with it
            raise RefusedError("limited")
        records = 0
        try:
            request = read_any(data, peer.instance, source)
            records = len(request.eids)
        finally:
            self._budget.requests.charge(peer.number, now, decoding_price(len(data), records))
        return request

    def _answer(
        self, peer: Peer, request: Request, now: float, *, authoritative: bool
    ) -> Iterator[Action]:
        nonce = int.from_bytes(request.nonce)
        takes_keys = self._follower.tables.takes_keys(peer)
        parts, owners = self._find(peer, request, now, takes_keys=takes_keys)
        extra = packets(sum(map(len, chain.from_iterable(parts)))) - 1
        if extra and not self._budget.large_answers.allows(peer.number, now, extra):
            raise RefusedError("answer_limited")
        # The first packet waits for both. The destination has more to do before it comes.
        notified = 0
        for owner, ttl_minutes in owners.items():
            for action in self._notifier.looked_up(peer, owner, ttl_minutes, nonce, now):
                notified = notified or owner
                yield action
        if len(parts) > 1 or not takes_keys:
            parts = _messages(parts) if takes_keys else [[one] for one in chain(*parts)]
        for records in parts:
            data = join(records, authoritative=authoritative)
            yield Send(request.reply_to, _REPLY_HEADS[len(records)] + request.nonce + data)
        self._counters["answer.authoritative" if authoritative else "answer.non_authoritative"] += 1
        # a plain LISP client has no mark of ours
        if takes_keys and request.token[16:20] == _TRACED:
            self._counters["lookup.traced"] += 1
            self._budget.requests.charge(peer.number, now, 1)  # for the report
            trace = Trace(nonce, request.reply_to, self._follower.tables.index, now)
            yield from self._notifier.outboxes.trace(notified, peer.number, trace)
        yield from self._notifier.outboxes.received(peer, request.token, now)

    def _find(
        self, peer: Peer, request: Request, now: float, *, takes_keys: bool
    ) -> tuple[list[list[bytes]], dict[int, int]]:
        """Return the records that answer, those of one peer together, and the peers' TTLs."""
        answers = self._follower.answers
        parts: list[list[bytes]] = []
        owners: dict[int, int] = {}
        for place in request.eids:
            mapping = self._follower.tables.find(place)
            if mapping is None:
                parts.append(self._without_mapping(peer, place, now, takes_keys=takes_keys))
                continue
            owner = mapping.peer
            if takes_keys:
                records = answers.for_lookup(mapping, place)
                if records not in parts:
                    parts.append(records)
            else:
                parts.append([record_bytes(plain(answers.part(mapping, place)))])
            owners[owner] = max(mapping.ttl_minutes, owners.get(owner, 0))
        return parts, owners

    def _without_mapping(
        self, peer: Peer, place: Place, now: float, *, takes_keys: bool
    ) -> list[bytes]:
        answers = self._follower.answers
        if covers(self._follower.tables.cluster.control_prefix, place[1]):  # where the servers are
            self._notifier.asked_for_servers(peer.number, now)
            servers = answers.servers(peer.instance)
            if servers:
                return [record_bytes(one if takes_keys else plain(one)) for one in servers]
        self._notifier.missed(peer.number, place, now)
        self._counters["answer.negative"] += 1
        return [answers.negative(place)]


def _messages(parts: list[list[bytes]]) -> list[list[bytes]]:
    """Join records to as few messages as hold them; those of a peer stay together."""
    messages = parts[:1]
    size = sum(map(len, parts[0]))
    for part in parts[1:]:
        length = sum(map(len, part))
        if len(messages[-1]) + len(part) > MAX_COUNT or size + length > MAX_REPLY:
            messages.append(part)
            size = length
        else:
            messages[-1] = messages[-1] + part
            size += length
    return messages

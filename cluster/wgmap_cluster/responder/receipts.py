"""Measures whether, and how soon, the destinations of lookups get their notifications.

Such a notification is sent once, because the initiator repeats its lookup while the peer is silent.
So it needs no acknowledgement. The responder asks for one only as a *receipt* for operators: of a
traced lookup, of a repeated one, whose destination may be unreachable, and of a sample of the rest.
"""

from collections import Counter, OrderedDict, deque
from collections.abc import Container
from math import inf
from typing import NamedTuple, TypeAlias

from msgspec import Struct

from wgmap.daemon.metrics.histogram import LATENCY_BUCKETS_S, Histogram
from wgmap.identifiers import PeerNumber, TenantId
from wgmap.lisp.codec import encode
from wgmap.lisp.messages import MapNotify
from wgmap.lisp.sync_token import Report
from wgmap.protocol.timing import ANSWER_TIMEOUT_S
from wgmap_cluster.responder.actions import Action, Send
from wgmap_cluster.responder.outbox import acknowledged_part
from wgmap_cluster.responder.shares import Quota
from wgmap_cluster.state.rows import Peer
from wgmap_cluster.stream.messages import Source

SAMPLE_INTERVAL = 16  # One of so many notifications gets a receipt.
REPEAT_S = 2.0  # A notification counts as repeated if its pair had another within this time.
TRACE_TIMEOUT_S = 1.0  # Then a trace is reported as unacknowledged.
MAX_AWAITED = 4096
TENANT_AWAITED = 256
MAX_REMEMBERED_TIMEOUTS = 4096

Pair: TypeAlias = tuple[PeerNumber, PeerNumber]  # an agent, and the peer that it was told about


class Trace(NamedTuple):
    """A traced lookup: its sender wants to know whether and when the destination was notified."""

    nonce: int
    reply_to: Source
    log_index: int  # of the tables that answered it
    received_at: float

    def report(self, *, notified: bool, acknowledged_at: float | None = None) -> Send:
        """Build the message that tells a traced lookup's sender how its notification fared.

        It is sent only once: an operator who gets none can retry.
        """
        ack_delay_s = None if acknowledged_at is None else acknowledged_at - self.received_at
        report = Report(self.log_index, 0.0 if notified else None, ack_delay_s)
        return Send(self.reply_to, encode(MapNotify(self.nonce, (), xtr=report.xtr())))


class _Awaited(Struct):
    initiator: PeerNumber
    tenant: TenantId
    sent_at: float
    trace: Trace | None = None  # until it is reported


class Receipts:
    """The acknowledgements that the responder has asked for, and their statistics."""

    def __init__(self, counters: Counter[str]) -> None:
        self._counters = counters
        self._quota = Quota(MAX_AWAITED, TENANT_AWAITED)
        # By destination and by the hash of nonce and records, the oldest first. The nonce alone is
        # not unique, because each initiator chooses its own.
        self._awaited = OrderedDict[tuple[PeerNumber, int], _Awaited]()
        self._traced = deque[tuple[float, _Awaited]]()  # each with its deadline
        self._timed_out_at: dict[Pair, float] = {}  # the oldest first
        self._until_sample = 0
        self.latency = Histogram(LATENCY_BUCKETS_S)  # from the notification to its receipt

    def is_sampled(self) -> bool:
        """Count a notification that needs no receipt, and return whether it is the next sample."""
        self._until_sample -= 1
        if self._until_sample > 0:
            return False
        self._until_sample = SAMPLE_INTERVAL
        return True

    def expect(
        self,
        destination: Peer,
        initiator: PeerNumber,
        notification: bytes,
        trace: Trace | None,
        now: float,
    ) -> bool:
        """Await the receipt of an encoded notification; return False if the table is full.

        A trace is reported with the receipt, or else after TRACE_TIMEOUT_S.
        """
        key = destination.number, hash(acknowledged_part(notification))
        awaited = self._awaited.get(key)
        if awaited is None:
            if self._quota.is_full(destination.tenant):
                return False
            awaited = _Awaited(initiator, destination.tenant, now)
            self._awaited[key] = awaited
            self._quota.count(destination.tenant, 1)
        if trace is not None:
            if awaited.trace is None:
                self._traced.append((trace.received_at + TRACE_TIMEOUT_S, awaited))
            awaited.trace = trace
        return True

    def on_ack(self, destination: PeerNumber, ack: bytes, now: float) -> list[Action] | None:
        """Record a Map-Notify-Ack, and return the report of its trace; None if it is no receipt."""
        awaited = self._awaited.pop((destination, hash(acknowledged_part(ack))), None)
        if awaited is None:
            return None
        self._quota.count(awaited.tenant, -1)
        self._counters["notification.acknowledged"] += 1
        self.latency.observe(now - awaited.sent_at)
        return _report(awaited, acknowledged_at=now)

    def forget(self, destinations: Container[PeerNumber]) -> None:
        """Stop awaiting the receipts of removed peers, whose silence is no fault."""
        for key in [key for key in self._awaited if key[0] in destinations]:
            self._quota.count(self._awaited.pop(key).tenant, -1)

    def tick(self, now: float) -> list[Action]:
        """Give up the receipts that are overdue, and report their traces."""
        actions: list[Action] = []
        while self._traced and self._traced[0][0] <= now:
            actions += _report(self._traced.popleft()[1], acknowledged_at=None)
        while self._next_timeout_at() <= now:
            (destination, _), awaited = self._awaited.popitem(last=False)
            self._quota.count(awaited.tenant, -1)
            self._counters["peer_notification.timed_out"] += 1
            self._timed_out_at.pop((destination, awaited.initiator), None)
            self._timed_out_at[destination, awaited.initiator] = now
            if len(self._timed_out_at) > MAX_REMEMBERED_TIMEOUTS:
                del self._timed_out_at[next(iter(self._timed_out_at))]
        return actions

    def next_due(self) -> float:
        """Return the time at which ``tick`` has work to do, or infinity."""
        return min(self._traced[0][0] if self._traced else inf, self._next_timeout_at())

    def _next_timeout_at(self) -> float:
        oldest = next(iter(self._awaited.values()), None)
        return inf if oldest is None else oldest.sent_at + ANSWER_TIMEOUT_S

    def awaited_pairs(self) -> set[Pair]:
        """Return the pairs whose notification has no receipt yet."""
        return {(destination, each.initiator) for (destination, _), each in self._awaited.items()}

    def has_timed_out(self, pair: Pair, since: float) -> bool:
        """Return whether a pair's receipt was given up after a time."""
        return self._timed_out_at.get(pair, -inf) > since


def _report(awaited: _Awaited, acknowledged_at: float | None) -> list[Action]:
    """Return the report for a receipt's trace, unless it has none or was reported before."""
    trace = awaited.trace
    awaited.trace = None
    return [trace.report(notified=True, acknowledged_at=acknowledged_at)] if trace else []

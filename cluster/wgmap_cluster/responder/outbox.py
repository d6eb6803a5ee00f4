"""What each agent still has to be notified of: state, not a queue of messages.

The outbox of an agent is a set of *subjects* that are due for it: peers, the set of map servers,
the revocations after a number. The Map-Notify about a subject is written from the tables whenever
it is sent: again after 50 ms, 100 ms and so on, until an acknowledgement repeats what was sent
last. So however often a subject changes, there is one message about it, and it is never old.

An agent that acknowledges nothing is *unreachable*. What changed stays due, without a timer, until
anything is received from the agent; until then each new change is sent once. A lookup is sent as
often as to any other agent: the initiator waits, and this agent may just be back.
"""

import heapq
import random
from collections import Counter
from dataclasses import dataclass
from itertools import islice
from math import inf
from typing import NamedTuple

from wgmap.daemon.metrics.histogram import Histogram
from wgmap.lisp.codec import encode, map_notify_header
from wgmap.lisp.messages import BEGINS, LISP_PORT, MapNotify
from wgmap.lisp.sync_token import NOTHING_HELD, SYNC_TOKEN_BYTES, Report, SyncToken
from wgmap_cluster.responder.actions import Action, Send
from wgmap_cluster.responder.answers import as_partial, join, record_bytes, revocation
from wgmap_cluster.responder.follower import SERVER_SET, Follower
from wgmap_cluster.responder.limits import Budget, catch_up_price, packets
from wgmap_cluster.responder.tables import address_of
from wgmap_cluster.state.rows import Mapping, Peer
from wgmap_cluster.stream.messages import Source

REVOCATIONS = -1  # the subject that is no peer
MAX_RECORDS = 24  # revocations in one message: it fits 4 KiB; its acknowledgement brings the next
MAX_SCANNED = 1024  # revocations in one go, most of which may be of other instances
LATE_S = 1.0  # between two attempts about a lookup: it is older than that
MAX_KEPT = 64  # messages about revocations: many agents get the same
LOOKUP_ATTEMPTS = 8  # about 6 s: the initiator asks again by then
CHANGE_ATTEMPTS = 20  # about 42 s
FIRST_REPEAT_S = 0.05
LAST_REPEAT_S = 3.0  # RFC 9301, section 5.7
TRACE_S = 1.0  # then a trace is reported with the next attempt, without an acknowledgement
MAX_SENT = 128  # to one agent, unacknowledged: then changes wait, for its socket has little room
MAX_DUE = 1 << 16  # for all agents, 60 MB; the one that sent nothing for longest makes room
MAX_DUE_EACH = MAX_DUE // 8  # for one agent: then it makes room itself
MAX_TIMED_OUT = 4096  # pairs that are remembered, the last ones
# Seconds to the destination and back, in steps that separate a site from a continent.
NOTIFIED_S = (
    *(0.001, 0.002, 0.003, 0.005, 0.0075, 0.01, 0.015, 0.02, 0.03, 0.05, 0.075),
    *(0.1, 0.15, 0.2, 0.3, 0.5, 0.75, 1.0, 2.0, 3.0, 5.0, 10.0),
)
_I = 0x02  # in the first byte of a Map-Notify and of its acknowledgement


class Trace(NamedTuple):
    """A Map-Request that asks for a report of what became of it (``wgmap.lisp.sync_token``)."""

    nonce: int
    reply_to: Source
    answered_from: int  # index of the tables
    at: float

    def report(self, *, notified: bool, acknowledged: float | None = None) -> Send:
        """Report once; an operator who gets no report asks again."""
        after = None if acknowledged is None else acknowledged - self.at
        report = Report(self.answered_from, 0.0 if notified else None, after)
        return Send(self.reply_to, encode(MapNotify(self.nonce, (), xtr=report.xtr())))


@dataclass(slots=True)
class Due:
    """One subject that an agent has to be notified of, why, and what was tried."""

    agent: int
    subject: int
    nonce: int
    asked: float | None = None  # since when the initiator of a lookup waits; None: there is none
    is_change: bool = False  # False: only a lookup is new
    withdrawn: Mapping | None = None  # the last one that the subject lost
    known: int = NOTHING_HELD  # the last revocation that the agent knows
    sent: int = 0  # hash of what the acknowledgement of the last attempt repeats
    left: int = 0  # attempts
    wait: float = 0.0  # before the next attempt
    at: float = 0.0  # of the next attempt
    is_there: bool = False  # something came from the agent between the last two attempts
    trace: Trace | None = None  # to be reported when it is acknowledged, or late


class Writer:
    """Writes the Map-Notify about a subject, and tells which agents missed one about revocations.

    That one has our mark (``wgmap.lisp.sync_token``): the number of the last revocation in it, and
    the incarnation of this responder. Subscriptions end with a responder, so an agent that sees
    another incarnation looks its peers up again.
    """

    def __init__(self, follower: Follower, incarnation: bytes) -> None:
        self._follower = follower
        self._incarnation = incarnation
        self._current = -1, b""  # the last revocation, and the sync token of agents that know it
        self._kept: dict[tuple[bytes, int, int, int], tuple[int, bytes]] = {}

    def known(self, agent: Peer, token: bytes, now: float) -> int | None:
        """Return the last revocation that an agent knows, if there are more for it.

        By the sync token in what it sent (b"": there was none), and only with a lease.
        """
        if not token:
            return None
        last = self._last()
        if self._current[0] != last:
            self._current = last, self._incarnation + last.to_bytes(4)
        is_current = token[:16] + token[20:] == self._current[1]  # ``since`` means other things
        if is_current or not self._follower.is_authoritative(now):
            return None
        return SyncToken.decode(token).number if self._follower.tables.takes_keys(agent) else None

    def write(self, due: Due, now: float) -> Send | None:
        """Return the message; None: there is nothing left to notify of."""
        agent = self._follower.tables.peers.get(due.agent)
        if agent is None or agent.revoked:
            return None
        if due.subject == REVOCATIONS:
            count, data = self._revocations(due.known, agent.instance)
        else:
            records = self._records(due, agent.instance)
            if not records:
                return None
            count = len(records)
            data = join(records, authoritative=self._follower.is_authoritative(now))
        nonce = due.nonce
        if due.asked is not None and due.wait > LATE_S:
            nonce &= ~BEGINS  # the initiator may have its tunnel by now, which must not restart
        header = map_notify_header(nonce, count, identified=due.subject == REVOCATIONS)
        return Send((address_of(agent), LISP_PORT), header + data)

    def _records(self, due: Due, instance: int) -> list[bytes]:
        if due.subject == SERVER_SET:
            return list(map(record_bytes, self._follower.answers.servers(instance)))
        answers = self._follower.answers
        tables = self._follower.tables
        records, left_out = answers.of_peer(due.subject)
        if not records:
            # It may still have mappings, of which others' prefixes leave nothing.
            last = next(iter(tables.mappings_of(due.subject)), due.withdrawn)
            return [answers.withdrawal(last)] if last and last.peer in tables.peers else []
        # After a change, the pieces that an agent got earlier may be wrong.
        return as_partial(records) if left_out and not due.is_change else records

    def _revocations(self, known: int, instance: int) -> tuple[int, bytes]:
        """Return how many records the first revocations after a number have, and these with a mark.

        An agent that holds nothing, or knows more than there are (the cluster came from a backup),
        is sent our number alone.
        """
        last = self._last()
        if known >= last:
            return 0, self._token(last, last)
        wanted = self._follower.tables.cluster.id, last, known, instance
        if wanted not in self._kept:
            if len(self._kept) >= MAX_KEPT:
                self._kept.clear()
            self._kept[wanted] = self._revoked_since(known, instance)
        return self._kept[wanted]

    def _revoked_since(self, known: int, instance: int) -> tuple[int, bytes]:
        number, records = known, list[bytes]()
        for row in self._follower.tables.revoked_since(known, MAX_SCANNED):
            if row.instance == instance:
                if len(records) == MAX_RECORDS:
                    break
                records.append(revocation(row))
            number = row.number
        return len(records), b"".join((*records, self._token(number, known)))

    def _last(self) -> int:
        return next(reversed(self._follower.tables.revocations), 0)

    def _token(self, number: int, since: int) -> bytes:
        return SyncToken(self._incarnation, number, since).encode()


def body(message: bytes) -> bytes:
    """Return what a Map-Notify and its acknowledgement have in common: nonce and records.

    The nonce is not enough (RFC 9301, section 5.7): two initiators may choose the same one for a
    destination, and a mapping may change while an acknowledgement is in transit. The I field of an
    acknowledgement is the agent's own.
    """
    return message[4 : len(message) - SYNC_TOKEN_BYTES * bool(message[0] & _I)]


@dataclass(slots=True)
class Outbox:
    """Everything that is due for one agent, by subject."""

    sent: dict[int, Due]  # and sent again until acknowledged
    waiting: dict[int, Due]  # until something is received
    received_at: float = 0.0  # when something was received last
    is_unreachable: bool = False


class Outboxes:
    """The outboxes of all agents for which something is due."""

    def __init__(
        self, follower: Follower, rng: random.Random, counters: Counter[str], budget: Budget
    ) -> None:
        self._budget = budget
        self._writer = Writer(follower, rng.randbytes(16))
        self._rng = rng
        self._counters = counters
        self._boxes: dict[int, Outbox] = {}  # the agent that sent nothing for longest comes first
        self._count = 0
        self._attempts: list[tuple[float, int, int]] = []  # when, agent, subject
        self._timed_out: dict[tuple[int, int], float] = {}  # agent, subject -> when
        self.peer_notifications = Histogram(NOTIFIED_S)  # from the answer to the destination's ack

    def __len__(self) -> int:
        return self._count

    def due(self, agent: int, subject: int) -> Due:
        """Have a subject due for an agent. The caller adds why, and has it sent."""
        box = self._boxes.get(agent)
        if box is not None and len(box.sent) + len(box.waiting) >= MAX_DUE_EACH:
            self._counters["notification.queue_full"] += self.forget(agent)
        if self._count >= MAX_DUE:
            self._counters["notification.queue_full"] += self.forget(next(iter(self._boxes)))
        box = self._boxes.get(agent)
        if box is None:
            box = self._boxes[agent] = Outbox({}, {})
        due = box.sent.get(subject) or box.waiting.get(subject)
        if due is None:
            due = Due(agent, subject, self._rng.getrandbits(63))  # the first bit is 0: no lookup's
            box.sent[subject] = due
            self._count += 1
        return due

    def send(self, due: Due, now: float) -> list[Action]:
        """Send what is due, from the first attempt on; a change waits until there is room."""
        box = self._boxes[due.agent]
        if box.waiting:
            box.waiting.pop(due.subject, None)
            box.sent[due.subject] = due
        may_wait = due.asked is None and due.subject != REVOCATIONS
        if may_wait and not due.left and len(box.sent) > MAX_SENT:
            box.waiting[due.subject] = box.sent.pop(due.subject)
            return []
        due.left, due.wait = CHANGE_ATTEMPTS, FIRST_REPEAT_S
        if due.asked is not None:
            due.left = LOOKUP_ATTEMPTS
        elif box.is_unreachable:
            due.left, due.wait = 1, LAST_REPEAT_S
        counter = "notification.catch_up" if due.subject == REVOCATIONS else "notification.sent"
        self._counters[counter] += 1
        return self._attempt(due, now)

    def forget(self, agent: int) -> int:
        """Forget what is due for an agent; return how much that was."""
        box = self._boxes.pop(agent, None)
        count = len(box.sent) + len(box.waiting) if box else 0
        self._count -= count
        return count

    # --------------------------------------------------------------------------- the agent

    def received(self, agent: Peer, token: bytes, now: float) -> list[Action]:
        """Send an agent what waited for a message from it, and revocations that it missed.

        ``token``: from its message; b"": there was none.
        """
        actions: list[Action] = []
        box = self._boxes.pop(agent.number, None)
        if box is not None:
            self._boxes[agent.number] = box
            box.received_at, box.is_unreachable = now, False
            for due in list(islice(box.waiting.values(), max(0, MAX_SENT - len(box.sent)))):
                actions += self.send(due, now)
        known = self._writer.known(agent, token, now)
        if known is not None and not self.is_sent(agent.number, REVOCATIONS):
            due = self.due(agent.number, REVOCATIONS)
            due.known = known
            due.is_change = True
            catch_up = self.send(due, now)
            # The next one needs this one's acknowledgement, so that account sets the pace.
            size = sum(len(action.datagram) for action in catch_up if isinstance(action, Send))
            self._budget.acks.charge(agent.number, now, catch_up_price(size))
            actions += catch_up
        return actions

    def acknowledged(self, agent: int, ack: bytes, now: float) -> list[Action]:
        """Take in a Map-Notify-Ack. It is compared with what was sent, and never parsed."""
        box, repeated = self._boxes.get(agent), hash(body(ack))
        for due in box.sent.values() if box else ():  # the oldest first, as they are acknowledged
            if due.sent == repeated:
                self._remove(due)
                self._counters["notification.acknowledged"] += 1
                if due.asked is not None:
                    self.peer_notifications.observe(now - due.asked)
                return [due.trace.report(notified=True, acknowledged=now)] if due.trace else []
        self._counters["notification.unknown_ack"] += 1
        return []

    def trace(self, agent: int, subject: int, trace: Trace) -> list[Action]:
        """Report on a lookup when the agent (0: none) acknowledges what it was just sent."""
        if not self.is_sent(agent, subject):
            return [trace.report(notified=bool(agent))]
        self._boxes[agent].sent[subject].trace = trace
        return []

    def is_sent(self, agent: int, subject: int) -> bool:
        """Say whether an agent has yet to acknowledge what it is sent about a subject."""
        box = self._boxes.get(agent)
        return box is not None and subject in box.sent

    def state(self, agent: int, subject: int, since: float) -> str:
        """Say what became of a notification: see ``Contact``."""
        if self.is_sent(agent, subject):
            return "pending"
        return "timed_out" if self._timed_out.get((agent, subject), 0.0) > since else "acknowledged"

    # -------------------------------------------------------------------------------- time

    def tick(self, now: float, count: int) -> list[Action]:
        """Send again what was not acknowledged in time, ``count`` messages in one call."""
        actions: list[Action] = []
        while len(actions) < count and (due := self._next()) and due.at <= now:
            if due.left:
                due.is_there = self._boxes[due.agent].received_at > due.at - due.wait
                due.wait = min(2 * due.wait, LAST_REPEAT_S)
                self._counters["notification.retried"] += 1
                actions += self._attempt(due, now)
                if due.trace and due.trace.at + TRACE_S <= now:
                    actions.append(due.trace.report(notified=True))
                    due.trace = None
            else:
                self._time_out(due, now)
        return actions

    def next_due(self) -> float:
        """Return when tick() has something to do."""
        due = self._next()
        return due.at if due else inf

    def _next(self) -> Due | None:
        while self._attempts:
            at, agent, subject = self._attempts[0]
            box = self._boxes.get(agent)
            due = box and box.sent.get(subject)
            if due and due.at == at:
                return due
            heapq.heappop(self._attempts)  # it was acknowledged, or sent since
        return None

    def _attempt(self, due: Due, now: float) -> list[Action]:
        message = self._writer.write(due, now)
        if message is None:
            self._remove(due)
            return []
        price = packets(len(message.datagram))
        if due.asked is not None:
            self._budget.notifications.charge(due.subject, now, price)
        elif due.left == CHANGE_ATTEMPTS and due.subject not in (REVOCATIONS, SERVER_SET):
            self._budget.fan_out.charge(due.subject, now, price)
        due.sent = hash(body(message.datagram))
        due.left -= 1
        due.at = now + due.wait
        heapq.heappush(self._attempts, (due.at, due.agent, due.subject))
        return [message]

    def _time_out(self, due: Due, now: float) -> None:
        self._counters["notification.timed_out"] += 1
        self._counters["peer_notification.timed_out"] += due.asked is not None
        self._timed_out[due.agent, due.subject] = now
        if len(self._timed_out) > MAX_TIMED_OUT:
            del self._timed_out[next(iter(self._timed_out))]
        box = self._boxes[due.agent]
        if not due.is_change or due.is_there:
            self._remove(due)  # the initiator asks again, or the agent rejects it
        else:
            box.is_unreachable = True
            box.waiting[due.subject] = box.sent.pop(due.subject)
            due.nonce, due.asked = self._rng.getrandbits(63), None

    def _remove(self, due: Due) -> None:
        box = self._boxes[due.agent]
        del box.sent[due.subject]
        self._count -= 1
        if not box.sent and not box.waiting:
            del self._boxes[due.agent]

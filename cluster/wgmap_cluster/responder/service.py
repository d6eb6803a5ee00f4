"""The map service: datagrams and the replica's stream in, datagrams out. Pure, bounded.

Everything that is refused is counted under a reason; nothing that an agent sends raises.
"""

import random
from collections import Counter
from collections.abc import Iterable, Iterator
from math import inf

from wgmap.daemon.log import Log
from wgmap.daemon.metrics.histogram import FINE_S, Histogram
from wgmap.lisp.codec import (
    TYPE_ENCAPSULATED,
    TYPE_MAP_NOTIFY,
    TYPE_MAP_NOTIFY_ACK,
    TYPE_MAP_REGISTER,
    TYPE_MAP_REPLY,
    TYPE_MAP_REQUEST,
)
from wgmap.lisp.messages import CodecError
from wgmap.lisp.sync_token import SYNC_TOKEN_BYTES
from wgmap_cluster.interfaces.endpoints import ControlTunnels
from wgmap_cluster.rate_limit import RateLimiter
from wgmap_cluster.responder.actions import Action, RefusedError
from wgmap_cluster.responder.follower import Follower
from wgmap_cluster.responder.joining import Joining
from wgmap_cluster.responder.limits import Budget, Settings, packets, register_price
from wgmap_cluster.responder.lookups import Lookups, Refreshes
from wgmap_cluster.responder.notifier import Notifier
from wgmap_cluster.responder.registrations import Registrations
from wgmap_cluster.state.rows import Peer
from wgmap_cluster.stream.messages import (
    Attach,
    BarrierDone,
    Frame,
    Lease,
    PeerQuery,
    ProposeResult,
    ReplicaStatus,
    ResponderNote,
    Returned,
    Source,
    ToFollower,
)

NOTE_EVERY_S = 1.0
PERIOD_S = 30.0  # an agent that sent something is reachable until the end of the next one
_I = 0x02  # in the first byte of types 3 to 5: an I field is the end of the datagram
_UNAUTHENTICATED = bytes(4)  # key id, algorithm and length where the tunnel is the proof
_LOG = Log("responder.service")


class Service:
    """One responder's decisions."""

    def __init__(self, settings: Settings, rng: random.Random, tunnels: ControlTunnels) -> None:
        self.tunnels = tunnels
        self.counters: Counter[str] = Counter()
        self.follower = Follower(settings.relay)
        self.budget = Budget(settings)
        self._notifier = Notifier(self.follower, settings, rng, self.counters, self.budget)
        self._refreshes = Refreshes(self.follower, settings.timeout_s, self.counters)
        self._lookups = Lookups(
            self.follower, self._notifier, self._refreshes, self.counters, self.budget
        )
        self._registrations = Registrations(self.follower, tunnels, self.counters, self.budget)
        self._joining = Joining(self.follower, self.counters)
        self._join_limit = RateLimiter(*settings.joins)
        self._note_at = 0.0
        self._reachable: set[int] = set()  # agents, in this period
        self._formerly_reachable: set[int] = set()  # in the last one, but not in this one
        self._period_ends = 0.0
        self.lookup_latency = Histogram(FINE_S)  # from the reading of a lookup to its answer

    # --------------------------------------------------------------------------- datagrams

    def admit(self, data: bytes, source: Source, now: float) -> bool:
        """Say whether to serve a datagram: it is of a peer, or an invitation, within its limits.

        Cheap, and asked before anything waits: a flood from one peer leaves room for the others.
        """
        peer = self.follower.tables.peer_at(source[0])
        if peer is None:
            is_invited = self.follower.tables.invitation_at(source[0]) is not None
            if is_invited and self._join_limit.allows(source[0], now):
                return True
            self.counters[f"rejected.{'join_limited' if is_invited else 'unknown_source'}"] += 1
            return False
        kind = data[0] >> 4 if data else 0
        reason = "limited"
        if kind == TYPE_MAP_REGISTER:
            reason = "registration_limited"
            price = register_price(data, len(self.follower.tables.mappings_of(peer.number)))
            is_paid = self.budget.registers.allows(peer.number, now, price)
        else:
            account = self.budget.acks if kind == TYPE_MAP_NOTIFY_ACK else self.budget.requests
            is_paid = account.allows(peer.number, now, packets(len(data)))
        if not is_paid:
            self.counters[f"rejected.{reason}"] += 1
        return is_paid

    def serve(
        self, data: bytes, source: Source, now: float, until: float | None = None
    ) -> Iterator[Action]:
        """Serve a datagram that was admitted; each action is to be done before the next is asked.

        With ``until`` it waited for something: see Again.
        """
        try:
            yield from self._serve(data, source, now, until)
        except RefusedError as refused:
            self.counters[f"rejected.{refused.reason}"] += 1
            _LOG.debug("refused", reason=refused.reason, detail=refused.detail)
        except CodecError:
            self.counters["rejected.malformed"] += 1

    def _serve(
        self, data: bytes, source: Source, now: float, until: float | None
    ) -> Iterable[Action]:
        peer = self.follower.tables.peer_at(source[0])
        if peer is None:
            invitation = self.follower.tables.invitation_at(source[0])
            if invitation is None:  # or it was revoked while its datagram waited
                raise RefusedError("unknown_source")
            return self._joining.serve(invitation, data, source, now)
        if now >= self._period_ends:
            self._next_period(now)
        self._reachable.add(peer.number)
        self._formerly_reachable.discard(peer.number)
        kind = data[0] >> 4 if data else 0
        if kind in (TYPE_MAP_REQUEST, TYPE_ENCAPSULATED):
            return self._lookups.serve(peer, data, source, now, until)
        if kind == TYPE_MAP_REGISTER:
            return self._register(data, source, peer, now, looked=until is not None)
        if kind == TYPE_MAP_NOTIFY_ACK:
            return self._acknowledged(data, peer, now)
        is_lisp = kind in (TYPE_MAP_REPLY, TYPE_MAP_NOTIFY)
        raise RefusedError("unexpected_type" if is_lisp else "malformed")

    def _acknowledged(self, ack: bytes, peer: Peer, now: float) -> list[Action]:
        reports = self._notifier.outboxes.acknowledged(peer.number, ack, now)
        token = ack[-SYNC_TOKEN_BYTES:] if ack[0] & _I else b""
        return reports + self._notifier.outboxes.received(peer, token, now)

    def _register(
        self, data: bytes, source: Source, peer: Peer, now: float, *, looked: bool
    ) -> Iterator[Action]:
        if not looked:
            self.counters["registration.received"] += 1
            is_marked = data[0] & _I and data[12:16] == _UNAUTHENTICATED
            has_token = is_marked and len(data) >= 16 + SYNC_TOKEN_BYTES
            token = data[-SYNC_TOKEN_BYTES:] if has_token else b""
            yield from self._notifier.outboxes.received(peer, token, now)
        yield from self._registrations.serve(peer, data, source, now, looked=looked)

    # -------------------------------------------------------------------------- the replica

    def on_replica_attached(self, now: float) -> list[Action]:
        """Tell a replica that is there now which tables we have."""
        self.follower.is_attached = True
        self._note_at = now
        tables = self.follower.tables
        return [Attach(tables.index, tables.cluster.id)]

    def announce(self) -> None:
        """Begin to tell all agents of this responder. Call it once, when it is authoritative."""
        self._notifier.announce()

    def on_replica_detached(self) -> None:
        """Continue with what we have: the replica is gone."""
        self.follower.detached()
        self._refreshes.detached()
        self._registrations.detached()

    def on_replica_message(self, message: ToFollower, now: float) -> list[Action]:
        """Take in a message of the replica."""
        match message:
            case Frame():
                return self._follow(message, now)
            case Lease(until):
                self.follower.lease_until = until
                return []
            case ProposeResult():
                return [*self._registrations.ended(message, now), *self._joining.ended(message)]
            case BarrierDone(number, ok):
                return self._refreshes.done(number, now, ok=ok and self.follower.is_whole)
            case PeerQuery():
                return [self._notifier.contacts(message, now)]
            case Returned() | ReplicaStatus():
                return []  # for the admin process

    def _follow(self, frame: Frame, now: float) -> list[Action]:
        former = self.follower.tables
        effects = self.follower.take(frame)
        if self.follower.tables is not former:
            self.follower.retire(former, self._notifier.subjects())
            return self._compare(now)
        actions = self._notifier.changed(effects, now) if frame.rows else []
        if effects.revoked:  # an operator waits until no server answers with it
            actions.append(self._note(now))
        return actions

    def _compare(self, now: float) -> list[Action]:
        """Notify agents of what is different in the present tables, a piece at a time."""
        pieces = self.follower.dismantle()
        return [one for effects in pieces for one in self._notifier.changed(effects, now)]

    # --------------------------------------------------------------------------------- time

    def tick(self, now: float) -> list[Action]:
        """Do what time asks for."""
        actions = [*self._compare(now), *self._notifier.tick(now), *self._refreshes.tick(now)]
        actions += self._registrations.tick(now)
        if self.follower.is_attached and now >= self._note_at:
            self._note_at = now + NOTE_EVERY_S
            actions.append(self._note(now))
        return actions

    def next_tick(self, now: float) -> float:
        """Return when tick() has something to do; infinity: not before something comes in."""
        return min(
            self._notifier.next_due(now),
            self._refreshes.next_due(),
            self._registrations.next_due(),
            now if self.follower.has_retired else inf,
            self._note_at if self.follower.is_attached else inf,
        )

    def is_notifying(self, now: float) -> bool:
        """Say whether notifications are due that did not fit into the last turn."""
        return self._notifier.next_due(now) <= now

    def _next_period(self, now: float) -> None:
        is_next = now < self._period_ends + PERIOD_S
        self._formerly_reachable = self._reachable if is_next else set()
        self._reachable = set()
        self._period_ends = now + PERIOD_S

    def _note(self, now: float) -> ResponderNote:
        if now >= self._period_ends:
            self._next_period(now)
        tables = self.follower.tables
        gauges = {
            "index": tables.index,
            "reachable_agents": len(self._reachable) + len(self._formerly_reachable),
            "refresh.waiting": len(self._refreshes),
            "registration.waiting": len(self._registrations),
            "table.peers": len(tables.peers),
            "table.mappings": len(tables.mappings),
            **self._notifier.gauges(),
        }
        histograms = {
            "lookup": self.lookup_latency.snapshot(),
            "registration": self._registrations.took.snapshot(),
            "peer_notification": self._notifier.outboxes.peer_notifications.snapshot(),
        }
        counters = {name: value for name, value in self.counters.items() if value}
        return ResponderNote(counters | gauges, histograms)

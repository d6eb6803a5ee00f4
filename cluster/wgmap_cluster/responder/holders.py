"""Failover of groups: answers members' heartbeats, and proposes their claims to be the holder.

Each member of a group sends every server a heartbeat each second, which says whether it is *ready*
to serve the group's prefixes. The answer names the holder, and says how long that has been silent.
A standby that should take over puts a *claim* into its heartbeat to one server. That server
proposes the command ``Hold``, which moves the group's mappings (``state.holding``), and all members
are told of the new holder. A holder *resigns* by saying that it is no longer ready.

The members decide when to claim, because each gets answers from all servers, whereas a server knows
only the heartbeats that it receives itself. A server refuses a claim while it has heard from a
ready holder within SILENCE_S, unless the claimant has just got the group's floating address. It
rate-limits the other claims.

The members of a shared gateway are silent while all is settled, and their silence must not look
like a failure. So in a group with a floating address, a standby's heartbeat makes the server ask
the holder for one. The holder's silence then counts only while somebody is asking.

``wgmap.protocol.holding`` defines the messages. Start reading at ``Holders.serve``.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf

from wgmap.identifiers import NO_PEER, PeerNumber
from wgmap.limits.token_bucket import Rate, RateLimiter
from wgmap.lisp.messages import LISP_PORT
from wgmap.protocol.holding import (
    HEARTBEAT_S,
    RECENT_S,
    SILENCE_S,
    Claim,
    HolderStatus,
    decode_heartbeat,
    encode,
)
from wgmap_cluster.responder.actions import UNAWAITED, Action, RejectedError, Send
from wgmap_cluster.responder.log_gate import LogGate
from wgmap_cluster.responder.stream_consumer import Effects, StreamConsumer
from wgmap_cluster.responder.tables import format_control_address
from wgmap_cluster.state import commands
from wgmap_cluster.state.commands import Hold
from wgmap_cluster.state.holding import held_version
from wgmap_cluster.state.rows import Peer
from wgmap_cluster.stream.messages import Propose

CLAIM_RATE = Rate(per_s=1.0, burst=20)  # the claims and resignations of one member


@dataclass(slots=True)
class _Watch:
    """The heartbeats that this responder has received from the members of one group."""

    heard_at: float = -inf  # from any member
    holder: PeerNumber = NO_PEER
    holder_ready_at: float = -inf  # The holder's silence counts from here.
    ready_at: dict[PeerNumber, float] = field(
        default_factory=dict
    )  # by member, while that is ready
    proposed_at: float = -inf  # of a claim against the present holder


class Holders:
    """Tracks the heartbeats of all groups' members. A restart loses this state, harmlessly."""

    def __init__(self, consumer: StreamConsumer, counters: Counter[str], gate: LogGate) -> None:
        self._consumer = consumer
        self._gate = gate
        self._counters = counters
        self._watches: dict[PeerNumber, _Watch] = {}  # by group
        self._claim_limit = RateLimiter(CLAIM_RATE)

    def serve(self, member: Peer, data: bytes, now: float) -> Iterator[Action]:
        """Answer a group member's heartbeat, and propose it as the holder if it may claim that.

        Raises RejectedError.
        """
        try:
            heartbeat = decode_heartbeat(data)
        except ValueError as error:
            raise RejectedError("malformed") from error
        group = self._consumer.tables.group_of(member)
        if group is None:
            raise RejectedError("not_owner", f"{member.name} is no member of a group")
        watch = self._watch(group, now)
        was_free = watch.holder_ready_at == -inf
        self._record(watch, member, now, is_ready=heartbeat.is_ready)
        has_resigned = watch.holder_ready_at == -inf and not was_free
        if not self._consumer.is_authoritative(now):
            return
        claims = heartbeat.is_ready and self._may_claim(group, watch, member, heartbeat.claim, now)
        if claims and (hold := self._admitted_hold(group, member, now)):
            watch.proposed_at = now
            self._counters["group.claims"] += 1
            yield Propose(UNAWAITED, hold)
        elif has_resigned and self._claim_limit.allows(member.number, now):
            yield from self._tell_members(group, now)
        else:
            yield self._group_status(watch, member, now)
        if _needs_holders_heartbeat(group, watch, member):
            holder = self._consumer.tables.peers[watch.holder]
            yield self._group_status(watch, holder, now, wants_heartbeat=True)

    def on_changes(self, effects: Effects, now: float) -> Iterator[Action]:
        """Notify the members of each group whose holder has changed, and forget removed groups."""
        for number in effects.removed_peers:
            self._watches.pop(number, None)
        if not self._consumer.is_authoritative(now):
            return
        tables = self._consumer.tables
        moved = {row.peer for row in (*effects.added, *effects.withdrawn)}
        peers = filter(None, map(tables.served_peers.get, (*moved, *effects.reassigned_peers)))
        groups = {group.number: group for group in map(tables.group_of, peers) if group}
        for group in groups.values():
            if self._has_news(group):
                yield from self._tell_members(group, now)

    def _has_news(self, group: Peer) -> bool:
        """Return whether a group's members may not know its present holder."""
        watch = self._watches.get(group.number)
        holder = self._consumer.tables.holder(group)
        # Quiet members may have sent nothing since this responder's start. And they may have missed
        # the loss of the holder, which a registration or a resumption now allows them to repair.
        if watch is None or holder is None:
            return _has_address(group)
        return watch.holder != holder.number

    def _watch(self, group: Peer, now: float) -> _Watch:
        """Return the heartbeat state of a group, after updating it from the tables."""
        watch = self._watches.setdefault(group.number, _Watch())
        holder = self._consumer.tables.holder(group)
        number = holder.number if holder else NO_PEER
        # If no member sent a heartbeat, the fault may be this server's, so the timeout restarts.
        if number != watch.holder or now - watch.heard_at > RECENT_S:
            watch.holder = number
            watch.holder_ready_at = now if holder else -inf
            watch.proposed_at = -inf
        return watch

    def _record(self, watch: _Watch, member: Peer, now: float, *, is_ready: bool) -> None:
        ready_at = now if is_ready else -inf
        watch.heard_at = now
        watch.ready_at[member.number] = ready_at
        watch.ready_at = {peer: at for peer, at in watch.ready_at.items() if now - at <= RECENT_S}
        if member.number == watch.holder:
            watch.holder_ready_at = ready_at

    def _may_claim(
        self, group: Peer, watch: _Watch, member: Peer, claim: Claim, now: float
    ) -> bool:
        """Return whether to propose a ready member's claim to be holder, and rate-limit it."""
        if claim is Claim.NONE or member.number == watch.holder or group.suspended:
            return False
        is_free = now - watch.holder_ready_at >= SILENCE_S
        has_new_address = claim is Claim.NEW_ADDRESS and _has_address(group)
        is_pending = now - watch.proposed_at < HEARTBEAT_S / 2  # Two standbys claim at once.
        if not (has_new_address or (is_free and not is_pending)):
            return False
        if not self._consumer.tables.mappings_of(member.number):
            return False
        is_allowed = self._claim_limit.allows(member.number, now)
        self._counters["rejected.limited"] += not is_allowed
        return is_allowed

    def _admitted_hold(self, group: Peer, member: Peer, now: float) -> Hold | None:
        hold = Hold(group.number, member.number, held_version(self._consumer.tables, group))
        with suppress(commands.RefusedError):
            if self._gate.admits(hold, member.tenant, member.number, now):
                return hold
        return None

    def _tell_members(self, group: Peer, now: float) -> Iterator[Send]:
        tables = self._consumer.tables
        watch = self._watch(group, now)
        for member in sorted(tables.groups.members(group.number)):
            yield self._group_status(watch, tables.peers[member], now)

    def _group_status(
        self, watch: _Watch, member: Peer, now: float, *, wants_heartbeat: bool = False
    ) -> Send:
        tables = self._consumer.tables
        others = (
            tables.peers[other].name
            for other in watch.ready_at
            if other != member.number and other in tables.peers
        )
        status = HolderStatus(
            index=tables.index,
            holder=tables.peers[watch.holder].name if watch.holder else "",
            is_yours=watch.holder == member.number,
            silence_s=now - watch.holder_ready_at,
            other_ready=next(others, ""),
            allows_silence=True,
            wants_heartbeat=wants_heartbeat,
        )
        return Send((format_control_address(member), LISP_PORT), encode(status))


def _has_address(group: Peer) -> bool:
    return group.spec.as_group is not None and bool(group.spec.as_group.address)


def _needs_holders_heartbeat(group: Peer, watch: _Watch, sender: Peer) -> bool:
    """Return whether a member's heartbeat is a reason to ask the group's holder for one.

    A ready sender takes the prefixes from a silent holder, so the holder is asked every time, and
    one lost message moves nothing. Any other sender only reports a long silence as a problem.
    """
    if not _has_address(group) or watch.holder in {NO_PEER, sender.number}:
        return False
    return sender.number in watch.ready_at or watch.holder not in watch.ready_at

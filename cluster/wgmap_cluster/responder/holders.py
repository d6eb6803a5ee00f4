"""Serves the heartbeats of the members of groups, and proposes their claims.

``wgmap.protocol.holding`` defines the messages. The members decide when to claim, because each
hears from all servers, whereas a server knows only whom it hears itself. A server refuses a claim
that contradicts what it hears, and limits the rate of the others.
"""

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf

from wgmap.limits.token_bucket import RateLimiter
from wgmap.lisp.messages import LISP_PORT
from wgmap.protocol.holding import (
    HEARTBEAT_S,
    RECENT_S,
    SILENCE_S,
    Claim,
    Standing,
    decode_heartbeat,
    encode,
)
from wgmap_cluster.responder.actions import UNAWAITED, Action, RefusedError, Send
from wgmap_cluster.responder.follower import Effects, Follower
from wgmap_cluster.responder.log_gate import LogGate
from wgmap_cluster.responder.tables import format_control_address
from wgmap_cluster.state import commands
from wgmap_cluster.state.commands import Hold
from wgmap_cluster.state.holding import held_version
from wgmap_cluster.state.rows import Peer
from wgmap_cluster.stream.messages import Propose

CLAIM_RATE = (1.0, 20)  # the claims and resignations of one member: per second, and burst


@dataclass(slots=True)
class _Watch:
    """The heartbeats that this responder has received from the members of one group."""

    heard_at: float = -inf  # from any member
    holder: int = 0
    holder_ready_at: float = -inf  # The holder's silence counts from here.
    ready_at: dict[int, float] = field(default_factory=dict)  # by member, while that is ready
    proposed_at: float = -inf  # of a claim against the present holder


class Holders:
    """Watches the holders of all groups. Its memory is lost in a restart, which is harmless."""

    def __init__(self, follower: Follower, counters: Counter[str], gate: LogGate) -> None:
        self._follower = follower
        self._gate = gate
        self._counters = counters
        self._watches: dict[int, _Watch] = {}  # by group
        self._claim_limit = RateLimiter(*CLAIM_RATE)

    def serve(self, member: Peer, data: bytes, now: float) -> Iterator[Action]:
        """Answer the heartbeat of an active peer. Raises RefusedError."""
        try:
            heartbeat = decode_heartbeat(data)
        except ValueError as error:
            raise RefusedError("malformed") from error
        group = self._follower.tables.group_of(member)
        if group is None:
            raise RefusedError("not_owner", f"{member.name} is no member of a group")
        watch = self._watch(group, now)
        was_free = watch.holder_ready_at == -inf
        self._record(watch, member, now, is_ready=heartbeat.is_ready)
        has_resigned = watch.holder_ready_at == -inf and not was_free
        if not self._follower.is_authoritative(now):
            return
        claims = heartbeat.is_ready and self._may_claim(group, watch, member, heartbeat.claim, now)
        if claims and (hold := self._admitted_hold(group, member, now)):
            watch.proposed_at = now
            self._counters["group.claims"] += 1
            yield Propose(UNAWAITED, hold)
        elif has_resigned and self._claim_limit.allows(member.number, now):
            yield from self._tell_members(group, now)
        else:
            yield self._standing(watch, member, now)

    def on_changes(self, effects: Effects, now: float) -> Iterator[Action]:
        """Tell the members of the groups that have a new holder, and forget removed groups."""
        for number in effects.removed_peers:
            self._watches.pop(number, None)
        if not (self._watches and self._follower.is_authoritative(now)):
            return
        tables = self._follower.tables
        for peer in filter(None, map(tables.peers.get, {row.peer for row in effects.added})):
            group = tables.held_group(peer)
            watch = self._watches.get(peer.spec.group)
            if group is not None and watch is not None and watch.holder != peer.number:
                yield from self._tell_members(group, now)

    def _watch(self, group: Peer, now: float) -> _Watch:
        """Return the watch of a group, after bringing it up to date with the tables."""
        watch = self._watches.setdefault(group.number, _Watch())
        holder = self._follower.tables.holder(group)
        number = holder.number if holder else 0
        # If no member was heard, the fault may be this server's, so the silence starts again.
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
        """Return whether to propose a claim of a member that is ready, and charge it for that."""
        assert group.spec.as_group is not None
        if claim is Claim.NONE or member.number == watch.holder or group.suspended:
            return False
        is_free = now - watch.holder_ready_at >= SILENCE_S
        has_new_address = claim is Claim.NEW_ADDRESS and bool(group.spec.as_group.address)
        is_pending = now - watch.proposed_at < HEARTBEAT_S / 2  # Two standbys claim at once.
        if not (has_new_address or (is_free and not is_pending)):
            return False
        if not self._follower.tables.mappings_of(member.number):
            return False
        is_allowed = self._claim_limit.allows(member.number, now)
        self._counters["rejected.limited"] += not is_allowed
        return is_allowed

    def _admitted_hold(self, group: Peer, member: Peer, now: float) -> Hold | None:
        hold = Hold(group.number, member.number, held_version(self._follower.tables, group))
        with suppress(commands.RefusedError):
            if self._gate.admits(hold, member.tenant, member.number, now):
                return hold
        return None

    def _tell_members(self, group: Peer, now: float) -> Iterator[Send]:
        tables = self._follower.tables
        watch = self._watch(group, now)
        for member in sorted(tables.groups.members(group.number)):
            yield self._standing(watch, tables.peers[member], now)

    def _standing(self, watch: _Watch, member: Peer, now: float) -> Send:
        tables = self._follower.tables
        others = (
            tables.peers[other].name
            for other in watch.ready_at
            if other != member.number and other in tables.peers
        )
        standing = Standing(
            index=tables.index,
            holder=tables.peers[watch.holder].name if watch.holder else "",
            is_yours=watch.holder == member.number,
            silence_s=now - watch.holder_ready_at,
            other_ready=next(others, ""),
        )
        return Send((format_control_address(member), LISP_PORT), encode(standing))

"""Active/standby election in a group: a member's heartbeats and its claims to the prefixes.

The map servers record which member is the holder, and direct the group's traffic to it. Each member
sends every server a heartbeat each second. The answer names the holder, and says for how long that
server has not heard it. A member that should take over sends a *claim* to one server. The prefixes
are *free* if they have no holder that is ready and has been heard within SILENCE_S.

A group may have a *floating address*, which VRRP or the like moves between the members. A member
then takes the prefixes as its own exactly while it has that address, even without a map server. It
claims them at once when the address arrives. After that it claims only free prefixes, so two
members with the address do not flap, and whichever keeps the address gets them in the end.

Without a floating address, a member has the prefixes while the servers last said so. One that
cannot serve them claims none, and keeps them only until another member does. For example, r1 holds
192.168.7.0/24 and loses power. Three seconds later, two of three servers tell r2 that they miss r1.
r2 sends one of them a claim, and serves the network once an answer names it as the holder.

A member of a shared gateway is *quiet*, because a pair of machines has thousands (ADR 45). The last
answer decides when it sends its next heartbeats:

===========  ==============================  ==================================================
has address  the servers' holder             next heartbeats
===========  ==============================  ==================================================
yes          this member                     after REFRESH_S, in case a notification was lost
yes          another, which is alive         after CHECK_S: this is a split brain
yes          another, which is not heard     each second, until the prefixes are free
yes          none, or no answer              with backoff, and likewise a new address's claim
no           another, which is ready         none
no           this member, which is news      at once, to resign
no           any other case, or no answer    after CHECK_S
===========  ==============================  ==================================================

It also answers a server that asks for a heartbeat, which happens while the other member sends some.
For example, gw2 gets the address while gw1 still has it, and claims the prefixes. The servers tell
gw1, which from then on checks every few seconds that gw2 answers them. When gw2 dies, gw1 goes on
asking, and claims the prefixes three seconds later. Then it is silent again.
"""

from ipaddress import IPv6Address
from operator import attrgetter
from typing import NamedTuple

from wgmap.protocol import holding
from wgmap.protocol.holding import HEARTBEAT_S, RECENT_S, SILENCE_S, Claim, Heartbeat, HolderStatus
from wgmap_agent.core.context import Context
from wgmap_agent.core.control.servers import Servers
from wgmap_agent.core.events import HoldingChanged
from wgmap_agent.core.schedule import NEVER, backoff
from wgmap_agent.core.types import Attachment, Group, GroupStatus, Saved

# Without a majority of the servers, the holder may be alive behind a partition. Those that answer
# must then have missed it for this long.
MINORITY_SILENCE_S = 5 * SILENCE_S
CLAIM_INTERVAL_S = 0.9 * HEARTBEAT_S  # The answers to one round of heartbeats cause one claim.
ALIVE_S = 1.5 * HEARTBEAT_S  # A server that has answered since then has answered the last round.
JITTER_S = 0.1 * HEARTBEAT_S  # the usual lateness of an answer, at most
# The intervals of a quiet member. Each is shortened at random by up to half, so that the tenants of
# a machine do not send in waves.
REFRESH_S = 80.0
CHECK_S = 10.0  # Its half exceeds RECENT_S, so the servers time the holder's silence anew.
MAX_RETRY_S = 5.0
QUIET_RECENT_S = 1.5 * CHECK_S  # in place of RECENT_S: by then the next check is answered
SPLIT_FIX = "let VRRP or whatever moves the address pass between the members; check its log"
NO_ADDRESS_FIX = "give a working member the address: run keepalived, tracking `wgmap-agent ready`"
NO_HOLDER_FIX = "see `wgmap group show`: the group may be suspended, or no member be ready"


class _Answer(NamedTuple):
    standing: HolderStatus
    received_at: float


class Holding:
    """Sends a group member's heartbeats, and claims the group's prefixes at a failover.

    It is the only writer of ``Saved.is_holder`` and ``Attachment.held``.
    """

    def __init__(
        self, context: Context, group: Group, saved: Saved, attachment: Attachment, servers: Servers
    ) -> None:
        self._context = context
        self._group = group
        self._saved = saved
        self._attachment = attachment
        self._servers = servers
        self._answers: dict[IPv6Address, _Answer] = {}  # the last one of each server
        self._address_since = NEVER
        self._is_address_new = False  # The servers have not yet given us the prefixes for it.
        self._claimed_at = -NEVER
        self._turn = 0  # selects the server of a claim
        self._can_serve = True
        self._is_displaced = False  # We have the address, but another member took the prefixes.
        self._is_quiet = context.settings.hosting.machine_decides_role
        self._beat_at = -NEVER
        self._retries = 0  # a quiet member's rounds of heartbeats that have settled nothing

    def start(self, now: float) -> None:
        """Restore the previous run's holder state, so that a restart is no failover."""
        if self._saved.is_holder:
            self._address_since = now
        if self._saved.is_holder or self._is_quiet:
            self._attachment.held = self._group.prefixes
        self._context.timers.call_at(now, self._beat)

    def on_address(self, now: float, *, has_address: bool) -> None:
        """Become the holder when the group's floating (VRRP) address arrives; stop when it goes."""
        if self._group.address is None or has_address == self._is_ready:
            return
        self._address_since = now if has_address else NEVER
        self._is_address_new = has_address
        self._is_displaced = False
        self._claimed_at = -NEVER
        self._retries = 0
        self._context.problems.remove(SPLIT_FIX)
        self._set_holder(is_holder=has_address)
        self._claim(now)
        last = self._last_answer()
        has_rival = last is not None and last.is_yours and last.other_ready
        if self._is_quiet and not (has_address or has_rival):
            # The successor's claim will settle this, and must not queue behind our resignation.
            self._back_off(now)
        else:
            self._beat(now)

    def check_soon(self, now: float) -> None:
        """Have a quiet member ask for the holder, because the servers' state may have changed."""
        if self._is_quiet:
            timers = self._context.timers
            latest = now + self._context.rng.uniform(0.0, HEARTBEAT_S)
            timers.call_at(min(latest, timers.when(self._beat)), self._beat)

    def set_readiness(self, *, can_serve: bool) -> None:
        """Record whether the host reaches its offered networks. The next heartbeat says so."""
        self._can_serve = can_serve

    def is_heard(self, now: float) -> bool:
        """Return whether a map server has answered this member's last heartbeats."""
        is_resting = self._is_quiet and not self._retries
        return bool(self._answers if is_resting else self._recent(now))

    def on_message(self, now: float, source: IPv6Address, data: bytes) -> None:
        """Process a map server's answer to a heartbeat or a claim (``holding.MESSAGE``)."""
        if source not in self._addresses():
            self._context.counters["datagram_unknown_source"] += 1
            return
        try:
            standing = holding.decode_holder_status(data)
        except ValueError:
            self._context.counters["datagram_malformed"] += 1
            return
        former = self._newest(now) or self._last_answer()
        self._answers[source] = _Answer(standing, now)
        newest = self._newest(now)
        assert newest is not None
        self._follow_holder(newest)
        # A quiet member repeats its first claim by the timer alone: a server that is busy with
        # thousands of claims answers late, and each answer would add one more.
        if not (self._is_quiet and self._is_address_new):
            self._claim(now)
        self._report_problems(now, newest)
        if self._is_quiet:
            self._plan_beat(now, newest)
            # A claim may succeed after its address has gone. The other member takes that for a
            # split brain, and would not ask again for CHECK_S.
            has_gained = newest.is_yours and former is not None and not former.is_yours
            if has_gained and not self._is_ready:
                self._beat(now)
            elif standing.wants_heartbeat:
                self._send(source, Heartbeat(self._is_ready))
        if len(self._recent(now, HEARTBEAT_S / 2)) == len(self._servers.all):
            self._servers.postpone_poll(now + HEARTBEAT_S + JITTER_S)

    def status(self, now: float) -> GroupStatus:
        """Describe the membership for ``wgmap-agent status``."""
        group = self._group
        newest = self._newest(now)
        if newest is None and self.is_heard(now):  # The servers would have told of a change.
            newest = self._last_answer()
        return GroupStatus(
            name=group.name,
            address=None if group.address is None else str(group.address),
            prefixes=tuple(map(str, group.prefixes)),
            holds=self._saved.is_holder,
            holder=(newest.holder or None) if newest else None,
            gateway_key=None if group.gateway_key is None else str(group.gateway_key),
        )

    @property
    def _is_ready(self) -> bool:
        # Traffic in both directions follows the address, so VRRP or the like must decide.
        if self._group.address:
            return self._address_since < NEVER
        return self._group.is_complete and self._can_serve

    def _addresses(self) -> list[IPv6Address]:
        return sorted(server.info.control_address for server in self._servers.all)

    def _recent(self, now: float, max_age_s: float = RECENT_S) -> dict[IPv6Address, HolderStatus]:
        return {
            address: answer.standing
            for address, answer in self._answers.items()
            if now - answer.received_at <= max_age_s
        }

    def _newest(self, now: float) -> HolderStatus | None:
        return max(self._recent(now).values(), key=attrgetter("index"), default=None)

    def _last_answer(self) -> HolderStatus | None:
        last = max(self._answers.values(), key=attrgetter("received_at"), default=None)
        return last.standing if last else None

    def _follow_holder(self, newest: HolderStatus) -> None:
        """Record whether the servers have given this member the prefixes, or have taken them."""
        if self._group.address is None:
            self._set_holder(is_holder=newest.is_yours)
        if newest.is_yours:
            self._attachment.regains += self._is_displaced
            self._is_displaced = False
            self._is_address_new = False
            self._claimed_at = -NEVER
        elif newest.holder and self._saved.is_holder and not self._is_address_new:
            self._is_displaced = True

    def _set_holder(self, *, is_holder: bool) -> None:
        has_changed = is_holder != self._saved.is_holder
        self._saved.is_holder = is_holder
        # A quiet standby has the holder's routes and rules, so the prefixes are always its own.
        if has_changed and not self._is_quiet:
            self._attachment.held = self._group.prefixes if is_holder else ()
            self._context.events.append(HoldingChanged())

    def _send(self, server: IPv6Address, heartbeat: Heartbeat) -> None:
        self._context.replies.datagrams.append((server, holding.encode(heartbeat)))

    def _beat(self, now: float) -> None:
        """Send a round of heartbeats, and set the timer for the next one."""
        self._beat_at = now
        if self._is_quiet:
            self._back_off(now)
        else:
            self._context.timers.call_at(now + HEARTBEAT_S, self._beat)
        if self._is_quiet and self._is_address_new:
            self._claim(now)
            # The servers announce the result. But a member that has just started may be the holder
            # already, which any server can tell it.
            if self._answers:
                return
        for server in self._addresses():
            self._send(server, Heartbeat(self._is_ready))

    def _back_off(self, now: float) -> None:
        """Set a quiet member's timer for a repetition, which an answer may cancel.

        No control tunnel is reset for an unanswered claim, because a machine's thousands of
        handshakes would take minutes. WireGuard replaces a session that is really lost after 15 s.
        """
        wait_s = CHECK_S
        if self._is_ready:
            wait_s = backoff(HEARTBEAT_S, MAX_RETRY_S, self._retries, self._context.rng)
        self._context.timers.call_at(now + max(HEARTBEAT_S, self._jittered(wait_s)), self._beat)
        self._retries += 1

    def _plan_beat(self, now: float, newest: HolderStatus) -> None:
        """Set a quiet member's timer after an answer, by the table in the module's docstring."""
        wait_s = self._rest_s(now, newest)
        if wait_s is not None:
            self._retries = 0
            self._context.timers.call_at(now + wait_s, self._beat)
        elif not self._retries:
            self._back_off(now)

    def _rest_s(self, now: float, newest: HolderStatus) -> float | None:
        """Return the seconds until a quiet member's next heartbeats, or None if it must retry."""
        if not self._is_ready:
            return None if newest.is_yours or self._is_unserved(now) else NEVER
        if newest.is_yours:
            # The other member may be about to take over, and the news of that may get lost.
            return QUIET_RECENT_S if newest.other_ready else self._jittered(REFRESH_S)
        if self._is_address_new or not newest.holder:
            return None
        if any(each.other_ready == newest.holder for each in self._recent(now, ALIVE_S).values()):
            return self._jittered(CHECK_S)
        return max(0.0, self._beat_at + HEARTBEAT_S - now)

    def _jittered(self, interval_s: float) -> float:
        return interval_s * self._context.rng.uniform(0.5, 1.0)

    def _claim(self, now: float) -> None:
        """Claim the group's prefixes if that is due. Attempts rotate among responsive servers."""
        if not self._is_ready or now - self._claimed_at < CLAIM_INTERVAL_S:
            return
        if self._is_address_new:
            claim = Claim.NEW_ADDRESS
            candidates = self._live_servers(now) or self._addresses()
        else:
            claim = Claim.IF_FREE
            candidates = self._witnesses(now)
        if not candidates:
            return
        if self._claimed_at > -NEVER:
            self._turn += 1
        else:  # All tenants of a shared gateway claim at once, and must not all ask one server.
            self._turn = self._context.rng.randrange(len(candidates))
        self._claimed_at = now
        server = candidates[self._turn % len(candidates)]
        self._send(server, Heartbeat(True, claim))

    def _live_servers(self, now: float) -> list[IPv6Address]:
        if self._is_quiet:
            return sorted(server.info.control_address for server in self._servers.responsive(now))
        return sorted(self._recent(now, ALIVE_S))

    def _witnesses(self, now: float) -> list[IPv6Address]:
        """Return the map servers that miss the holder's heartbeats, if enough do for a takeover."""
        newest = self._newest(now)
        if newest is None or newest.is_yours:
            return []
        answers = self._recent(now, ALIVE_S)
        silences = {
            address: standing.silence_s
            for address, standing in answers.items()
            if standing.holder == newest.holder and standing.silence_s >= SILENCE_S
        }
        is_majority = 2 * len(silences) > len(self._servers.all)
        is_long = all(silences.get(address, 0.0) >= MINORITY_SILENCE_S for address in answers)
        return sorted(silences) if is_majority or is_long else []

    def _is_unserved(self, now: float) -> bool:
        """Return whether all servers that have just answered have long missed a ready holder."""
        return all(standing.silence_s >= 2 * SILENCE_S for standing in self._recent(now).values())

    def _report_problems(self, now: float, newest: HolderStatus) -> None:
        """Report a split brain or a missing holder in status. The reports expire unless renewed."""
        group = self._group
        problems = self._context.problems
        lasts_s = QUIET_RECENT_S if self._is_quiet else RECENT_S
        # After a failover, the servers remember the former holder's last heartbeat for a while.
        if group.address and newest.other_ready and now - self._address_since > SILENCE_S:
            what = f"both this host and {newest.other_ready} have the address of group {group.name}"
            problems.add(now, SPLIT_FIX, what, SPLIT_FIX, lasts_s)
        if self._is_unserved(now):
            is_unused = group.address and not (self._is_ready or newest.other_ready)
            fix = NO_ADDRESS_FIX if is_unused else NO_HOLDER_FIX
            problems.add(now, NO_HOLDER_FIX, f"no member serves group {group.name}", fix, lasts_s)
        else:
            problems.remove(NO_HOLDER_FIX)

"""Decides on the leader which hosts and devices are online, from the servers' reports.

At every tick the leader collects a ``Hearing`` from each server. A peer is online as soon as any
server reports it, and offline after ``server.offline_after_s`` in which none has. So a peer that
flaps changes at most twice in that time. The changes are the difference of two bitmaps: the peers
that were reported lately, and those that the state has as online.

The servers are *deaf* while they receive packets from no host; the fault is then likely their own.
Meanwhile silence counts neither here nor in ``expiry``. The fraction of silent hosts would be a
worse test: a large tenant could stop the events and the expiry of all others. One host in the
servers' own LAN hides an outage of their uplink, so nothing irreversible may depend on this test
alone.

A server on which one of several responders is missing still receives keepalives, but some hosts
cannot renew their mappings there. So its report brings peers online, but does not end deafness.
The same holds after a reboot, until the server's control interface has all hosts again.
"""

from collections import deque
from collections.abc import Collection, Iterator
from itertools import islice
from math import ceil, inf

from wgmap.identifiers import PeerNumber, TenantId
from wgmap_cluster.replica.expiry import MAX_TICK_GAP_S
from wgmap_cluster.replica.hearing import Hearing
from wgmap_cluster.replica.recent_peers import RecentPeers
from wgmap_cluster.state.commands import SetPresence
from wgmap_cluster.state.peer_set import PeerSet
from wgmap_cluster.state.rows import Presence
from wgmap_cluster.state.state import State

PRESENCE_TICK_S = 1.0
MAX_CHANGES = 1500  # in one SetPresence, of up to 17 bytes each
FLEET_TICKS = 180  # A tick has enough commands for all peers to change within this many ticks.
MAX_QUEUE_STEPS = 20_000  # peers that a tick enqueues, or dequeues; this bounds its stall
# Fractions of ``offline_after_s``. By default each is longer than the 25 s between two keepalives,
# plus the 24 s between two readings of a large control interface.
DEAF_PART = 1 / 2  # Without any host for this long, the servers are deaf.
LISTENING_PART = 2 / 3  # A leader that is new, or was deaf, marks no peer offline for so long.


class PresenceJudge:
    """Decides on the leader which peers go online or offline.

    It must be replaced if ``tick`` was not called for a while, because peers went unheard then.
    """

    def __init__(self, now: float, offline_after_s: float) -> None:
        self._offline_after_s = offline_after_s
        self._last_tick = now
        # The former leader's last-seen times are lost. Online peers count as seen at this time.
        self._assumed_heard_at = now - (1 - LISTENING_PART) * offline_after_s
        self._heard = RecentPeers(offline_after_s)
        self._silent = PeerSet()  # online, but not in ``_heard``
        self._silent_since: dict[PeerNumber, float] = {}  # of those that this leader has heard
        self._host_heard_at = -inf
        self._listening_since = now
        self._queued = PeerSet()  # the peers in ``_queues``
        self._queues: dict[TenantId, deque[PeerNumber]] = {}  # of the peers that may change
        self._round_robin = deque[TenantId]()  # of the tenants in ``_queues``

    def is_current(self, now: float) -> bool:
        """Return whether ``tick`` ran recently, so that a peer's silence means it is offline."""
        return now - self._last_tick <= MAX_TICK_GAP_S

    def is_deaf(self, now: float) -> bool:
        """Return whether no server that serves all hosts has lately heard any host."""
        return now - self._host_heard_at >= DEAF_PART * self._offline_after_s

    def tick(
        self, now: float, unix_time: float, state: State, hearings: Collection[Hearing]
    ) -> list[SetPresence]:
        """Record which peers the servers have seen, and return the changes of online status.

        If one of these commands is lost, a later call repeats its changes.
        """
        self._last_tick = now
        if self.is_deaf(now):
            self._listening_since = now
        serving = (each for each in hearings if each.serves_all)
        if any(each.gaps or each.has_keepalives or not each.has_tunnels for each in serving):
            self._host_heard_at = now
        for hearing in hearings:
            self._heard.add(now, PeerSet.of_gaps(hearing.gaps))
        self._find_silent(now, state)
        due = self._heard.peers - state.online
        if now - self._listening_since >= LISTENING_PART * self._offline_after_s:
            due |= self._silent
        self._enqueue(state, due - self._queued)
        rows = (self._change(number, now, unix_time) for number in self._dequeue(due))
        max_commands = ceil(len(state.peers) / (FLEET_TICKS * MAX_CHANGES))
        batches = (tuple(islice(rows, MAX_CHANGES)) for _ in range(max_commands))
        return [SetPresence(batch) for batch in batches if batch]

    def _find_silent(self, now: float, state: State) -> None:
        """Update which of the online peers are silent, and since when."""
        for heard_at, expired in self._heard.expire(now):
            self._silent_since |= dict.fromkeys(expired & state.online, heard_at)
        silent = state.online - self._heard.peers
        for number in self._silent - silent:
            self._silent_since.pop(number, None)
        self._silent = silent

    def _change(self, number: PeerNumber, now: float, unix_time: float) -> Presence:
        if number not in self._silent:
            return Presence(number, online=True, seen_s=round(unix_time))
        silence_s = now - self._silent_since.get(number, self._assumed_heard_at)
        return Presence(number, online=False, seen_s=round(unix_time - silence_s))

    def _enqueue(self, state: State, due: PeerSet) -> None:
        """Append peers to their tenants' queues, and forget those that are revoked or deleted."""
        for number in islice(due, MAX_QUEUE_STEPS):
            peer = state.peers.get(number)
            if peer is None or peer.revoked:
                self._heard.peers.put(number, is_member=False)
                continue
            if peer.tenant not in self._queues:
                self._queues[peer.tenant] = deque()
                self._round_robin.append(peer.tenant)
            self._queues[peer.tenant].append(number)
            self._queued.put(number, is_member=True)

    def _dequeue(self, due: PeerSet) -> Iterator[PeerNumber]:
        """Dequeue peers round robin by tenant, and yield those that are still ``due``."""
        for _ in range(MAX_QUEUE_STEPS):
            if not self._round_robin:
                return
            tenant = self._round_robin.popleft()
            number = self._queues[tenant].popleft()
            self._queued.put(number, is_member=False)
            if self._queues[tenant]:
                self._round_robin.append(tenant)
            else:
                del self._queues[tenant]
            if number in due:
                yield number

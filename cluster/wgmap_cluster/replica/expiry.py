"""The replicated clock and the expiry of registrations. The leader decides, and all servers apply.

The state machine reads no clock, so the leader proposes the time: the last replicated value plus
the time that has passed on the leader since. This clock stops without a leader, so invitations also
have a deadline in wall time (``state.invitations``).

A new leader restarts every peer's grace period, because a server that died may have received
renewals that it never replicated. So does a leader that was suspended or stopped: it received no
renewals meanwhile, and perhaps no other server did. And so does every tick at which the servers are
deaf (``presence``), because then the fault is likely their own.

Silence causes only what a returning host undoes, such as an expiry. The one exception, the deletion
of an ephemeral peer, therefore waits a day, which no election restarts (``is_abandoned``).
"""

from collections.abc import Iterable, Iterator
from itertools import islice
from operator import attrgetter

from msgspec.structs import replace

from wgmap.identifiers import PeerNumber
from wgmap_cluster.runtime.rate_limit import round_robin
from wgmap_cluster.state.commands import Expire
from wgmap_cluster.state.life_cycle import is_abandoned
from wgmap_cluster.state.registration import expires_at
from wgmap_cluster.state.rows import Peer
from wgmap_cluster.state.state import State

TICK_S = 5.0
# A longer gap between ticks counts as a suspension. The shortest grace period is far longer: 180 s.
MAX_TICK_GAP_S = 3 * TICK_S
MAX_CHECKED = 10_000  # peers per tick, a few milliseconds; later ticks check the rest
MAX_EXPIRED = 100  # peers in one Expire command
MAX_EXPIRED_MAPPINGS = 512  # of those peers together


class PeerScan:
    """A cyclic scan of all peers, in steps of at most MAX_CHECKED peers."""

    def __init__(self) -> None:
        self._unchecked: Iterator[PeerNumber] = iter(())  # the remaining peers of the current pass

    def step(self, state: State) -> list[PeerNumber]:
        """Advance the cyclic scan of all peers, and return the next peer numbers to check."""
        numbers = list(islice(self._unchecked, MAX_CHECKED))
        if not numbers:
            self._unchecked = state.peer_numbers()
            numbers = list(islice(self._unchecked, MAX_CHECKED))
        return numbers


class LeaderClock:
    """Advances the replicated clock on the leader, and finds the registrations that have expired.

    The leader proposes the resulting ``Expire`` command every TICK_S.

    Attributes:
        abandoned: The ephemeral peers that the last ``tick`` found to be gone, to be deleted.
    """

    def __init__(self) -> None:
        self.abandoned = list[Peer]()
        self._term: int | None = None  # the term that this server leads
        self._last_tick = 0.0  # local time
        self._local_base = 0.0  # the local time at which this leader began or resumed
        self._replicated_base = 0.0  # the replicated clock at that moment
        self._grace_since = 0.0  # replicated clock; earlier silence does not count
        self._scan = PeerScan()

    def tick(
        self, now: float, term: int | None, state: State, *, is_deaf: bool = False
    ) -> Expire | None:
        """Return the command that advances the replicated clock and expires registrations.

        On a non-leader ``term`` is None, and so is the result. ``is_deaf`` says that no server
        receives packets from any host, which postpones all expiry.
        """
        self.abandoned = []
        if term is None or not state.cluster.id:
            self._term = None
            return None
        if term != self._term or now - self._last_tick > MAX_TICK_GAP_S:
            self._term = term
            self._local_base = now
            self._replicated_base = state.cluster.clock
            self._grace_since = state.cluster.clock
        self._last_tick = now
        clock = max(state.cluster.clock, self._replicated_base + now - self._local_base)
        if is_deaf:
            self._grace_since = clock
        numbers = self._scan.step(state)
        peers = filter(None, map(state.peers.get, numbers))
        since = self._grace_since
        gone = (peer for peer in peers if is_abandoned(state, peer, clock, since))
        self.abandoned = list(_next_batch(state, gone))
        expired = filter(None, map(state.peers.get, self._expired_peers(state, numbers, clock)))
        return Expire(clock, tuple(peer.number for peer in _next_batch(state, expired)))

    def _expired_peers(
        self, state: State, peers: list[PeerNumber], clock: float
    ) -> Iterator[PeerNumber]:
        """Yield the peers whose registration has expired, even allowing for a leader's outage."""
        for peer in peers:
            last = state.registrations.get(peer)
            if last is None or not last.ttl_minutes or expires_at(last) > clock:
                continue
            if expires_at(replace(last, seen=max(last.seen, self._grace_since))) <= clock:
                yield peer


def _next_batch(state: State, due: Iterable[Peer]) -> Iterator[Peer]:
    """Yield the next limited batch of peers to expire, fairly shared between their tenants."""
    mappings = 0
    for peer in round_robin(due, attrgetter("tenant"))[:MAX_EXPIRED]:
        mappings += len(state.peer_mappings.get(peer.number, ()))
        if mappings > MAX_EXPIRED_MAPPINGS:
            return
        yield peer

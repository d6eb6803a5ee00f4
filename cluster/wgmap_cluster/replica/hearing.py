"""A server's report to the leader of the peers that it has seen. ``presence`` judges the reports.

A peer is seen when a responder receives a message from it, or from a gateway about it, and when its
control tunnel delivers a packet.

WireGuard's keepalives outlive a host's agent, which alone would follow a revocation. So a server
reports them only for some time after a message of that agent. An idle agent sends every server a
message within five minutes, so each can tell alone, and a new leader needs no history.
"""

from math import inf

from msgspec import Struct

from wgmap_cluster.log.interface import MAX_ASK_BYTES
from wgmap_cluster.replica.recent_peers import RecentPeers
from wgmap_cluster.state.peer_set import PAGE_PEERS, PeerSet

HEARING_REQUEST = b"hearing"  # for ``ReplicatedLog.ask``
# A server does not report peers that it last saw before this fraction of ``offline_after_s``. By
# default that is longer than the 24 s between two readings of a large control interface, plus the
# 17 reports that a million peers take.
FRESH_PART = 1 / 2
AGENT_SILENCE_S = 600.0  # Without a message of its agent for this long, a host is offline.
# Keepalives count until an idle agent's next message, however long ``offline_after_s`` is.
MIN_KEEPALIVES_S = 360.0
_FRESH_SLOTS = 12  # Fewer slots are cheaper, and no decision depends on a few seconds here.
_MAX_GAPS_BYTES = MAX_ASK_BYTES - 64  # The rest is for the other fields of a Hearing.
_MAX_LONG_GAPS = PAGE_PEERS // 128  # in one page; msgpack has one byte for a number below 128


class Hearing(Struct, frozen=True, array_like=True):
    """A server's report of the peers from which it has received packets since its last report."""

    gaps: tuple[int, ...]  # their bitmap, as ``PeerSet.gaps`` encodes it; most take one byte
    has_tunnels: bool  # Without tunnels there are no keepalives to miss.
    serves_all: bool = True  # whether all its responders work, and its interface has all hosts
    has_keepalives: bool = False  # It has received some that do not count, so it is not deaf.


class Reporter:
    """Collects the peers that this server sees, and reports them to the leader."""

    def __init__(self, now: float, offline_after_s: float) -> None:
        self._listening_since = now
        # The leader waits ``offline_after_s`` after the last keepalive that counts.
        self._with_agent = RecentPeers(max(AGENT_SILENCE_S - offline_after_s, MIN_KEEPALIVES_S))
        self._fresh = RecentPeers(FRESH_PART * offline_after_s, _FRESH_SLOTS)
        self._unreported = PeerSet()
        self._next_page = 0  # of ``_unreported``; the next report starts there
        self._keepalives_after = -inf

    def on_messages(self, now: float, senders: PeerSet, after: float) -> None:
        """Record that a responder has received messages from these peers after a time."""
        self._with_agent.add(now, senders)
        self._with_agent.expire(now)
        self._add(now, senders, after)

    def on_outage(self, now: float) -> None:
        """Record that this server may have missed messages until now, as it has at its start."""
        self._listening_since = now

    def on_packets(self, now: float, senders: PeerSet, after: float, online: PeerSet) -> None:
        """Record the hosts whose control tunnels have delivered a packet after a time.

        Only those count whose agent runs. After an outage that is assumed of all hosts that are
        ``online``, but brings no other host online.
        """
        if senders:
            self._keepalives_after = after
        self._with_agent.expire(now)
        with_agent = self._with_agent.peers
        if self._listening_since > now - self._with_agent.window_s:
            with_agent |= online
        self._add(now, senders & with_agent, after)

    def report(self, now: float, *, has_tunnels: bool = True, serves_all: bool = True) -> Hearing:
        """Return the next report for the leader. If it is lost, its peers are soon seen again.

        Peers that are no longer fresh are dropped, so that a server that was partitioned marks no
        offline peer as online.
        """
        self._expire(now)
        reported = self._next_part()
        self._unreported -= reported
        has_keepalives = self._keepalives_after >= now - self._fresh.window_s
        self._keepalives_after = -inf
        return Hearing(tuple(reported.gaps()), has_tunnels, serves_all, has_keepalives)

    def _add(self, now: float, peers: PeerSet, after: float) -> None:
        if after > now - self._fresh.window_s:
            self._fresh.add(after, peers)
            self._unreported |= peers
        self._expire(now)

    def _expire(self, now: float) -> None:
        for _, stale in self._fresh.expire(now):
            self._unreported -= stale

    def _next_part(self) -> PeerSet:
        """Return as many pages of the unreported peers as fit into a report, round robin."""
        pages = self._unreported.pages
        part = {}
        size = 0
        for page in sorted(pages, key=lambda page: (page < self._next_page, page)):
            size += _max_gaps_bytes(pages[page].bit_count())
            if size > _MAX_GAPS_BYTES:
                self._next_page = page
                break
            part[page] = pages[page]
        return PeerSet.of_pages(part)


def _max_gaps_bytes(peers: int) -> int:
    """Return the most bytes that the gaps of some peers in one page can take.

    The first gap takes up to nine bytes, a long one three, and all others one.
    """
    return peers + 8 + 2 * min(peers - 1, _MAX_LONG_GAPS)

"""A server's reports of the peers that it has seen."""

from itertools import accumulate

import msgspec
import pytest

from wgmap_cluster.log.interface import MAX_ASK_BYTES
from wgmap_cluster.replica.hearing import AGENT_SILENCE_S, Reporter
from wgmap_cluster.state.peer_set import PAGE_PEERS, PeerSet

OFFLINE_AFTER_S = 120.0
KEEPALIVES_COUNT_S = AGENT_SILENCE_S - OFFLINE_AFTER_S


def reported(reporter: Reporter, now: float) -> list[int]:
    """Return the peers of the next report, which must fit into a reply."""
    hearing = reporter.report(now)
    assert len(msgspec.msgpack.encode(hearing)) <= MAX_ASK_BYTES
    return list(accumulate(hearing.gaps))


def test_a_server_reports_only_recently_seen_peers_and_each_only_once() -> None:
    reporter = Reporter(0.0, OFFLINE_AFTER_S)
    reporter.on_messages(10.0, PeerSet([7, 8]), 10.0)
    reporter.on_messages(60.0, PeerSet([8]), 60.0)
    reporter.on_messages(60.0, PeerSet([9]), float("-inf"))  # A responder's first note has no age.
    assert reported(reporter, 110.0) == [8]
    assert reported(reporter, 110.0) == []


def test_keepalives_count_for_eight_minutes_after_a_message_of_the_agent() -> None:
    reporter = Reporter(-AGENT_SILENCE_S, OFFLINE_AFTER_S)
    reporter.on_messages(0.0, PeerSet([1]), 0.0)
    assert reported(reporter, 0.0) == [1]
    both = PeerSet([1, 2])
    for now, expected in ((KEEPALIVES_COUNT_S - 1, [1]), (KEEPALIVES_COUNT_S, [])):
        reporter.on_packets(now, both, now - 1, online=both)
        assert reported(reporter, now) == expected
    reporter.on_packets(now, both, now - 1, online=both)
    assert reporter.report(now).has_keepalives, "the server is not deaf"


def test_after_an_outage_the_keepalives_of_online_hosts_count_without_a_message() -> None:
    reporter = Reporter(-AGENT_SILENCE_S, OFFLINE_AFTER_S)
    reporter.on_outage(0.0)
    for now, expected in ((KEEPALIVES_COUNT_S - 1, [2]), (KEEPALIVES_COUNT_S, [])):
        reporter.on_packets(now, PeerSet([1, 2]), now - 1, online=PeerSet([2, 3]))
        assert reported(reporter, now) == expected


@pytest.mark.parametrize(
    ("numbers", "reports"),
    [
        (range(1, 1_000_001), 17),
        (range(1 << 40, (1 << 40) + 30_000 * 257, 257), 2),  # three bytes a gap
        (range(1 << 33, 10_000 << 33, 1 << 33), 2),  # nine
    ],
)
def test_many_peers_take_few_reports_that_each_fit_a_reply(numbers: range, reports: int) -> None:
    reporter = Reporter(0.0, OFFLINE_AFTER_S)
    reporter.on_messages(0.0, PeerSet(numbers), 0.0)
    found = [number for now in range(reports) for number in reported(reporter, now)]
    assert found == list(numbers)


def test_peers_that_are_seen_again_and_again_do_not_displace_the_others() -> None:
    busy = PeerSet(range(1, 20 * PAGE_PEERS))
    last = 30 * PAGE_PEERS
    reporter = Reporter(0.0, OFFLINE_AFTER_S)
    reporter.on_messages(0.0, busy | PeerSet([last]), 0.0)
    assert last not in reported(reporter, 1.0)
    reporter.on_messages(1.0, busy, 1.0)
    assert last in reported(reporter, 2.0)

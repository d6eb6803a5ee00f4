"""Receipts of peer notifications: which ask for one, and from which moment they are timed."""

from dataclasses import replace

import pytest

from support.builders.tables import (
    NONCE,
    SETTINGS,
    Network,
    enrolled,
    mapped,
    notifies,
    revocation,
    sent,
    told,
)
from wgmap.daemon.metrics.histogram import total
from wgmap.limits.token_bucket import Rate
from wgmap.lisp.codec import acknowledgement, encode
from wgmap.lisp.messages import MapNotify, MapNotifyAck
from wgmap_cluster.responder import receipts
from wgmap_cluster.responder.receipts import REPEAT_S, SAMPLE_INTERVAL
from wgmap_cluster.stream.messages import ResponderNote

THREE = (
    enrolled("a1"),
    enrolled("a2"),
    enrolled("a3"),
    mapped("a1", "10.66.1.1/32"),
    mapped("a2", "10.66.2.1/32"),
    mapped("a3", "10.66.3.1/32"),
)
GIVEN_UP_S = 10.0  # all peer notifications have expired by then


def next_note(network: Network) -> ResponderNote:
    """Return the responder's next note to its replica."""
    notes = [
        notification
        for notification in told(network.tick(1.0))
        if isinstance(notification, ResponderNote)
    ]
    return notes[-1]


def noted(network: Network) -> dict[str, int]:
    return next_note(network).counters


def measured(network: Network) -> tuple[int, float]:
    """Return the number of timed peer notifications, and their total seconds."""
    buckets = next_note(network).histograms["peer_notification"]
    return total(buckets), round(buckets["sum_s"], 6)


def acknowledge(network: Network, push: MapNotify, name: str = "a2") -> None:
    network.send(name, encode(MapNotifyAck(push.nonce, push.records)))


def test_latency_is_measured_from_the_reply_to_the_destinations_acknowledgement() -> None:
    network = Network(*THREE)
    actions = network.ask("a1", "10.66.2.1/32")
    network.now += 0.042
    network.acknowledge(actions)
    assert measured(network) == (1, 0.042)


def test_an_acknowledgement_in_the_format_of_real_agents_is_timed_too() -> None:
    network = Network(*THREE)
    push, _ = sent(network.ask("a1", "10.66.2.1/32"))
    network.now += 0.021
    network.send("a2", acknowledgement(push.datagram))
    network.send("a2", acknowledgement(push.datagram))
    assert measured(network) == (1, 0.021)


def test_a_sample_of_the_notifications_asks_for_a_receipt_and_is_timed() -> None:
    network = Network(*THREE)
    asking = []
    for count in range(2 * SAMPLE_INTERVAL + 1):
        actions = network.ask("a1", "10.66.2.1/32")
        asking += [count for _, push in notifies(actions) if push.want_ack]
        network.now += 0.01
        network.acknowledge(actions)
        network.tick(REPEAT_S)
    assert asking == [0, SAMPLE_INTERVAL, 2 * SAMPLE_INTERVAL]
    assert measured(network) == (3, 0.03)
    assert "peer_notification.timed_out" not in noted(network)


def test_the_notification_of_a_repeated_lookup_asks_for_a_receipt() -> None:
    network = Network(*THREE)
    network.acknowledge(network.ask("a1", "10.66.3.1/32"))  # the sample
    ((_, first),) = notifies(network.ask("a1", "10.66.2.1/32"))
    network.now += 0.1
    ((_, second),) = notifies(network.ask("a1", "10.66.2.1/32"))
    assert (first.want_ack, second.want_ack) == (False, True)


def test_a_refresh_is_timed_from_its_answer() -> None:
    network = Network(*THREE)
    network.ask("a1", "10.66.2.1/32", refresh=True)
    actions = network.barrier(1, later=0.2)
    network.now += 0.01
    network.acknowledge(actions)
    assert measured(network) == (1, 0.01)


def test_a_repeated_lookup_is_timed_from_the_first_lookup() -> None:
    network = Network(*THREE)
    ((_, first),) = notifies(network.ask("a1", "10.66.2.1/32"))
    network.now += 0.3
    ((_, second),) = notifies(network.ask("a1", "10.66.2.1/32"))
    network.now += 0.1
    acknowledge(network, first)
    acknowledge(network, second)
    assert measured(network) == (1, 0.4)


def test_the_acknowledgement_of_a_change_is_not_timed() -> None:
    network = Network(*THREE)
    network.ask("a1", "10.66.2.1/32")
    network.acknowledge(network.change(mapped("a1", "10.66.1.1/32", version=2)))
    assert noted(network)["notification.acknowledged"] == 1
    assert measured(network) == (0, 0.0)


def test_an_unacknowledged_notification_counts_as_a_timeout_without_a_latency_sample() -> None:
    network = Network(*THREE)
    ((_, push),) = notifies(network.ask("a1", "10.66.2.1/32"))
    network.tick(GIVEN_UP_S)
    acknowledge(network, push)
    assert noted(network)["peer_notification.timed_out"] == 1
    assert measured(network) == (0, 0.0)
    network.now += 60.0
    network.acknowledge(network.change(mapped("a2", "10.66.2.1/32", rloc="192.0.2.99")))
    assert measured(network) == (0, 0.0), "nobody asked: it is a change"


def test_an_unacknowledged_change_is_not_counted_as_a_timed_out_peer_notification() -> None:
    network = Network(*THREE)
    network.acknowledge(network.ask("a1", "10.66.2.1/32"))
    network.change(mapped("a2", "10.66.2.1/32", version=2, rloc="192.0.2.99"))
    network.tick(60.0)
    values = noted(network)
    assert values["notification.timed_out"] == 1
    assert "peer_notification.timed_out" not in values


def test_another_agents_acknowledgement_does_not_end_the_measurement() -> None:
    network = Network(*THREE)
    ((_, push),) = notifies(network.ask("a1", "10.66.2.1/32"))
    acknowledge(network, push, "a3")
    assert measured(network) == (0, 0.0)
    acknowledge(network, push)
    assert measured(network)[0] == 1


def test_a_peer_revoked_meanwhile_gives_no_latency_sample_and_no_timeout() -> None:
    network = Network(*THREE)
    ((_, push),) = notifies(network.ask("a1", "10.66.2.1/32"))
    network.change(enrolled("a2", revoked=True), revocation(1, "a2", "10.66.2.1/32"))
    acknowledge(network, push)
    network.tick(GIVEN_UP_S)
    assert measured(network) == (0, 0.0)
    assert "peer_notification.timed_out" not in noted(network)


def test_a_rate_limited_notification_gives_no_latency_sample_and_no_timeout() -> None:
    limited = replace(SETTINGS, per_destination=Rate(per_s=1.0, burst=1))
    network = Network(*THREE, settings=limited)
    network.acknowledge(network.ask("a1", "10.66.2.1/32"))
    assert not notifies(network.ask("a3", "10.66.2.1/32"))
    values = noted(network)
    assert values["notification.rate_limited.destination"] == 1
    assert "peer_notification.timed_out" not in values
    assert measured(network)[0] == 1


def test_a_full_table_of_receipts_stops_no_notification_and_is_emptied_by_timeouts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(receipts, "MAX_AWAITED", 5)
    network = Network(*THREE)
    for _ in range(2):
        lookups = [network.ask("a1", "10.66.2.1/32", nonce=NONCE + count) for count in range(7)]
        wanted = [push.want_ack for actions in lookups for _, push in notifies(actions)]
        assert (len(wanted), sum(wanted)) == (7, 5)
        network.tick(GIVEN_UP_S)
    assert noted(network)["peer_notification.timed_out"] == 10

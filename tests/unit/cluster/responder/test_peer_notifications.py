"""The latency metric of peer notifications: which are timed, and from which moment."""

from dataclasses import replace

import pytest

from support.builders.tables import (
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
from wgmap_cluster.responder import outbox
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


def test_every_lookup_is_timed() -> None:
    network = Network(*THREE)
    for asking, asked in (("a1", "10.66.2.1/32"), ("a1", "10.66.2.1/32"), ("a2", "10.66.1.1/32")):
        actions = network.ask(asking, asked)
        network.now += 0.01
        network.acknowledge(actions)
    assert measured(network) == (3, 0.03)


def test_a_refresh_is_timed_from_its_answer() -> None:
    network = Network(*THREE)
    network.ask("a1", "10.66.2.1/32", refresh=True)
    actions = network.barrier(1, later=0.2)
    network.now += 0.01
    network.acknowledge(actions)
    assert measured(network) == (1, 0.01)


def test_a_retransmitted_notification_is_timed_from_the_lookup() -> None:
    network = Network(*THREE)
    ((_, push),) = notifies(network.ask("a1", "10.66.2.1/32"))
    start = network.now
    assert len(notifies(network.tick(1.0))) > 1
    acknowledge(network, push)
    assert measured(network) == (1, round(network.now - 1.0 - start, 6))


def test_a_repeated_lookup_is_timed_from_the_first_lookup() -> None:
    network = Network(*THREE)
    ((_, first),) = notifies(network.ask("a1", "10.66.2.1/32"))
    network.now += 0.3
    ((_, second),) = notifies(network.ask("a1", "10.66.2.1/32"))
    network.now += 0.1
    acknowledge(network, first)
    acknowledge(network, second)
    assert measured(network) == (1, 0.4)


def test_a_change_that_replaces_a_peer_notification_is_timed_in_its_place() -> None:
    network = Network(*THREE)
    network.ask("a1", "10.66.2.1/32")
    network.now += 0.3
    moved = network.change(mapped("a1", "10.66.1.1/32", version=2, rloc="192.0.2.99"))
    network.now += 0.1
    network.acknowledge(moved)
    assert measured(network) == (1, 0.4)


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


def test_the_outbox_of_the_longest_silent_agent_is_evicted_and_not_timed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(outbox, "MAX_PENDING", 5)
    names = [f"a{number}" for number in range(4, 10)]
    rows = [(enrolled(name), mapped(name, f"10.66.{name[1:]}.1/32")) for name in names]
    network = Network(*THREE, *(row for pair in rows for row in pair))
    pushed = {name: notifies(network.ask("a1", f"10.66.{name[1:]}.1/32")) for name in names}
    assert [len(each) for each in pushed.values()] == [1] * 6, "each is notified at once"
    network.now += 0.02
    for name, ((_, push),) in pushed.items():
        acknowledge(network, push, name)
    assert measured(network) == (5, 0.1)
    assert noted(network)["notification.queue_full"] == 1

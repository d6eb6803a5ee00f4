"""The counters, gauges and histograms of a server with several responders."""

from support.builders.tables import Network, enrolled, told
from wgmap.daemon.metrics.histogram import FINE_S, Histogram, total
from wgmap_cluster.admin import metrics
from wgmap_cluster.stream.counters import GAUGES, combine_counters
from wgmap_cluster.stream.messages import EarlierCounts, ResponderNote


def test_every_gauge_of_a_responder_has_a_rule_for_combining_it() -> None:
    assert GAUGES.keys() == {spec.key for spec in metrics.RESPONDER if spec.is_gauge}


def test_counters_add_up_but_the_common_tables_count_once() -> None:
    first = {"index": 9, "table.peers": 40, "subscriptions": 3, "lookup.received": 5}
    second = {"index": 8, "table.peers": 40, "subscriptions": 4, "shed.late": 1}
    expected = {"index": 8, "table.peers": 40, "subscriptions": 7}
    assert combine_counters([first, second]) == expected | {"lookup.received": 5, "shed.late": 1}


def test_a_responder_adds_its_predecessors_counts_but_not_its_own_after_a_reconnection() -> None:
    network = Network(enrolled("a1"))
    service = network.service
    latency = Histogram(FINE_S)
    latency.observe(0.001)
    service.consumer.has_tables = False  # as in a process that has just started
    earlier = EarlierCounts({"lookup.received": 5}, {"lookup": latency.snapshot()})
    service.on_replica_message(earlier, network.now)
    service.on_replica_message(EarlierCounts(), network.now)  # from a restarted replica
    service.consumer.has_tables = True
    network.ask("a1", "10.66.9.9/32")
    service.lookup_latency.observe(0.002)
    service.on_replica_message(EarlierCounts({"lookup.received": 6}), network.now)
    [note] = told(service.tick(network.now))
    assert isinstance(note, ResponderNote)
    assert (note.counters["lookup.received"], total(note.histograms["lookup"])) == (6, 2)

"""A server's metrics and health checks, while its processes are paused and killed."""

import socket
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest
from prometheus_client.samples import Sample

from support.builders.tables import request
from support.netns import paused
from support.processes.probe import Probe
from support.processes.supervisor import Server
from support.signals import kill
from support.waiting import TIMEOUT_S, wait_until
from wgmap_cluster.admin import metrics
from wgmap_cluster.admin.fleet import Fleet
from wgmap_cluster.admin.replica import ReplicaClient
from wgmap_cluster.cli.main import main as wgmap


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    running = Server(
        tmp_path,
        replica="wgmap_cluster.replica",
        sections=f'[metrics]\nlisten = "{tmp_path}/metrics.sock"\n',
    )
    try:
        running.ready()
        yield running
    finally:
        running.close()


@pytest.fixture
def probe(server: Server, tmp_path: Path) -> Probe:
    running = Probe(tmp_path / "metrics.sock")
    wait_until(running.well, "a server that is ready says so")
    return running


def test_a_server_with_a_paused_responder_is_live_but_not_ready(
    server: Server, probe: Probe
) -> None:
    with paused(server.pids()["responder"]):
        wait_until(lambda: probe.ready().get("responder") is False, "the responder is missed")
        assert probe.get("/health/live")[0] == 200
        assert probe.value("wgmap_server_ready") == 0
    wait_until(probe.well, "ready again")


@pytest.mark.slow
def test_a_killed_responder_or_replica_is_restarted_and_the_server_is_ready_again(
    server: Server, probe: Probe
) -> None:
    for name in ("responder", "replica"):
        old = server.pids()[name]
        kill(old)
        wait_until(lambda: server.pids()[name] != old, f"{name} runs again")  # noqa: B023
        wait_until(probe.well, "ready again")


@pytest.mark.slow
def test_metrics_count_the_lookups_received_and_the_peers_enrolled(
    server: Server, probe: Probe, tmp_path: Path
) -> None:
    admin = ["--socket", str(tmp_path / "admin.sock")]
    add = ["peer", "add", "a1", "--prefix", "10.66.1.0/24", "--control-address", "127.0.0.31"]
    assert wgmap([*admin, *add]) == 0
    peers = "wgmap_server_responder_table_peers"
    wait_until(lambda: probe.value(peers) == 1, "the responder knows the peer")
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as agent:
        agent.bind(("127.0.0.31", 0))
        agent.settimeout(TIMEOUT_S)
        for _ in range(5):
            agent.sendto(request("10.66.2.1/32"), server.address)
            assert agent.recv(4096)
    name = "wgmap_server_lookup_seconds_count"
    wait_until(lambda: probe.value(name) == 5, "lookups are timed")
    assert probe.value("wgmap_server_responder_lookup_received_total") == 5
    assert probe.value("wgmap_server_peers") == 1
    assert probe.value("wgmap_server_tenant_peers", tenant="default") == 1
    wait_until(lambda: probe.value("wgmap_server_authoritative") == 1)
    wait_until(lambda: 0 < probe.value("wgmap_server_lease_left_seconds") <= 1)
    assert probe.value("wgmap_server_raft_is_leader") == 1
    applied = probe.value("wgmap_server_raft_applied_index")  # Read it first: both only grow.
    assert probe.value("wgmap_server_raft_commit_index") >= applied > 0
    syncs = probe.value("wgmap_server_raft_fsync_seconds_count")
    assert syncs > 0
    assert probe.value("wgmap_server_raft_fsync_seconds_sum") < 10 * syncs


def test_histograms_have_the_same_buckets_before_and_after_their_processes_report(
    probe: Probe,
) -> None:
    def buckets(samples: Iterable[Sample]) -> set[tuple[str, str]]:
        return {(each.name, each.labels["le"]) for each in samples if "le" in each.labels}

    replica = ReplicaClient(Path())  # It has no connection, and so no report.
    families = metrics.families(replica, {}, None, Fleet(replica.machine), {})
    unreported = buckets(sample for family in families for sample in family.samples)
    # The responder's histograms come in the same message as its gauges.
    wait_until(lambda: probe.value("wgmap_server_responder_index"), "the responder has reported")
    wait_until(lambda: probe.value("wgmap_server_raft_fsync_seconds_count"), "the log has reported")
    assert ("wgmap_server_lookup_seconds_bucket", "0.1") in unreported
    assert buckets(probe.samples()) == unreported

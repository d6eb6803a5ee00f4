"""An agent's status, resolve and trace commands, exit codes and metrics, in a lab."""

import json
import os
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from support.lab import Lab, execute, program
from support.processes.probe import Probe
from support.processes.reconfigure import reconfigured
from support.waiting import wait_until
from wgmap_agent.cli.main import main
from wgmap_agent.host.metrics import COUNTERS, RESPONSE_S
from wgmap_chaos.faults.packet_loss import ALL_PACKETS, Loss, losing
from wgmap_chaos.lab.inventory import AgentEntry
from wgmap_chaos.workloads.nat_paths import tunnel

pytestmark = pytest.mark.netns

# The documented JSON keys and their types.
STATUS = {"version": str, "registered": bool, "servers": list, "peers": list, "counters": dict}
STATUS |= {"problems": list, "histograms": dict, "name": str, "eids": list, "settled": bool}
STATUS |= {"tenant": str, "notes": list, "signed": bool, "certificate": type(None)}
STATUS |= {"group": type(None), "gateway": type(None), "exit_node": type(None)}
SERVER: dict[str, Any] = {
    "name": str,
    "control": str,
    "rtt_ms": float | None,
    "last_response_s": float | None,
    "preferred": bool,
    "transport": str,
    "tls_error": str | None,
}
PEER: dict[str, Any] = {
    "key": str,
    "eids": list,
    "endpoint": str | None,
    "path": str,
    "last_handshake_s": float | None,
    "resets_alone": int,
    "kind": str | None,
    "rx": int | None,
    "tx": int | None,
    "state": str,
    "name": str | None,
    "signed": bool,
}
RESOLVE: dict[str, Any] = {
    "tenant": str,
    "eid": str,
    "found": bool,
    "authoritative": bool,
    "version": int | None,
    "ttl_s": int | None,
    "key": str | None,
    "endpoints": list,
}
ENDPOINT = {"address": str, "port": int, "priority": int, "weight": int}
DELAY_MS = 20.0


def is_of(document: dict[str, Any], wanted: dict[str, Any]) -> None:
    assert set(document) == set(wanted)
    for name, kind in wanted.items():
        assert isinstance(document[name], kind), (name, document[name])


def ask(agent: AgentEntry, *arguments: str) -> tuple[int, str, str]:
    """Run ``wgmap-agent`` against an agent; return its exit code, stdout and stderr."""
    done = execute(program("wgmap-agent"), "--socket", str(agent.socket), *arguments)
    return done.returncode, done.stdout, done.stderr


def contact(lab: Lab, source: AgentEntry, target: AgentEntry) -> None:
    """Make a first contact, until the tunnel is established."""
    lab.forget(source, target)
    assert lab.ping(source, target) is not None
    lab.settle()
    assert tunnel(source, target)


def peer_names(lab: Lab, agent: AgentEntry) -> set[str | None]:
    return {peer["name"] for peer in lab.agent_status(agent)["peers"]}


def test_status_and_resolve_print_the_documented_json(lab: Lab) -> None:
    source, target = lab.file.agents[:2]
    contact(lab, source, target)
    code, output, _ = ask(source, "status", "--json")
    status = json.loads(output)
    assert code == 0
    is_of(status, STATUS)
    assert status["name"] == source.name
    assert f"{source.eids[0]}/32" in status["eids"]
    assert target.name in peer_names(lab, source), "by the answer"
    assert source.name in peer_names(lab, target), "by the notification"
    for row in status["servers"]:
        is_of(row, SERVER)
    for row in status["peers"]:
        is_of(row, PEER)
        assert row["state"] in ("pending", "up", "silent", "idle")
    assert {server["name"] for server in status["servers"]} == {
        server.name for server in lab.file.servers
    }
    assert sum(server["preferred"] for server in status["servers"]) == 1
    assert all(isinstance(value, int) for value in status["counters"].values())
    for arguments in (("--json", "resolve", str(target.eids[0])),):
        code, output, _ = ask(source, *arguments)
        assert code == 0
        is_of(json.loads(output), RESOLVE)
        for row in json.loads(output)["endpoints"]:
            is_of(row, ENDPOINT)
    code, output, _ = ask(source, "resolve", "10.66.200.200", "--json")
    assert code == 1
    is_of(json.loads(output), RESOLVE)
    assert not json.loads(output)["found"]


def test_the_agents_commands_return_the_documented_exit_codes(
    lab: Lab, capsys: pytest.CaptureFixture[str]
) -> None:
    cases = [
        (("resolve", "10.66.200.200"), 1),
        (("resolve", "192.0.2.1"), 2),  # outside the overlay
        (("resolve", "nonsense"), 2),
        (("trace", "10.66.200.200"), 1),
        (("trace", "192.0.2.1"), 1),  # The trace shows where the packet stops.
        (("trace", "nonsense"), 2),
        (("forget", "10.66.200.200"), 1),
        (("forget", "nonsense"), 2),
        (("down",), 2),
        (("down", "--config", "/nonexistent/agent.toml"), 2),
        (("nonsense",), 2),
        (("--socket", "/nonexistent/agent.sock", "status"), 1),
        (("status", "--socket", "/nonexistent/agent.sock"), 1),
    ]
    for arguments, expected in cases:
        code = main(["--socket", str(lab.file.agents[0].socket), *arguments])
        complaints = capsys.readouterr().err
        assert code == expected, (arguments, complaints)
        assert "Traceback" not in complaints
    # The daemon gets a process of its own, because it takes over the signals.
    code, _, complaints = ask(lab.file.agents[0], "run", "--config", "/nonexistent/agent.toml")
    assert code == 2, complaints
    assert "Traceback" not in complaints


def applied(lab: Lab) -> int:
    """Return the last log index that any server has applied."""
    return max(server["applied_index"] or 0 for server in lab.status()["servers"])


@pytest.mark.slow
def test_a_trace_has_every_step_with_its_time(lab: Lab) -> None:
    source, target = lab.file.agents[:2]

    # A trace asks only once, and leaves out what a stalled process does not answer in time.
    def complete_trace() -> Any:
        code, output, _ = ask(source, "trace", str(target.eids[0]), "--json")
        trace = json.loads(output)
        rows = trace["servers"]
        is_complete = all(row["authoritative"] and row["acknowledged_s"] for row in rows)
        return trace if code == 0 and is_complete else None

    def is_text_complete() -> bool:
        text = ask(source, "trace", str(target.eids[0]))[1]
        return text.count("log index") == text.count("acknowledged after") == len(lab.file.servers)

    with lab.underlay(delay_ms=DELAY_MS):
        contact(lab, source, target)
        trace = wait_until(complete_trace, "every server confirms, and its push is acknowledged")
        wait_until(is_text_complete, "the text shows the same")
    # The lab's delay can be short by some tenths of a millisecond.
    round_trip = 0.95 * 2 * DELAY_MS / 1e3
    assert {server["name"] for server in trace["servers"]} == {
        server.name for server in lab.file.servers
    }
    for row in trace["servers"]:
        assert round_trip <= row["answered_s"]
        assert row["notified_s"] == 0
        assert round_trip <= row["acknowledged_s"]
        index = row["index"]
        assert index > 0
        wait_until(lambda index=index: applied(lab) >= index, "servers say that it is applied")
    assert [step["step"] for step in trace["steps"]] == ["overlay", "mapping", "peer", "tunnel"]
    assert all(step["ok"] for step in trace["steps"])


@pytest.mark.slow
def test_a_trace_reports_that_no_peer_owns_an_address(lab: Lab) -> None:
    code, output, _ = ask(lab.file.agents[0], "trace", "10.66.200.200", "--json")
    assert code == 1
    for row in json.loads(output)["servers"]:
        assert row["index"] > 0
        assert (row["notified_s"], row["acknowledged_s"]) == (None, None)


def scraped(path: Path) -> dict[str, dict[tuple[str, ...], float]]:
    """Return the metrics as {sample name: {label values: value}}."""
    samples: dict[str, dict[tuple[str, ...], float]] = {}
    for sample in Probe(path).samples():
        samples.setdefault(sample.name, {})[tuple(sample.labels.values())] = sample.value
    return samples


@pytest.fixture
def measured(lab: Lab, tmp_path: Path) -> Iterator[Path]:
    path = tmp_path / "metrics.sock"
    with reconfigured(lab, lab.file.agents[:1], metrics={"listen": str(path)}):
        yield path


def test_metrics_show_a_contact_and_what_status_counts(lab: Lab, measured: Path) -> None:
    source, target = lab.file.agents[:2]
    histogram = "wgmap_agent_tunnel_setup_seconds"
    # The restarted agent adopts the tunnel of an earlier test, and may set it up once more.
    lab.settle()
    lab.forget(source, target)
    lab.settle()
    before = scraped(measured)[f"{histogram}_count"][()]
    contact(lab, source, target)
    page = scraped(measured)
    assert page[f"{histogram}_count"][()] == before + 1
    assert page[f"{histogram}_sum"][()] > 0
    buckets = list(page[f"{histogram}_bucket"].values())
    assert buckets == sorted(buckets)
    assert buckets[-1] == before + 1
    names = {(server.name,) for server in lab.file.servers}
    assert page["wgmap_agent_registered"][()] == 1
    assert page["wgmap_agent_peers"]["up",] >= 1
    assert set(page["wgmap_agent_server_preferred"]) == names
    assert sum(page["wgmap_agent_server_preferred"].values()) == 1
    assert set(page["wgmap_agent_server_rtt_seconds"]) <= names
    known = {spec.key for spec in COUNTERS}
    for name in known.intersection(lab.agent_status(source)["counters"]):
        shown = "wgmap_agent_" + name.removeprefix("now.").replace(".", "_").lower()
        shown += "" if name.startswith("now.") else "_total"
        assert shown in page, name


# ------------------------------------------------------------------------------ health

WELL = {"registered": True, "map_server": True}


@contextmanager
def deaf(agent: AgentEntry) -> Iterator[None]:
    """Drop all packets from the map servers to an agent. Its data tunnels keep working."""
    nothing = Loss(agent.netns, agent.underlay_port, "udp sport 51822", ALL_PACKETS)
    with losing(nothing) as losses:
        yield
        wait_until(lambda: losses.lost() != [0], "an answer of a server was dropped")


def lives(lab: Lab, measured: Path, source: AgentEntry, target: AgentEntry) -> None:
    """Check that the process reports being live, and that an established tunnel carries packets."""
    assert Probe(measured).get("/health/live")[0] == 200
    assert lab.ping(source, target) is not None


@pytest.mark.slow
def test_health_is_ready_only_while_the_agent_is_registered_and_a_server_responds(
    lab: Lab, measured: Path
) -> None:
    source, target = lab.file.agents[:2]
    probe = Probe(measured)
    contact(lab, source, target)
    assert probe.ready() == WELL
    with deaf(source):
        pid = lab.file.agent(source.name).pids["agent"]  # it was restarted
        assert pid is not None
        os.kill(pid, signal.SIGHUP)
        bad = {"registered": False, "map_server": False}
        wait_until(lambda: probe.ready() == bad, "restarted, it has reached no server")
        assert probe.get("/health/ready")[0] == 503
        assert probe.value("wgmap_agent_registered") == 0
        wait_until(lambda: peer_names(lab, source), "the reload is over")
        assert target.name in peer_names(lab, source), "from the saved state"
        lives(lab, measured, source, target)
    wait_until(lambda: probe.ready() == WELL, "it is registered again")


@pytest.mark.skipif(not os.environ.get("WGMAP_LONG"), reason="WGMAP_LONG=1: waits for RESPONSE_S")
def test_health_is_not_ready_once_no_server_has_responded_for_long(
    lab: Lab, measured: Path
) -> None:
    source, target = lab.file.agents[:2]
    probe = Probe(measured)
    contact(lab, source, target)
    with deaf(source):
        wait_until(lambda: not probe.well(), "no server responds", RESPONSE_S + 60)
        assert not probe.ready()["map_server"]
        silences = [server["last_response_s"] for server in lab.agent_status(source)["servers"]]
        assert min(silences) >= RESPONSE_S
        shown = probe.metrics()["wgmap_agent_server_last_response_seconds"].samples
        assert min(sample.value for sample in shown) >= RESPONSE_S
        lives(lab, measured, source, target)
    wait_until(lambda: probe.ready() == WELL, "a server responds again")

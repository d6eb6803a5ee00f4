"""Renewing a registration costs no log entry. Registrations that are not renewed expire.

With ``WGMAP_LONG=1`` the tests wait for the real grace period: 180 s for a TTL of one minute.
"""

import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from formats.stored import entries_in
from support.fakes.loopback_agents import Sources, address, prefix, write_peers
from support.fakes.responder import map_register
from support.lab import execute, program
from support.netns import paused
from support.processes.supervisor import Server
from support.signals import kill_remaining
from support.waiting import wait_until
from wgmap.clock import now
from wgmap_chaos.lab.observation import admin_get
from wgmap_cluster.state import entries
from wgmap_cluster.state.rows import Registration

LONG = bool(os.environ.get("WGMAP_LONG"))
pytestmark = pytest.mark.slow
PEERS = 40
QUIET_S = 1.0
TICK_S = 5.0  # the interval of the replicated clock, and of the batches of renewals
GRACE_S = 180.0  # for the shortest TTL, one minute


def register(number: int, nonce: int = 1) -> bytes:
    return map_register(nonce, prefix(number), at=address(number), ttl=1, data=number + 1)


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    running = Server(tmp_path, replica="wgmap_cluster.replica")
    try:
        running.ready()
        file = write_peers(tmp_path / "peers", PEERS)
        socket = str(tmp_path / "admin.sock")
        done = execute(program("wgmap"), "--socket", socket, "peer", "import", str(file))
        assert done.returncode == 0, done.stderr
        repeat(running, range(PEERS))
        wait_until(lambda: len(present(running)) == PEERS)
        yield running
    finally:
        running.close()


def repeat(server: Server, numbers: range, nonce: int = 1) -> None:
    """Send the registrations of these peers until each is acknowledged, as agents do."""
    pending = {address(number): number for number in numbers}
    with Sources(server.address) as sources:

        def all_acknowledged() -> bool:
            for agent, number in pending.items():
                sources.send(agent, register(number, nonce))
            for agent, _ in sources.heard(QUIET_S):
                pending.pop(agent, None)
                if not pending:
                    break
            return not pending

        wait_until(all_acknowledged, lambda: f"acknowledgements for {sorted(pending)}")


def ask(server: Server, path: str, **query: str) -> Any:
    return admin_get(server.config.with_name("admin.sock"), f"/v1/{path}", **query)


def applied(server: Server) -> int:
    """Return the index of the last entry in the replicated log."""
    index: int = ask(server, "status")["servers"][0]["applied_index"]
    return index


def present(server: Server) -> list[int]:
    """Return the numbers of the test peers whose mapping is still registered."""
    eids = {number: prefix(number).partition("/")[0] for number in range(PEERS)}
    return [n for n, eid in eids.items() if ask(server, "resolve", eid=eid)["found"]]


def written_registrations(server: Server) -> int:
    """Count the registrations written to the log. Several may share one log entry."""
    stored = entries_in(server.state)
    rows = (row for _, entry in stored for row in entries.decode(entry).rows)
    return sum(isinstance(row, Registration) for row in rows)


def test_unchanged_registrations_cost_no_log_entries(server: Server) -> None:
    before = written_registrations(server)
    for _ in range(25):
        repeat(server, range(PEERS))
    assert written_registrations(server) - before < 5 * PEERS, "only a renewal in each half TTL"

    # In contrast, each new registration is written.
    before = written_registrations(server)
    repeat(server, range(PEERS), nonce=2)
    assert written_registrations(server) - before >= PEERS
    # Peers that were seen are recorded in the log, not only acknowledged.
    wait_until(
        lambda: all(peer["online"] for peer in ask(server, "peers")),
        "all were seen lately",
    )


def kill(server: Server) -> None:
    """Kill all processes of a server at once."""
    kill_remaining(server.pids().values())
    server.process.wait()


@pytest.mark.guarantee
def test_no_registration_expires_because_the_cluster_was_down_for_hours(server: Server) -> None:
    kill(server)
    # At the next start, the machine's uptime is two hours greater.
    server.prefix = ("unshare", "-T", "--boottime", "7200", "--fork", "--kill-child")
    if os.geteuid() != 0:
        pytest.skip("a time namespace needs root")
    server.process = server.start()
    server.ready()
    before = applied(server)
    wait_until(lambda: applied(server) > before + 2, "the leader has told the time twice")
    assert present(server) == list(range(PEERS))
    repeat(server, range(PEERS))


@pytest.mark.guarantee
@pytest.mark.skipif(not LONG, reason="waits for a real grace: make test-long SUITE=guarantees")
def test_only_a_peer_that_stops_renewing_expires_after_the_grace_period(
    server: Server,
) -> None:
    lives = range(PEERS // 2)
    end = now() + GRACE_S + 4 * TICK_S
    while now() < end:
        repeat(server, lives)
        time.sleep(20)  # Agents renew at intervals too.
    assert present(server) == list(lives)


@pytest.mark.skipif(not LONG, reason="waits for a real grace: make test-long SUITE=guarantees")
def test_no_registration_expires_because_the_leader_was_suspended(server: Server) -> None:
    """Pause and resume all server processes together, as when their machine is suspended."""
    pids = server.pids()
    with paused(*pids.values()):
        time.sleep(GRACE_S + 2 * TICK_S)  # The length of the pause is the fault.
    before = applied(server)
    wait_until(lambda: applied(server) > before + 2, "the leader has told the time twice")
    assert present(server) == list(range(PEERS))
    repeat(server, range(PEERS))
    assert server.pids() == pids, "a process that was paused with its supervisor does not hang"

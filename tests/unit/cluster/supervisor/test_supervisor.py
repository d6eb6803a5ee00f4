"""A real supervisor with real children: the responder itself, and a fake for the replica."""

import os
import signal
import socket
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from support.builders.tables import request
from support.netns import paused
from support.processes.supervisor import ROLES, Server
from support.signals import kill
from support.waiting import TIMEOUT_S, wait_until
from wgmap.lisp.codec import decode
from wgmap.lisp.messages import MapNotify, MapReply
from wgmap_chaos.lab.removal import alive


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    server = Server(tmp_path)
    yield server
    server.close()


@pytest.mark.slow
def test_the_server_reports_ready_once_it_answers_authoritatively(server: Server) -> None:
    server.ready()
    pids = server.pids()
    assert pids["supervisor"] == server.process.pid
    assert all(alive(pids[role]) for role in ROLES)
    assert server.answers()
    assert "UNPROTECTED" in server.output()
    commands = {role: Path(f"/proc/{pids[role]}/cmdline").read_bytes() for role in ROLES}
    assert b"wgmap_cluster.responder\0--config" in commands["responder"]


@pytest.mark.slow
def test_no_child_imports_from_the_current_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    public = tmp_path / "public"
    public.mkdir()
    (public / "asyncio.py").write_text("open('imported', 'w').close(); raise SystemExit(2)")
    monkeypatch.chdir(public)
    with closing(Server(tmp_path)) as server:
        wait_until(lambda: (public / "imported").exists() or (tmp_path / "admin.sock").exists())
        assert not (public / "imported").exists()
        server.ready()


@pytest.mark.slow
@pytest.mark.parametrize("role", ["replica", "responder"])
def test_a_child_that_is_killed_is_started_again_and_the_port_stays(
    server: Server, role: str
) -> None:
    server.ready()
    before = server.pids()
    kill(before[role])
    wait_until(lambda: server.pids()[role] not in (None, before[role]), f"a new {role}")
    with pytest.raises(OSError, match="in use"), socket.socket(type=socket.SOCK_DGRAM) as other:
        other.bind(server.address)
    wait_until(lambda: server.answers(timeout_s=0.2), "answers")
    after = server.pids()
    assert {r for r in ROLES if before[r] == after[r]} == set(ROLES) - {role}


@pytest.mark.slow
def test_requests_that_come_while_the_responder_restarts_are_answered(server: Server) -> None:
    server.ready()
    responder = server.pids()["responder"]
    with paused(responder), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as agent:
        agent.bind(("127.0.0.22", 4342))
        agent.connect(server.address)  # servers of other tests notify a peer at this address too
        agent.settimeout(TIMEOUT_S)
        agent.send(request("10.66.1.1/32", nonce=99))
        kill(responder)
        reply = decode(agent.recv(4096))
        while isinstance(reply, MapNotify):  # The new responder may announce itself first.
            reply = decode(agent.recv(4096))
        assert isinstance(reply, MapReply)
        assert reply.nonce == 99


@pytest.mark.slow
def test_no_child_outlives_a_supervisor_that_is_killed(server: Server) -> None:
    server.ready()
    pids = server.pids()
    server.process.kill()
    server.wait()
    for role in ROLES:
        wait_until(lambda role=role: not alive(pids[role]), f"the {role} ends")
    server.process = server.start()  # the port and the lock are free again
    server.ready()
    assert server.answers()


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_a_signal_stops_the_supervisor_and_all_children_cleanly(
    server: Server, number: signal.Signals
) -> None:
    server.ready()
    pids = server.pids()
    server.process.send_signal(number)
    assert server.wait() == 0
    assert not any(alive(pids[role]) for role in ROLES)
    assert not (server.state / "pids.json").exists()
    server.told(b"STOPPING=1")


@pytest.mark.slow
def test_a_child_that_ignores_sigterm_is_killed_after_a_timeout(server: Server) -> None:
    (server.state / "deaf").touch()
    server.ready()
    before = server.pids()
    kill(before["replica"])
    wait_until(lambda: server.pids()["replica"] not in (None, before["replica"]), "a deaf one")
    wait_until((server.state / "stream.sock").exists, "it runs")
    wait_until(lambda: server.answers(timeout_s=0.2), "answers")
    pids = server.pids()
    server.process.terminate()
    assert server.wait() == 0
    assert not any(alive(pids[role]) for role in ROLES)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "text", "ends"), [(74, "disk or Raft log", 74), (2, "refuses", 2)]
)
def test_a_child_failure_that_a_restart_cannot_fix_stops_the_server(
    server: Server, code: int, text: str, ends: int
) -> None:
    server.ready()
    pids = server.pids()
    (server.state / "fail").write_text(str(code))
    kill(pids["replica"])
    assert server.wait() == ends
    assert text in server.output()
    assert not any(alive(pids[role]) for role in ROLES)


@pytest.mark.slow
def test_a_child_that_another_program_stops_is_logged_as_an_error(server: Server) -> None:
    server.ready()
    os.kill(server.pids()["responder"], signal.SIGTERM)
    wait_until(lambda: "responder exited" in server.output(), "the responder's exit")
    assert "error supervisor: responder exited" in server.output()


@pytest.mark.drill
def test_a_child_that_keeps_exiting_is_restarted_with_backoff(server: Server) -> None:
    server.ready()
    (server.state / "fail").write_text("1")
    kill(server.pids()["replica"])
    wait_until(lambda: server.output().count("replica exited") >= 4, "several ends")
    assert server.answers()  # from the responder's own tables
    (server.state / "fail").unlink()
    wait_until(lambda: server.output().count("attached") >= 2, "the replica is back")


@pytest.mark.slow
def test_a_second_daemon_is_refused_and_the_first_continues(server: Server) -> None:
    server.ready()
    second = server.start()
    assert second.wait(TIMEOUT_S) == 1
    assert f"in use by process {server.process.pid}" in server.output()
    assert server.answers()

"""The watchdog for hung children, and configuration reloads on a running server."""

import asyncio
import contextlib
import errno
import logging
import os
import shutil
import signal
from asyncio.subprocess import Process
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from support.processes.supervisor import ROLES, Server
from support.waiting import eventually, wait_until
from wgmap.errors import ConfigError, WgmapError
from wgmap_chaos.lab.removal import alive
from wgmap_cluster.main import main
from wgmap_cluster.supervisor import children
from wgmap_cluster.supervisor.children import Child
from wgmap_cluster.supervisor.supervisor import reload

TESTS = str(Path(__file__).parents[3])


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    server = Server(tmp_path)
    yield server
    server.close()


@pytest.mark.slow
@pytest.mark.parametrize("beats_s", ["0", "1.5"])
async def test_a_process_that_hangs_is_killed_and_started_again(
    beats_s: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYTHONPATH", TESTS, prepend=os.pathsep)
    monkeypatch.setattr(children, "START_TIMEOUT_S", 3.0)
    monkeypatch.setattr(children, "HEARTBEAT_TIMEOUT_S", 2.0)
    pids: list[int] = []
    child = Child("it", "support.fakes.silent_child", beats_s)

    def started() -> None:
        assert child.process
        pids.append(child.process.pid)

    keeping = asyncio.create_task(child.supervise(started))
    await eventually(lambda: len(pids) == 2)
    keeping.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await keeping
    assert pids[0] != pids[1]
    assert not any(map(alive, pids))


@pytest.mark.parametrize("level", [logging.INFO, logging.DEBUG])
async def test_a_child_logs_debug_messages_only_if_the_supervisor_does(
    level: int,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    capfd: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setenv("PYTHONPATH", TESTS, prepend=os.pathsep)
    caplog.set_level(level, "wgmap")
    child = Child("it", "support.fakes.debugging_child")
    supervising = asyncio.create_task(child.supervise(lambda: None))
    await eventually(child.ready.is_set)
    supervising.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await supervising
    logged = capfd.readouterr().err
    assert "an event" in logged
    assert ("a detail" in logged) == (level == logging.DEBUG)


async def test_a_once_ready_child_is_restarted_even_if_it_refuses_its_configuration(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A missing certificate must not stop the processes that serve agents."""
    monkeypatch.setenv("PYTHONPATH", TESTS, prepend=os.pathsep)
    starts: list[int] = []
    child = Child("it", "support.fakes.refusing_child")
    keeping = asyncio.create_task(child.supervise(lambda: starts.append(1)))
    await eventually(lambda: len(starts) == 2 or keeping.done())
    assert not keeping.done()
    keeping.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await keeping


@pytest.mark.slow
async def test_a_once_ready_child_is_restarted_when_memory_is_available_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """If a child was killed for lack of memory, there may be none yet for its replacement."""
    start = asyncio.create_subprocess_exec
    failures = [errno.ENOMEM]

    async def start_if_resources_allow(*command: str, **options: Any) -> Process:
        if failures:
            raise OSError(failures.pop(), "no memory")
        return await start(*command, **options)

    monkeypatch.setattr(asyncio, "create_subprocess_exec", start_if_resources_allow)
    child = Child("it", "support.fakes.silent_child", "1")
    child._was_ever_ready = True
    keeping = asyncio.create_task(child.supervise(lambda: None))
    await eventually(lambda: child.process is not None or keeping.done())
    assert not keeping.done()
    keeping.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await keeping


@pytest.mark.slow
async def test_a_child_that_sends_heartbeats_is_not_killed(server: Server) -> None:
    """The real responder sends heartbeats, so it outlives the watchdog's timeout."""
    server.ready()
    responder = Path(f"/proc/{server.pids()['responder']}")
    environment = (responder / "environ").read_bytes().split(b"\0")
    [number] = [
        variable.split(b"=")[1]
        for variable in environment
        if variable.startswith(b"WGMAP_LIFE_FD=")
    ]
    written = responder / "fdinfo" / number.decode()
    assert written.exists()
    reads = _writes(responder)
    await asyncio.to_thread(wait_until, lambda: _writes(responder) > reads + 1, "signs of life")


def _writes(process: Path) -> int:
    lines = (process / "io").read_text().splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("syscw"))


@pytest.mark.slow
def test_a_reload_restarts_the_children_and_answers_meanwhile(
    server: Server, capsys: pytest.CaptureFixture[str]
) -> None:
    server.ready()
    before = server.pids()
    server.config.write_text(
        server.config.read_text().replace("[server]", "[server]\nstaleness_s = 2.0")
    )
    assert main(["reload", "--config", str(server.config)]) == 0
    after = server.pids()
    assert after["supervisor"] == before["supervisor"]
    assert all(after[role] != before[role] for role in ROLES if role != "supervisor")
    assert "wgmap-server: reloaded" in capsys.readouterr().err
    assert all(f"info supervisor: {role} exited" in server.output() for role in ROLES[1:])
    assert main(["reload", "--config", str(server.config)]) == 0
    assert "nothing has changed" in capsys.readouterr().err
    assert server.pids() == after
    assert server.answers()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "what"),
    [
        ("[server]", "[server]\nwrong = 1", "server.wrong"),
        ("insecure_listen", 'interface = "wgm-x"\ninsecure_listen', "control: changed"),
    ],
)
def test_a_reload_of_settings_that_cannot_be_applied_changes_nothing(
    server: Server, old: str, new: str, what: str
) -> None:
    server.ready()
    before = server.pids()
    server.config.write_text(server.config.read_text().replace(old, new))
    with pytest.raises(ConfigError, match=what):
        reload(server.config)
    assert server.pids() == before
    assert server.answers()


@pytest.mark.slow
def test_sighup_with_an_invalid_configuration_changes_nothing(server: Server) -> None:
    server.ready()
    before = server.pids()
    server.config.write_text("no TOML")
    os.kill(before["supervisor"], signal.SIGHUP)
    wait_until(lambda: "reload failed" in server.output(), "the refusal")
    assert server.pids() == before


@pytest.mark.slow
def test_a_reload_without_a_running_server_is_an_error(server: Server) -> None:
    server.ready()
    server.process.send_signal(signal.SIGTERM)
    server.wait()
    with pytest.raises(WgmapError, match="no server runs"):
        reload(server.config)


@pytest.mark.slow
@pytest.mark.skipif(shutil.which("strace") is None, reason="strace is not installed")
def test_a_server_starts_where_its_unit_forbids_privileged_calls(tmp_path: Path) -> None:
    """SystemCallFilter in wgmap-server.service causes this."""
    calls = "setpriority,setrlimit,sched_setscheduler,chown,setuid,mount"
    forbidden = (
        "strace",
        "-D",
        "-f",
        "-qq",
        "-o",
        "/dev/null",
        "-e",
        f"inject={calls}:error=EPERM",
    )
    server = Server(tmp_path, prefix=forbidden)
    try:
        server.ready()
        wait_until((tmp_path / "admin.sock").exists, "the admin process serves")
    finally:
        server.close()

"""A forked program behaves towards its caller like one that was really started."""

import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil
import pytest

from support.fork_server import PROGRAMS
from support.lab import Lab
from support.netns import paused
from support.waiting import wait_until

pytestmark = pytest.mark.one_server

WGMAP = str(PROGRAMS / "wgmap")
# It waits for its standard input.
WAITING = WGMAP, "policy", "check", "-"


@pytest.fixture(autouse=True)
def _needs_the_fork_server(pytestconfig: pytest.Config) -> None:
    if pytestconfig.getoption("real_starts"):
        pytest.skip("--real-starts turns the fork server off")


def is_forked(pid: int) -> bool:
    """Return whether a process has not called execve(2) since it was the fork server."""
    flags = int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[6])
    return bool(flags & 0x40)  # PF_FORKNOEXEC in linux/sched.h


@contextmanager
def waiting(*prefix: str) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen([*prefix, *WAITING], stdin=subprocess.PIPE) as process:
        try:
            yield process
        finally:
            process.kill()


def test_a_fork_is_the_callers_child_and_gets_its_signals() -> None:
    with waiting() as process:
        assert is_forked(process.pid)
        program = psutil.Process(process.pid)
        assert program.parent() == psutil.Process()
        assert program.cmdline()[: len(WAITING) + 1] == [sys.executable, *WAITING]
        with paused(process.pid):
            assert program.status() == psutil.STATUS_STOPPED
        process.kill()
        assert process.wait() == -signal.SIGKILL


@pytest.mark.parametrize("arguments", [["--version"], ["no-such-command"]])
def test_a_fork_has_the_output_and_exit_code_of_a_real_start(arguments: list[str]) -> None:
    forked, real = (
        subprocess.run([*prefix, WGMAP, *arguments], capture_output=True, check=False)
        for prefix in ([], ["nice"])
    )
    assert forked.stdout + forked.stderr
    assert vars(forked) | {"args": None} == vars(real) | {"args": None}


@pytest.mark.netns
def test_a_fork_enters_the_namespace_and_sees_its_interfaces_in_sysfs() -> None:
    subprocess.run(["ip", "netns", "add", "forked"], check=True)
    try:
        subprocess.run(["ip", "-n", "forked", "link", "add", "own", "type", "veth"], check=True)
        with waiting("ip", "netns", "exec", "forked") as process:
            assert is_forked(process.pid)
            assert Path(f"/proc/{process.pid}/ns/net").samefile("/run/netns/forked")
            assert Path(f"/proc/{process.pid}/root/sys/class/net/own").exists()
            assert not Path("/sys/class/net/own").exists()
    finally:
        subprocess.run(["ip", "netns", "delete", "forked"], check=True)


@pytest.mark.netns
def test_the_children_of_a_labs_server_are_forks_that_their_command_lines_name(lab: Lab) -> None:
    name = lab.file.servers[0].name
    for role in ("replica", "responder", "admin"):
        [pid] = lab.pids(name, [role])
        assert is_forked(pid), role
        assert f"wgmap_cluster.{role}" in psutil.Process(pid).cmdline()


def test_a_program_with_another_python_path_is_really_started(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w').close()")
    with waiting("env", f"PYTHONPATH={tmp_path}") as process:
        wait_until((tmp_path / "ran").exists)
        assert not is_forked(process.pid)


@pytest.mark.real_starts
def test_a_test_with_the_marker_has_real_starts() -> None:
    with waiting() as process:
        assert not is_forked(process.pid)

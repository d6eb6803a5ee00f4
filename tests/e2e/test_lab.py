"""``wgmap-chaos lab`` as operators and tools use it."""

import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.lab import chaos, leftovers, program
from support.lanes import drill
from support.waiting import wait_until
from wgmap_chaos.lab import removal, topology

pytestmark = [pytest.mark.netns, pytest.mark.slow]


@pytest.fixture
def directory(tmp_path: Path) -> Iterator[Path]:
    """A directory for a lab, of which nothing is left in any case."""
    yield tmp_path / "lab"
    chaos(tmp_path / "lab", "down")
    assert leftovers(tmp_path / "lab") == []


def test_down_may_be_repeated_and_needs_no_lab(directory: Path) -> None:
    for _ in range(2):
        done = chaos(directory, "down")
        assert (done.returncode, done.stderr) == (0, "")
    assert not directory.exists()


@pytest.mark.parametrize("command", [["set", "--delay", "1"], ["start-servers"], ["start-agents"]])
def test_lab_commands_report_that_there_is_no_lab(directory: Path, command: list[str]) -> None:
    done = chaos(directory, *command)
    assert done.returncode == 1
    assert f"no lab in {directory}" in done.stderr


def begun(directory: Path, depth: int) -> subprocess.Popen[bytes]:
    """Start ``lab up`` and return once it has made ``depth`` namespaces and started programs."""
    up = subprocess.Popen(
        [program("wgmap-chaos"), "lab", "up", "--dir", str(directory)],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    lab = topology.lab_id(directory)
    wait_until(lambda: len(removal.namespaces(lab)) >= depth or up.poll() is not None, "begins")
    return up


@pytest.mark.parametrize("depth", [8, *drill(1, 5)])
def test_lab_down_removes_the_leftovers_of_a_killed_lab_up(directory: Path, depth: int) -> None:
    with begun(directory, depth) as up:
        up.kill()
    assert chaos(directory, "down").returncode == 0
    assert leftovers(directory) == []


def test_a_terminated_lab_up_cleans_up(directory: Path) -> None:
    with begun(directory, 8) as up:
        up.send_signal(signal.SIGTERM)
        assert up.wait(60) == 1
    assert leftovers(directory) == []


def test_a_failed_lab_up_cleans_up(directory: Path) -> None:
    done = chaos(directory, "up", env={"WGMAP_TIME_SCALE": "0.001"})
    assert done.returncode == 1
    assert "not within 0 s" in done.stderr or "no end after 0 s" in done.stderr
    assert leftovers(directory) == []

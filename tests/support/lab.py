"""A lab for tests: three map servers and four agents over real WireGuard.

    def test_something(lab: Lab) -> None:
        source, target = lab.file.agents[:2]
        assert lab.ping(source, target) is not None

The fixture ``lab`` is in ``support.shared_lab``. A test that needs a lab of its own uses
``running_lab``.
"""

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

import psutil

from support.diagnostics import agent_state, observed
from wgmap_chaos.lab import observation, removal, topology
from wgmap_chaos.lab.inventory import AgentEntry, HostEntry, ServerEntry
from wgmap_chaos.lab.lab import Lab as Lab  # noqa: PLC0414  # re-exported with its fixture
from wgmap_chaos.lab.locking import locked
from wgmap_chaos.lab.shell import program as program  # noqa: PLC0414  # re-exported
from wgmap_chaos.lab.topology import Topology
from wgmap_chaos.lab.underlay import Underlay

T = TypeVar("T")
COMMAND_S = 120.0


def execute(
    *argv: str, timeout_s: float = COMMAND_S, env: dict[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    """Run a program to its end, whatever its exit code."""
    return subprocess.run(
        argv,
        capture_output=True,
        text=True,
        timeout=timeout_s,
        check=False,
        env={**os.environ, **(env or {})},
    )


def chaos(
    directory: Path, *arguments: str, env: dict[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    """Run ``wgmap-chaos lab`` on a directory."""
    argv = [program("wgmap-chaos"), "lab", *arguments, "--dir", str(directory)]
    return execute(*argv, env=env)


def leftovers(directory: Path) -> list[str]:
    """Whatever of a lab exists: namespaces, interfaces, sockets, processes, files."""
    lab = topology.lab_id(directory)
    paths = topology.paths(directory)
    found = [f"namespace {name}" for name in removal.namespaces(lab)]
    found += [f"interface {name}" for name in removal.links(lab)]
    found += [f"socket {path}" for path in removal.sockets(lab)]
    found += [f"file {path}" for path in (paths.inventory, *paths.perishable) if path.exists()]
    return found + [f"process {line}" for line in _processes_of(lab, paths.directory)]


def _processes_of(lab: str, directory: Path) -> list[str]:
    """Living processes whose command line names the lab: its interfaces or its files."""
    marks = (topology.interface_prefix(lab), topology.netns_prefix(lab), f"{directory}/")
    lines = []
    for process in psutil.process_iter(["cmdline"]):
        line = " ".join(process.info["cmdline"] or ())
        if any(mark in line for mark in marks) and removal.alive(process.pid):
            lines.append(f"{process.pid}: {line}")
    return lines


@dataclass(frozen=True)
class LabHost:
    """A host of a lab as the report of a failed test shows it."""

    entry: HostEntry
    logs: tuple[Path, ...]

    @property
    def name(self) -> str:
        """As in ``lab.json``."""
        return self.entry.name

    def state(self) -> str:
        """Return its status in a line; raises WgmapError."""
        if isinstance(self.entry, AgentEntry):
            return agent_state(self.entry.socket)
        assert isinstance(self.entry, ServerEntry)
        status = observation.admin_get(self.entry.admin_socket, "/v1/status") or {}
        states = [f"{one['name']} {one['state']}" for one in status["servers"]]
        return f"leader {status['leader']}, term {status['term']}; {', '.join(states)}"


@contextmanager
def running_lab(directory: Path, *options: str) -> Iterator[Lab]:
    """Bring a lab up, and down again in any case; nothing may be left."""
    lab, paths = Lab(directory), topology.paths(directory)
    try:
        done = chaos(directory, "up", *options)
        assert done.returncode == 0, done.stderr
        with observed([LabHost(one, (paths.log(one.name),)) for one in lab.file.members]):
            yield lab
    finally:
        ended = chaos(directory, "down")
    assert ended.returncode == 0, ended.stderr
    assert leftovers(directory) == []


@contextmanager
def bare_underlay(plan: Topology) -> Iterator[Underlay]:
    """Make the underlay of a lab without daemons; nothing may be left."""
    with locked(plan.paths.directory) as lock:
        try:
            plan.paths.run.mkdir()
            plan.paths.logs.mkdir()
            underlay = Underlay(plan, lock)
            underlay.make()
            yield underlay
        finally:
            removal.remove(plan.id, plan.paths)
        assert leftovers(plan.paths.directory) == []

"""A lab for tests: three map servers and four agents over real WireGuard.

    def test_something(lab: Lab) -> None:
        source, target = lab.file.agents[:2]
        assert lab.ping(source, target) is not None

The fixture ``lab`` is in ``support.shared_lab``. A test that needs a lab of its own uses
``settling_lab``, or ``running_lab`` if it is about failover or time.
"""

import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

import psutil

from support import stalls
from support.diagnostics import agent_state, observed
from support.waiting import TIME_SCALE
from wgmap.cli.api_client import Client
from wgmap_chaos.lab import founding, observation, removal, topology
from wgmap_chaos.lab.inventory import AgentEntry, HostEntry, ServerEntry
from wgmap_chaos.lab.lab import Lab as Lab  # noqa: PLC0414  # re-exported with its fixture
from wgmap_chaos.lab.locking import locked
from wgmap_chaos.lab.shell import program as program  # noqa: PLC0414  # re-exported
from wgmap_chaos.lab.topology import Topology
from wgmap_chaos.lab.underlay import Underlay
from wgmap_cluster.state.state import SMALL_CLUSTER_TENANTS

T = TypeVar("T")
COMMAND_S = 300.0 * TIME_SCALE  # On slow, busy cores a lab takes over two minutes to start.


def execute(
    *argv: str, timeout_s: float = COMMAND_S, env: dict[str, str] | None = None
) -> subprocess.CompletedProcess[str]:
    """Run a program and capture its output, without checking its exit code."""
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
    """List the namespaces, interfaces, sockets, processes and files of a lab that still exist."""
    lab = topology.lab_id(directory)
    paths = topology.paths(directory)
    lines = [f"namespace {name}" for name in removal.namespaces(lab)]
    lines += [f"interface {name}" for name in removal.links(lab)]
    lines += [f"socket {path}" for path in removal.sockets(lab)]
    lines += [f"file {path}" for path in (paths.inventory, *paths.perishable) if path.exists()]
    return lines + [f"process {line}" for line in _processes_of(lab, paths.directory)]


def _processes_of(lab: str, directory: Path) -> list[str]:
    """List the live processes whose command line names the lab's interfaces or files."""
    directories = f"{directory}/", f"{topology.paths(directory).run}/"
    marks = (topology.interface_prefix(lab), topology.netns_prefix(lab), *directories)
    lines = []
    for process in psutil.process_iter(["cmdline"]):
        line = " ".join(process.info["cmdline"] or ())
        if any(mark in line for mark in marks) and removal.alive(process.pid):
            lines.append(f"{process.pid}: {line}")
    return lines


@dataclass(frozen=True)
class LabHost:
    """A lab's host in the report of a failed test."""

    entry: HostEntry
    logs: tuple[Path, ...]

    @property
    def name(self) -> str:
        """The name in ``lab.json``."""
        return self.entry.name

    def state(self) -> str:
        """Return the host's status in one line; raises WgmapError."""
        if isinstance(self.entry, AgentEntry):
            return agent_state(self.entry.socket)
        assert isinstance(self.entry, ServerEntry)
        status = observation.admin_get(self.entry.admin_socket, "/v1/status") or {}
        states = [f"{server['name']} {server['state']}" for server in status["servers"]]
        return f"leader {status['leader']}, term {status['term']}; {', '.join(states)}"


@contextmanager
def running_lab(directory: Path, *options: str) -> Iterator[Lab]:
    """Start a lab with these ``wgmap-chaos lab up`` options; assert that it ends completely."""
    lab = Lab(directory)
    paths = topology.paths(directory)
    try:
        done = chaos(directory, "up", *options)
        assert done.returncode == 0, done.stderr
        hosts = [LabHost(member, (paths.log(member.name),)) for member in lab.file.members]
        with observed(hosts), _provoked_stalls(lab) if "--patient" in options else nullcontext():
            yield lab
    finally:
        ended = chaos(directory, "down")
    assert ended.returncode == 0, ended.stderr
    assert leftovers(directory) == []


class SettlingLab(Lab):
    """A lab in which an operator's command returns only once it has taken effect everywhere."""

    def wgmap(
        self,
        *arguments: str,
        server: ServerEntry | None = None,
        check: bool = True,
        settle: bool = True,
    ) -> str:
        """Run ``wgmap``, and then ``Lab.settle`` unless one of the lab's daemons is dead.

        During any other fault that holds the effect up, the caller declines with ``settle``.
        """
        output = super().wgmap(*arguments, server=server, check=check)
        if settle and self._do_all_daemons_run():
            self.settle()
        return output

    def _do_all_daemons_run(self) -> bool:
        agents = (observation.agent_pid(agent.netns, agent.config) for agent in self.file.agents)
        return all(agents) and all(map(self.pids, self.server_names))


@contextmanager
def settling_lab(directory: Path, *options: str) -> Iterator[SettlingLab]:
    """Like ``running_lab``, but with long timeouts, and each command waits for its effect."""
    with running_lab(directory, "--patient", *options):
        yield SettlingLab(directory)


def _provoked_stalls(lab: Lab) -> AbstractContextManager[None]:
    """Stall the lab's daemons during the block, if WGMAP_STALLS has a seed."""

    def daemons() -> list[int]:
        servers = [pid for name in lab.server_names for pid in lab.pids(name)]
        hosts = (observation.agent_pid(agent.netns, agent.config) for agent in lab.file.agents)
        return [*servers, *filter(None, hosts)]

    return stalls.on_request(daemons)


@contextmanager
def bare_underlay(plan: Topology) -> Iterator[Underlay]:
    """Create a lab's underlay without daemons; assert that it is removed completely."""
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


def add_anew(lab: Lab, server: ServerEntry, *options: str, inviter: ServerEntry) -> None:
    """Wipe a stopped server, let it join as docs/operate/servers.md says, and start it."""
    shutil.rmtree(server.state_dir)
    invitation = lab.wgmap("server", "invite", server.name, *options, server=inviter)
    founding.join(server.netns, server.config, invitation)
    lab.start_servers(server.name)


def enlarge_cluster(lab: Lab) -> None:
    """Add so many empty tenants that the lab's cluster is large (``State.is_large``)."""
    client = Client(lab.file.servers[0].admin_socket)
    for number in range(SMALL_CLUSTER_TENANTS + 1):
        client.change("POST", "/v1/tenants", {"name": f"empty{number}"})

"""A lab for tests: three map servers and four agents over real WireGuard.

    def test_something(lab: Lab) -> None:
        source, target = lab.file.agents[:2]
        assert lab.ping(source, target) is not None

The fixture ``lab`` lasts for the whole session, so leave it as you found it: set delay and loss
back to 0, start what you ended. A test that needs a lab of its own takes ``running_lab``.
"""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

import pytest

from support.diagnostics import agent_state, observed
from wgmap.addresses import IPAddress
from wgmap_chaos.contacts.contact import forget
from wgmap_chaos.demo.ping import first_reply_ms
from wgmap_chaos.lab import commands, inventory, observation, removal, topology
from wgmap_chaos.lab.inventory import AgentEntry, HostEntry, Inventory, ServerEntry
from wgmap_chaos.lab.locking import locked
from wgmap_chaos.lab.topology import Topology
from wgmap_chaos.lab.underlay import Underlay
from wgmap_cluster.cli.client import Client

T = TypeVar("T")
COMMAND_S = 120.0


def program(name: str) -> str:
    """Path of one of wgmap's programs."""
    return str(Path(sys.executable).parent / name)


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
    found = []
    for entry in Path("/proc").glob("[0-9]*"):
        try:
            line = (entry / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
        except OSError:
            continue
        if any(mark in line for mark in marks) and removal.alive(int(entry.name)):
            found.append(f"{entry.name}: {line}")
    return found


@dataclass(frozen=True)
class Lab:
    """A lab that runs."""

    directory: Path

    @property
    def file(self) -> Inventory:
        """``lab.json`` as it is now."""
        return inventory.read(topology.paths(self.directory).inventory)

    def chaos(self, *arguments: str) -> str:
        """Run ``wgmap-chaos lab`` on this lab; it must succeed."""
        done = chaos(self.directory, *arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    @contextmanager
    def underlay(self, *, delay_ms: float = 0.0, loss_percent: float = 0.0) -> Iterator[None]:
        """Give the underlay one-way delay and loss for a while."""
        try:
            commands.set_quality(self.directory, delay_ms, loss_percent)
            yield
        finally:
            commands.set_quality(self.directory, 0, 0)

    @contextmanager
    def only_port(self, netns: str, port: int) -> Iterator[None]:
        """Have a host allow outgoing UDP on the underlay to one port only."""
        rule = f"meta oiftype ether udp dport != {port} drop"
        chain = f"chain out {{ type filter hook postrouting priority 0; {rule}; }}"
        self.run(netns, "nft", f"table inet only {{ {chain}; }}")
        try:
            yield
        finally:
            self.run(netns, "nft", "delete table inet only")

    def divert(self, source: str, target: str, extra_ms: float) -> None:
        """Let what one host sends to another take longer; 0: not any more."""
        commands.divert(self.directory, source, target, extra_ms)

    def start_servers(self, *names: str) -> None:
        """Start servers again that have died (all, or those named)."""
        commands.start_servers(self.directory, names)

    def start_agents(self, *names: str) -> None:
        """Start agents again that have died (all, or those named)."""
        commands.start_agents(self.directory, names)

    def run(self, netns: str, *argv: str, timeout_s: float = 30.0, check: bool = True) -> str:
        """Run a program in a namespace and return its output."""
        done = execute("ip", "netns", "exec", netns, *argv, timeout_s=timeout_s)
        if check:
            assert done.returncode == 0, f"{argv}: {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout

    def ping(
        self,
        source: AgentEntry,
        target: AgentEntry,
        eid: IPAddress | None = None,
        wait_s: float = 5.0,
    ) -> float | None:
        """Send one packet to an EID of the target; return its round trip in ms, None if lost."""
        return first_reply_ms(source.netns, str(eid or target.eids[0]), wait_s)

    def forget(self, one: AgentEntry, other: AgentEntry) -> None:
        """Make two agents forget each other: neither has a tunnel to the other then."""
        forget(one, other)

    def wgmap(self, *arguments: str, server: ServerEntry | None = None, check: bool = True) -> str:
        """Run the operator's program on one server (the first) and return its output."""
        socket = (server or self.file.servers[0]).admin_socket
        done = execute(program("wgmap"), "--socket", str(socket), *arguments)
        if check:
            assert done.returncode == 0, f"{arguments}: {done.returncode}\n{done.stderr}"
        return done.stdout

    def status(self, server: ServerEntry | None = None) -> Any:
        """Return what ``wgmap status --json`` says of one server (the first); raises WgmapError."""
        return self._client(server).get("/v1/status")

    def resolve(self, eid: IPAddress, server: ServerEntry | None = None) -> Any:
        """Return what ``wgmap resolve --json`` says of one server (the first), found or not."""
        return self._client(server).get(f"/v1/resolve?eid={eid}")

    def _client(self, server: ServerEntry | None) -> Client:
        # Asked on the socket: starting the program takes longer than what is measured.
        return Client((server or self.file.servers[0]).admin_socket)

    def agent_status(self, agent: AgentEntry) -> Any:
        """Return ``wgmap-agent status --json``; None when the agent does not answer."""
        return observation.agent_status(agent.socket)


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


@pytest.fixture(scope="session")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """One lab for the session: servers ms1 to ms3, agents a1 to a4.

    ``WGMAP_LAB=DIR`` takes one that runs already, and leaves it running.
    """
    if "WGMAP_LAB" in os.environ:
        yield Lab(Path(os.environ["WGMAP_LAB"]))
        return
    with running_lab(tmp_path_factory.mktemp("lab")) as running:
        yield running

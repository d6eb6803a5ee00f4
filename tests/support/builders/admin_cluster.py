"""An in-memory cluster behind a real admin socket: ms1 is real, the other servers are fakes."""

import asyncio
import io
import json
import os
import sys
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, redirect_stderr, redirect_stdout
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest import mock

from support.builders import state_machine
from support.fakes.cluster_log import ClusterLog
from support.fakes.contacts import Responders, knows_no_unconfirmed_host
from wgmap.identifiers import TenantId
from wgmap_cluster.admin.api.root import AdminApi
from wgmap_cluster.admin.http.server import AdminServer
from wgmap_cluster.cli.main import main
from wgmap_cluster.config import ServerConfig, ServerSection
from wgmap_cluster.log.voters import Member
from wgmap_cluster.runtime.state_dir import make_keys
from wgmap_cluster.state.commands import Command, SetTenant, encode
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.stream.notes import ServerNote

STALENESS_S = 0.2
WGMAP = Path(sys.executable).with_name("wgmap")


@dataclass
class Cluster:
    """The parts of the cluster that a test inspects or changes."""

    machine: Machine
    log: ClusterLog
    api: AdminApi
    socket: Path
    fresh: bool = True
    agents: int | None = 4
    responders: Responders = field(default_factory=Responders)
    answers: bool = True  # A responder is attached and up to date.

    def note(self) -> ServerNote:
        served = self.log.index if self.answers else None
        return ServerNote(self.log.index, self.fresh, self.agents, self.log.candidate, served)

    async def apply(self, command: Command) -> None:
        await self.log.submit(encode(command))

    async def set_tenant(self, number: int, *overlay: str, name: str | None = None) -> None:
        """Make or change a tenant. Without an overlay it has the cluster's."""
        prefixes = tuple(map(state_machine.prefix, overlay))
        name = name or (f"t{number}" if number else None)
        await self.apply(SetTenant(TenantId(number), state_machine.ORIGIN, prefixes, name=name))


@dataclass(frozen=True)
class Ended:
    """The exit code and output of a command."""

    code: int
    out: str
    err: str


def config(name: str, staleness_s: float, state_dir: Path | None = None) -> ServerConfig:
    """Return a minimal server configuration."""
    directory = state_dir or Path("/unused")
    return ServerConfig(
        server=ServerSection(name=name, state_dir=directory, staleness_s=staleness_s)
    )


async def found(
    socket: Path, servers: int = 3, state_dir: Path | None = None, *, has_votes: bool = True
) -> Cluster:
    """Create a cluster whose other servers follow ms1. No socket is open yet."""
    machine = Machine()
    log = ClusterLog(machine)
    cluster: Cluster

    def note() -> ServerNote:
        return cluster.note()

    if state_dir is not None:
        make_keys(state_dir)
    responders = Responders()
    log.neighbours["ms1"] = responders.contacts
    voters = log if has_votes else None
    api = AdminApi(config("ms1", STALENESS_S, state_dir), machine, log, voters, note)
    cluster = Cluster(machine, log, api, socket, responders=responders)
    for number in range(2, servers + 1):
        log.followers.add(f"ms{number}")
        log.neighbours[f"ms{number}"] = knows_no_unconfirmed_host
        log.servers[f"ms{number}"] = Member(f"ms{number}", f"[fd00::{number}]:4343")
    await cluster.apply(state_machine.bootstrap(servers))
    return cluster


@asynccontextmanager
async def serving(
    socket: Path, servers: int = 3, state_dir: Path | None = None, *, has_votes: bool = True
) -> AsyncIterator[Cluster]:
    """Serve a cluster's operations on ``socket``."""
    cluster = await found(socket, servers, state_dir, has_votes=has_votes)
    server = AdminServer(cluster.api, socket)
    await server.start()
    try:
        yield cluster
    finally:
        await server.stop()


async def wgmap(
    cluster: Cluster | None, *arguments: str, on_terminal: bool = False, **environment: str
) -> Ended:
    """Run a ``wgmap`` command against a cluster, with only these environment variables.

    It runs in a thread, because starting a process takes longer than the command. Other tests start
    the real program to cover terminals, signals and closed pipes.
    """
    if cluster is not None:
        environment["WGMAP_SOCKET"] = str(cluster.socket)
    return await asyncio.to_thread(_called, arguments, environment, on_terminal)


async def json_of(cluster: Cluster | None, *arguments: str) -> Any:
    """Run a ``wgmap`` command that must succeed, and return its JSON output."""
    ended = await wgmap(cluster, *arguments, "--json")
    assert ended.code == 0, ended.err
    return json.loads(ended.out)


class _Terminal(io.BytesIO):
    def isatty(self) -> bool:
        return True


def _called(arguments: Sequence[str], environment: Mapping[str, str], on_terminal: bool) -> Ended:
    written = _Terminal() if on_terminal else io.BytesIO()
    out = io.TextIOWrapper(written, encoding="utf-8", newline="", write_through=True)
    err = io.StringIO()
    with (
        mock.patch.dict(os.environ, environment, clear=True),
        redirect_stdout(out),
        redirect_stderr(err),
    ):
        code = main(arguments)
    return Ended(code, written.getvalue().decode(), err.getvalue())

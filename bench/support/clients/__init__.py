"""Thousands of simulated agents in one process, with real WireGuard handshakes and LISP messages.

They live in their own namespace on a lab's underlay, and have no interfaces. The lab delays only
the packets that go to them.
"""

import asyncio
import multiprocessing
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from multiprocessing.connection import Connection
from typing import Concatenate, ParamSpec, TypeVar

from bench.runner import Run
from bench.support.clients.fleet import Fleet
from bench.support.clients.members import UNDERLAY, Member
from bench.support.processes import forked
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.namespace import Namespace
from wgmap_chaos.workloads import client_host
from wgmap_chaos.workloads.tunnel import ServerEndpoint

P = ParamSpec("P")
T = TypeVar("T")


class FleetProcess:
    """The benchmark's handle on the process in which the ``Fleet`` runs."""

    def __init__(self, lab: Lab, pipe: Connection) -> None:
        self._lab = lab
        self._pipe = pipe
        self.size = 0

    def add(self, count: int) -> None:
        """Enrol more clients, and wait until all are registered. Raises WgmapError."""
        members = [Member(number) for number in range(self.size, self.size + count)]
        client_host.enrol(self._lab.file.servers[0], [member.enrolment for member in members])
        self.call(Fleet.add, count)
        self.size += count

    def call(
        self,
        function: Callable[Concatenate[Fleet, P], Awaitable[T]],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T:
        """Run a coroutine function on the fleet, in its process, and return the result.

        Raises EOFError if the process has ended; it prints its own traceback.
        """
        self._pipe.send((function, args, kwargs))
        result: T = self._pipe.recv()
        return result


@contextmanager
def simulated_clients(run: Run, lab: Lab) -> Iterator[FleetProcess]:
    """Connect an empty fleet to a lab. Raises LabError."""
    netns = client_host.create(lab.plan)
    Namespace(netns).ip("route", "add", "local", str(UNDERLAY), "dev", "lo")
    for host in lab.file.members:
        Namespace(host.netns).ip("route", "add", str(UNDERLAY), "via", str(client_host.ADDRESS))
    own_end, fleet_end = multiprocessing.Pipe()
    with own_end, forked(_run_fleet, netns, client_host.servers(lab.file), fleet_end) as pid:
        fleet_end.close()
        run.prioritize(pids=[pid])
        yield FleetProcess(lab, own_end)


def _run_fleet(netns: str, servers: list[ServerEndpoint], pipe: Connection) -> None:
    async def serve() -> None:
        fleet = Fleet(netns, servers)
        while True:
            function, args, kwargs = await asyncio.to_thread(pipe.recv)
            pipe.send(await function(fleet, *args, **kwargs))

    asyncio.run(serve())

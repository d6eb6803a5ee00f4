"""Probe clients that measure outages, in a worker process with a fixed schedule.

The main workload is a poor measure, as its calls come at random and its process is busy. Probes
start each kind of call at fixed intervals, never wait for an earlier call, and record their own
lateness (``Late``). Two clients look up peers that registered once, and many others register in
turn, so that no notifications arise.

The worker prints the peers to enrol, and receives the map servers whenever they change.
"""

import asyncio
import itertools
import json
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from wgmap.clock import now
from wgmap.wg.keys import PublicKey
from wgmap_chaos.crowd.identity import ServerEndpoint
from wgmap_chaos.history.file import Recorder
from wgmap_chaos.history.records import Call, Late, Op, Record
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.workloads import client_host, worker
from wgmap_chaos.workloads.client import Identity, SimulatedClient
from wgmap_chaos.workloads.fleet import FIRST_UNDERLAY

ASKERS = 2  # clients that send lookups
ASKED = 8  # clients that are looked up
REGISTRARS = 40  # clients that register in turn
FIRST_EID = IPv4Address("10.66.192.0")  # below those of the other simulated clients
HEDGE_S = 0.05  # about as early as an agent hedges
LATE_S = 0.02  # smaller delays are not recorded
WARM_TRIES = 20


class Plan(NamedTuple):
    """The parameters of the worker process that runs the probe clients."""

    netns: str
    out: str  # the path of its history file
    rate: float  # calls of each kind per second
    seed: int


class Probes:
    """The parent's handle on the worker process that runs the probe clients."""

    def __init__(self, running: worker.Worker) -> None:
        """Do not call this directly; ``start`` creates the worker and its handle."""
        self._worker = running

    @classmethod
    async def start(cls, plan: Plan) -> tuple["Probes", list[dict[str, object]]]:
        """Start the worker, and return its handle and the clients to enrol. Raises LabError."""
        running, peers = await worker.Worker.start(__name__, plan)
        return cls(running), peers

    def set_servers(self, servers: Iterable[ServerEndpoint]) -> None:
        """Send the worker the map servers; the first call starts the probing."""
        self._worker.send(
            [
                [server.name, *server.endpoint, str(server.key), str(server.control)]
                for server in servers
            ]
        )

    async def end(self) -> None:
        """Stop the probe clients' process, which finishes writing its records. Raises LabError."""
        await self._worker.end()


# In the worker process


def identities() -> list[Identity]:
    """Return new identities for the clients that measure outages.

    First come those that send lookups, then those that are looked up, then those that register.
    """
    return [
        Identity(f"p{number}", FIRST_EID + number, FIRST_UNDERLAY + number % 200)
        for number in range(ASKERS + ASKED + REGISTRARS)
    ]


class Metronome:
    """Starts probe calls at fixed intervals, without waiting for earlier ones."""

    def __init__(self, record: Callable[[Record], None]) -> None:
        self._record = record
        self._pending: set[asyncio.Task[None]] = set()
        self.stopped = asyncio.Event()

    async def run(
        self, op: Op, rate: float, calls: Iterable[Callable[[], Awaitable[Call]]]
    ) -> None:
        """Start one call per interval until stopped, then wait for the pending ones."""
        due = now()
        for call in calls:
            due += 1 / rate
            await asyncio.sleep(max(0.0, due - now()))
            if self.stopped.is_set():
                break
            if (late := now() - due) > LATE_S:
                self._record(Late(who=f"probe of {op}", at=due, by_s=late))
            task = asyncio.create_task(self._work(call))
            self._pending.add(task)
            task.add_done_callback(self._pending.discard)
        await asyncio.gather(*self._pending)

    async def _work(self, call: Callable[[], Awaitable[Call]]) -> None:
        self._record(await call())


async def work(plan: Plan, record: Callable[[Record], None]) -> None:
    """Run the probes until the worker's input is closed."""
    lines = await worker.read_updates()
    peers = identities()
    worker.answer([client_host.enrolment(peer) for peer in peers])
    if not (line := await lines.readline()):
        return  # the run was aborted before it began
    servers = _servers(line)
    rng = Random(plan.seed)  # noqa: S311  # must be reproducible
    clients = [SimulatedClient(peer, plan.netns, servers, rng, record, HEDGE_S) for peer in peers]
    askers = clients[:ASKERS]
    targets = clients[ASKERS : ASKERS + ASKED]
    await _register_targets(targets, record)
    metronome = Metronome(record)
    asked = itertools.cycle([peer.identity for peer in targets])
    registrars = itertools.cycle(clients[ASKERS + ASKED :])
    async with asyncio.TaskGroup() as tasks:
        for op in (Op.LOOKUP, Op.REFRESH):
            tasks.create_task(metronome.run(op, plan.rate, _lookups(askers, asked, op)))
        registers = (peer.register for peer in registrars)
        tasks.create_task(metronome.run(Op.REGISTER, plan.rate, registers))
        while line := await lines.readline():
            for client in clients:
                client.set_servers(_servers(line))
        metronome.stopped.set()


def _lookups(
    askers: Sequence[SimulatedClient], targets: Iterable[Identity], op: Op
) -> Iterable[Callable[[], Awaitable[Call]]]:
    for asker, target in zip(itertools.cycle(askers), targets, strict=False):
        yield partial(asker.ask, target, op)


async def _register_targets(
    targets: Sequence[SimulatedClient], record: Callable[[Record], None]
) -> None:
    """Register the peers that will be looked up; raises LabError."""
    for client in targets:
        for _ in range(WARM_TRIES):
            call = await client.register()
            record(call)
            if call.result:
                break
        else:
            raise LabError(f"{client.identity.name} cannot register")


def _servers(line: bytes) -> list[ServerEndpoint]:
    entries: list[Any] = json.loads(line)
    return [
        ServerEndpoint(name, (host, port), PublicKey.parse(key), IPv6Address(control))
        for name, host, port, key, control in entries
    ]


def main() -> None:
    """Run the worker process of the probe clients."""
    plan = Plan(*worker.begin())
    with Recorder(Path(plan.out)) as recorder:
        asyncio.run(work(plan, recorder.add))


if __name__ == "__main__":
    main()

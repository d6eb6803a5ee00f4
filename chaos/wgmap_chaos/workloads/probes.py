"""Probe clients that measure outages, in a worker process with a fixed schedule.

The main workload is a poor measure, as its calls come at random and its process is busy. Probes
start each kind of call at fixed intervals, never wait for an earlier call, and record their own
lateness (``Late``). They are hosts of a crowd, and fail over as agents do. Two look up peers that
registered once, and many others register in turn, so that no subscriber hears of a change.

The worker receives the map servers once its hosts are enrolled, and whenever they change.
"""

import asyncio
import itertools
import json
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import partial
from ipaddress import IPv4Address
from pathlib import Path
from random import Random
from typing import NamedTuple

from wgmap.clock import now
from wgmap_chaos.crowd.host import Host
from wgmap_chaos.crowd.identity import Identity, ServerEndpoint
from wgmap_chaos.crowd.members import PORT, Member
from wgmap_chaos.history.file import Recorder
from wgmap_chaos.history.records import Call, Late, Op, Record
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.waiting import until_true
from wgmap_chaos.workloads import client_host, recorded_crowd, worker
from wgmap_chaos.workloads.recorded_crowd import RecordedCrowd

ASKERS = 2  # clients that send lookups
ASKED = 8  # clients that are looked up
REGISTRARS = 40  # clients that register in turn
FIRST_EID = IPv4Address("10.66.192.0")  # below those of the other simulated clients
LATE_S = 0.02  # smaller delays are not recorded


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
    async def start(cls, plan: Plan) -> "Probes":
        """Start the worker, and return its handle. Raises LabError."""
        running, _ = await worker.Worker.start(__name__, plan)
        return cls(running)

    def set_servers(self, servers: Iterable[ServerEndpoint]) -> None:
        """Send the worker the map servers; the first call starts the probing."""
        self._worker.send(client_host.to_json(servers))

    async def wait_until_probing(self) -> None:
        """Wait until the hosts have started, after the first ``set_servers``. Raises LabError."""
        if not await self._worker.read_line():
            raise LabError("the probes do not start")

    async def end(self) -> None:
        """Stop the probe clients' process, which finishes writing its records. Raises LabError."""
        await self._worker.end()


# In the worker process


def identities() -> list[Identity]:
    """Return the identities of the clients that measure outages.

    First come those that send lookups, then those that are looked up, then those that register.
    """
    return [
        recorded_crowd.identity(f"p{number}", Member(number), FIRST_EID + number)
        for number in range(ASKERS + ASKED + REGISTRARS)
    ]


class Metronome:
    """Starts probe calls at fixed intervals, without waiting for earlier ones."""

    def __init__(self, record: Callable[[Record], None]) -> None:
        self._record = record
        self._pending: set[asyncio.Future[Call]] = set()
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
            task = asyncio.ensure_future(call())
            self._pending.add(task)
            task.add_done_callback(self._pending.discard)
        await asyncio.gather(*self._pending)


async def work(plan: Plan, record: Callable[[Record], None]) -> None:
    """Run the probes until the worker's input is closed."""
    lines = await worker.read_updates()
    worker.answer("ready")
    if not (line := await lines.readline()):
        return  # the run was aborted before it began
    rng = Random(plan.seed)  # noqa: S311  # must be reproducible
    servers = client_host.from_json(json.loads(line))
    calls = RecordedCrowd(plan.netns, PORT + 1, servers, rng, record)  # The fleet has PORT.
    hosts = [calls.crowd.add(identity) for identity in identities()]
    await asyncio.gather(*map(calls.start, hosts))
    await until_true(lambda: all(host.is_settled for host in hosts), "the probes have started")
    worker.answer("probing")
    askers = hosts[:ASKERS]
    asked = itertools.cycle(host.identity for host in hosts[ASKERS : ASKERS + ASKED])
    registrars = itertools.cycle(hosts[ASKERS + ASKED :])
    metronome = Metronome(record)
    async with asyncio.TaskGroup() as tasks:
        for op in (Op.LOOKUP, Op.REFRESH):
            tasks.create_task(metronome.run(op, plan.rate, _lookups(calls, askers, asked, op)))
        registers = (partial(calls.register, host) for host in registrars)
        tasks.create_task(metronome.run(Op.REGISTER, plan.rate, registers))
        while line := await lines.readline():
            calls.crowd.set_servers(client_host.from_json(json.loads(line)))
        metronome.stopped.set()


def _lookups(
    calls: RecordedCrowd, askers: Sequence[Host], targets: Iterable[Identity], op: Op
) -> Iterable[Callable[[], Awaitable[Call]]]:
    for asker, target in zip(itertools.cycle(askers), targets, strict=False):
        yield partial(calls.ask, asker, target, op)


def main() -> None:
    """Run the worker process of the probe clients."""
    plan = Plan(*worker.begin())
    with Recorder(Path(plan.out)) as recorder:
        asyncio.run(work(plan, recorder.add))


if __name__ == "__main__":
    main()

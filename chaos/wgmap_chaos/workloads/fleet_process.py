"""The process of the fleet, so that thousands of hosts and the harness cannot stall each other.

The harness sends ``[number, method, arguments]`` to call a method of ``Fleet``. The process sends
``[number, result, error]`` when the call has ended, and each record of the history as it arises.
"""

import asyncio
import itertools
import json
import sys
from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from typing import Any

from wgmap_chaos.crowd.identity import ServerEndpoint
from wgmap_chaos.history import file
from wgmap_chaos.history.records import Record
from wgmap_chaos.lab.errors import LabError, StuckError
from wgmap_chaos.workloads import client_host, worker
from wgmap_chaos.workloads.background import running
from wgmap_chaos.workloads.fleet import Fleet, Plan

FLUSH = "flush"  # a call that does nothing, and so ends after all earlier records


class FleetProcess:
    """The harness's handle on the fleet. See ``Fleet`` for the methods that have its names."""

    def __init__(self, plan: Plan, process: worker.Worker) -> None:
        """Do not call this directly; ``started`` creates the process and its handle."""
        self.plan = plan
        self._worker = process
        self._numbers = itertools.count()
        self._pending: dict[int, asyncio.Future[Any]] = {}

    @classmethod
    @asynccontextmanager
    async def started(
        cls, plan: Plan, servers: Iterable[ServerEndpoint], record: Callable[[Record], None]
    ) -> AsyncIterator["FleetProcess"]:
        """Run the process during the block, and start its enrolled hosts. Raises LabError."""
        process, _ = await worker.Worker.start(__name__, [plan, client_host.to_json(servers)])
        fleet = cls(plan, process)
        try:
            async with running(fleet._read(record)):
                await fleet._call("start")
                yield fleet
        finally:
            # After an error, the process still records its registrations that are under way.
            await asyncio.gather(process.end(), fleet._read_to_end(record))

    async def run(self) -> None:
        """Make calls until stopped, then wait until no registration is left. Raises StuckError."""
        await self._call("run")

    def stop(self) -> None:
        """Start no further call."""
        self._send("stop")

    def set_servers(self, servers: Iterable[ServerEndpoint]) -> None:
        """Tell the hosts the keys of servers that were replaced."""
        self._send("set_servers", client_host.to_json(servers))

    async def flush(self) -> None:
        """Wait until the history has all that the fleet has recorded so far."""
        await self._call(FLUSH)

    def add(self, number: int) -> None:
        """Start a further client, which an operator has enrolled."""
        self._send("add", number)

    async def retire(self) -> str | None:
        """Choose a client for revocation, and return its name; None if there are too few."""
        name: str | None = await self._call("retire")
        return name

    async def responder_problem(self, server: str) -> str:
        """Query one server's responders directly; describe a failure, or return ""."""
        problem: str = await self._call("responder_problem", server)
        return problem

    async def registration_numbers(self, server: str) -> dict[str, int]:
        """Return the number of each EID's registration at one server. Raises StuckError."""
        numbers: dict[str, int] = await self._call("registration_numbers", server)
        return numbers

    def _send(self, method: str, *arguments: object) -> int:
        number = next(self._numbers)
        self._worker.send([number, method, arguments])
        return number

    async def _call(self, method: str, *arguments: object) -> Any:
        number = self._send(method, *arguments)
        self._pending[number] = asyncio.get_running_loop().create_future()
        try:
            result, error = await self._pending[number]
        finally:
            del self._pending[number]
        if error:
            raise StuckError(error)
        return result

    async def _read(self, record: Callable[[Record], None]) -> None:
        await self._read_to_end(record)
        raise LabError("the process of the simulated clients has ended")

    async def _read_to_end(self, record: Callable[[Record], None]) -> None:
        while line := await self._worker.read_line():
            if line.startswith(b"{"):
                record(file.decode(line))
                continue
            number, result, error = json.loads(line)
            pending = self._pending.get(number)
            if pending is not None and not pending.done():
                pending.set_result((result, error))


# In the worker process


async def serve(plan: Plan, servers: list[ServerEndpoint]) -> None:
    """Run the harness's calls on a fleet until the input is closed."""
    lines = await worker.read_updates()
    worker.answer("ready")
    # A plain write would stop all hosts whenever the harness is too busy to read.
    loop = asyncio.get_running_loop()
    output, _ = await loop.connect_write_pipe(asyncio.Protocol, sys.stdout)

    def write(line: str) -> None:
        output.write(line.encode() + b"\n")

    fleet = Fleet(plan, servers, lambda record: write(record.model_dump_json()))

    async def call(number: int, method: str, arguments: list[Any]) -> None:
        if method == "set_servers":
            arguments = [client_host.from_json(*arguments)]
        try:
            result = None if method == FLUSH else await getattr(fleet, method)(*arguments)
        except StuckError as error:
            write(json.dumps([number, None, str(error)]))
        else:
            write(json.dumps([number, result, ""]))

    async with asyncio.TaskGroup() as tasks:
        calls = set[asyncio.Task[None]]()
        while line := await lines.readline():
            task = tasks.create_task(call(*json.loads(line)))
            calls.add(task)
            task.add_done_callback(calls.discard)
        for task in calls:
            task.cancel()
    await fleet.close()
    while output.get_write_buffer_size():  # noqa: ASYNC110  # Such a pipe has no event for it.
        await asyncio.sleep(0.01)


def main() -> None:
    """Run the worker process of the fleet."""
    plan, servers = worker.begin()
    asyncio.run(serve(Plan(*plan), client_host.from_json(servers)))


if __name__ == "__main__":
    main()

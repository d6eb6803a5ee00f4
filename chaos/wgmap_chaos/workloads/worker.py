"""Workloads that keep a schedule run as separate processes.

The protocol is JSON lines. A worker reads its plan, prints one line when it is ready, may read
and print further lines, and exits when its input is closed.
"""

import asyncio
import json
import sys
from contextlib import suppress
from typing import Any

from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.waiting import STUCK_S

MAX_LINE_BYTES = 1 << 24  # of a worker's output; one line may list all hosts of a fleet


class Worker:
    """The parent's handle on a worker process."""

    def __init__(self, module: str, process: asyncio.subprocess.Process) -> None:
        """Do not call this directly; ``start`` creates the worker and its handle."""
        self._module = module
        self._process = process

    @classmethod
    async def start(cls, module: str, plan: object) -> tuple["Worker", Any]:
        """Start ``module``; return the worker and its first line of output. Raises LabError."""
        pipe = asyncio.subprocess.PIPE
        process = await asyncio.create_subprocess_exec(
            sys.executable,
            "-P",
            "-m",
            module,
            stdin=pipe,
            stdout=pipe,
            limit=MAX_LINE_BYTES,
            start_new_session=True,  # Ctrl-C must reach only the parent, which then ends it.
        )
        worker = cls(module, process)
        worker.send(plan)
        assert process.stdout is not None, "a pipe"
        with suppress(TimeoutError, ValueError):
            async with asyncio.timeout(STUCK_S):
                return worker, json.loads(await process.stdout.readline())
        with suppress(LabError):
            await worker.end()
        raise LabError(f"{module} does not start")

    def send(self, value: object) -> None:
        """Send the worker one JSON value."""
        assert self._process.stdin is not None, "a pipe"
        self._process.stdin.write(json.dumps(value).encode() + b"\n")

    async def read_line(self) -> bytes:
        """Return the worker's next line of output, or b"" once it has exited."""
        assert self._process.stdout is not None, "a pipe"
        return await self._process.stdout.readline()

    async def end(self) -> None:
        """Close the worker's stdin, and wait until it has exited. Raises LabError."""
        assert self._process.stdin is not None, "a pipe"
        self._process.stdin.close()
        try:
            code = await asyncio.wait_for(self._process.wait(), STUCK_S)
        except TimeoutError:
            self._process.kill()
            code = await self._process.wait()
        if code:
            raise LabError(f"{self._module} ended with {code}")


# In the worker process


def begin() -> Any:
    """Read the worker's parameters from stdin; no more input comes before ``answer``."""
    return json.loads(sys.stdin.readline())


def answer(value: object) -> None:
    """Tell the parent that the worker is ready, with one JSON value."""
    print(json.dumps(value), flush=True)


async def read_updates() -> asyncio.StreamReader:
    """Return a reader for the parent's further lines."""
    reader = asyncio.StreamReader(limit=1 << 20)
    loop = asyncio.get_running_loop()
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(reader), sys.stdin)
    return reader

"""Child processes that last as long as a ``with`` block."""

import asyncio
import multiprocessing
import subprocess
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from multiprocessing.connection import Connection
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar

P = ParamSpec("P")
T = TypeVar("T")
Target = TypeVar("Target")


@contextmanager
def spawned(command: Sequence[object], **options: Any) -> Iterator[subprocess.Popen[str]]:
    """Run a program with these options of ``subprocess.Popen``, and kill it afterwards."""
    with subprocess.Popen([str(word) for word in command], text=True, **options) as process:
        try:
            yield process
        finally:
            process.kill()


@contextmanager
def forked(function: Callable[..., None], *arguments: object) -> Iterator[int]:
    """Run a function in a child process, yield its process ID, and kill it afterwards.

    Raises ChildProcessError if the function ends before the block does.
    """
    process = multiprocessing.get_context("fork").Process(target=function, args=arguments)
    process.start()
    try:
        assert process.pid is not None, "it was started"
        yield process.pid
        if not process.is_alive():
            raise ChildProcessError(f"{function.__name__} ended before the measurement did")
    finally:
        process.kill()
        process.join()


class Remote(Generic[Target]):
    """The handle on an object in another process, whose event loop keeps running."""

    def __init__(self, pid: int, pipe: Connection) -> None:
        self.pid = pid
        self._pipe = pipe

    def call(
        self,
        function: Callable[Concatenate[Target, P], Awaitable[T]],
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T:
        """Run a coroutine function on the object, in its process, and return the result.

        Raises EOFError if the process has ended; it prints its own traceback.
        """
        self._pipe.send((function, args, kwargs))
        result: T = self._pipe.recv()
        return result


@contextmanager
def remote(create: Callable[[], Target]) -> Iterator[Remote[Target]]:
    """Create an object on the event loop of a child process, and kill that afterwards."""
    own_end, child_end = multiprocessing.Pipe()

    async def serve() -> None:
        target = create()
        while True:
            function, args, kwargs = await asyncio.to_thread(child_end.recv)
            child_end.send(await function(target, *args, **kwargs))

    def run_loop() -> None:
        asyncio.run(serve())

    with own_end, forked(run_loop) as pid:
        child_end.close()
        yield Remote(pid, own_end)


def wait_for_line(process: subprocess.Popen[str], text: str) -> None:
    """Read a program's output until a line contains the text. Raises ChildProcessError."""
    assert process.stdout is not None, "its output is a pipe"
    if not any(text in line for line in process.stdout):
        raise ChildProcessError(f"{process.args!r} ended before it printed {text!r}")

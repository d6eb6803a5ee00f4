"""Child processes that last as long as a ``with`` block."""

import multiprocessing
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any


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


def wait_for_line(process: subprocess.Popen[str], text: str) -> None:
    """Read a program's output until a line contains the text. Raises ChildProcessError."""
    assert process.stdout is not None, "its output is a pipe"
    if not any(text in line for line in process.stdout):
        raise ChildProcessError(f"{process.args!r} ended before it printed {text!r}")

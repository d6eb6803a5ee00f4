"""Add the state and the last log messages of a test's hosts to its failure report.

A test bed registers its hosts::

    with observed([agent, server]):
        yield bed

If an exception leaves the block, the hosts are queried before they are taken down. ``conftest.py``
adds the report to the failure.
"""

import asyncio
import re
import traceback
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from types import FrameType
from typing import Protocol

import pytest

from wgmap_agent.host.control_client import request

ANSWER_S = 3.0  # A hung host must not hang the report.
MAX_LINES = 40
MAX_LINE_LENGTH = 180  # characters of a line
TAIL_BYTES = 8192
TIME = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+ ")


class Host(Protocol):
    """A host that runs wgmap's processes."""

    @property
    def name(self) -> str:
        """The prefix of the host's lines in a report."""

    @property
    def logs(self) -> Iterable[Path]:
        """The host's log files."""

    def state(self) -> str:
        """Return the host's state in one line; may raise if the host does not answer."""


_present: list[Sequence[Host]] = []
_left: list[str] = []  # reports of beds that were taken down


@contextmanager
def observed(hosts: Sequence[Host]) -> Iterator[None]:
    """Report these hosts if a test fails inside the block. The sequence may grow meanwhile."""
    _present.append(hosts)
    try:
        yield
    except BaseException:
        _left.append(_report(hosts))
        raise
    finally:
        _present[:] = [bed for bed in _present if bed is not hosts]


def report() -> str:
    """Describe the hosts of the failed test; its own bed is preferred to a shared one."""
    if _left:
        return _left[0]
    return _report(_present[-1]) if _present else ""


def forget() -> None:
    """Discard the reports of the previous test."""
    _left.clear()


def suspended(error: pytest.ExceptionInfo[BaseException]) -> str:
    """Return the stack of a coroutine that timed out; the traceback shows only the event loop."""
    for entry in error.traceback:
        task = entry.locals.get("task")  # of asyncio.Runner.run
        if isinstance(task, asyncio.Task) and not task.done():
            frames = list(_awaiting(task.get_coro()))
            summary = traceback.StackSummary.extract((frame, frame.f_lineno) for frame in frames)
            return "".join(summary.format()).rstrip()
    return ""


def _awaiting(coroutine: object) -> Iterator[FrameType]:
    while frame := getattr(coroutine, "cr_frame", None):
        yield frame
        coroutine = getattr(coroutine, "cr_await", None)


def _report(hosts: Sequence[Host]) -> str:
    states = [f"{host.name}: {_state(host)}" for host in hosts][: MAX_LINES // 2]
    messages = sorted(
        (message for host in hosts for path in host.logs for message in _messages(host.name, path)),
        key=lambda entry: entry[0],
    )
    lines = [line for _, text in messages for line in text.splitlines()]
    chosen = states + lines[len(states) - MAX_LINES :]
    return "\n".join(line[:MAX_LINE_LENGTH] for line in chosen)


def _state(host: Host) -> str:
    try:
        return host.state()
    except Exception as error:  # noqa: BLE001  # The test's own failure matters more.
        return f"no answer ({error!r})"


def _messages(name: str, path: Path) -> Iterator[tuple[str, str]]:
    """Yield the last lines of a log with their times. A traceback gets its message's time."""
    with suppress(OSError):
        text = path.read_bytes()[-TAIL_BYTES:].decode(errors="replace")
        time = ""
        for line in text.splitlines():
            if match := TIME.match(line):
                time = match[0]
            yield time, f"{name} | {line}"


def agent_state(socket: Path) -> str:
    """Return an agent's status in one line; raises WgmapError."""
    status = request(socket, {"op": "status"}, ANSWER_S)
    servers = [
        f"{server['name']}{'*' if server['preferred'] else ''}" for server in status["servers"]
    ]
    peers = [
        f"{peer['eids'][:1]} {peer['state']} at {peer['endpoint']}" for peer in status["peers"]
    ]
    registered = "registered" if status["registered"] else "NOT registered"
    return f"{registered}; servers {' '.join(servers)}; peers {', '.join(peers) or 'none'}"

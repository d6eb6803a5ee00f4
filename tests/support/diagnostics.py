"""What a failed test prints of the hosts that it used: their state, and their last log messages.

A test bed says which hosts it has::

    with observed([agent, server]):
        yield bed

Where an exception leaves the block, the hosts are asked before they are taken down. ``conftest.py``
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

ANSWER_S = 3.0  # a host may be what hangs
MOST_LINES = 40
LONGEST = 180  # characters of a line
TAIL_BYTES = 8192
TIME = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+ ")


class Host(Protocol):
    """Anything with processes of ours."""

    @property
    def name(self) -> str:
        """What its lines begin with."""

    @property
    def logs(self) -> Iterable[Path]:
        """The files that its processes write to."""

    def state(self) -> str:
        """Say in a line how it is now; may raise where it does not answer."""


_present: list[Sequence[Host]] = []
_left: list[str] = []  # reports of beds that are gone already


@contextmanager
def observed(hosts: Sequence[Host]) -> Iterator[None]:
    """Have these hosts, and those that join them, described where a test fails meanwhile."""
    _present.append(hosts)
    try:
        yield
    except BaseException:
        _left.append(_report(hosts))
        raise
    finally:
        _present[:] = [one for one in _present if one is not hosts]


def report() -> str:
    """Describe the hosts of the failed test, its own bed before one that several tests share."""
    if _left:
        return _left[0]
    return _report(_present[-1]) if _present else ""


def forget() -> None:
    """Begin a test: what was reported belongs to another one."""
    _left.clear()


def suspended(error: pytest.ExceptionInfo[BaseException]) -> str:
    """Say where a coroutine waits that a timeout ended: the traceback has the event loop alone."""
    for entry in error.traceback:
        task = entry.locals.get("task")  # of asyncio.Runner.run
        if isinstance(task, asyncio.Task) and not task.done():
            frames = list(_awaiting(task.get_coro()))
            summary = traceback.StackSummary.extract((one, one.f_lineno) for one in frames)
            return "".join(summary.format()).rstrip()
    return ""


def _awaiting(coroutine: object) -> Iterator[FrameType]:
    while frame := getattr(coroutine, "cr_frame", None):
        yield frame
        coroutine = getattr(coroutine, "cr_await", None)


def _report(hosts: Sequence[Host]) -> str:
    states = [f"{host.name}: {_state(host)}" for host in hosts][: MOST_LINES // 2]
    messages = sorted(
        (message for host in hosts for path in host.logs for message in _messages(host.name, path)),
        key=lambda one: one[0],
    )
    lines = [line for _, text in messages for line in text.splitlines()]
    chosen = states + lines[len(states) - MOST_LINES :]
    return "\n".join(line[:LONGEST] for line in chosen)


def _state(host: Host) -> str:
    try:
        return host.state()
    except Exception as error:  # noqa: BLE001  # whatever it is, the test's own failure matters more
        return f"no answer ({error!r})"


def _messages(name: str, path: Path) -> Iterator[tuple[str, str]]:
    """Yield the last messages of a log with their times; a traceback belongs to its message."""
    with suppress(OSError):
        text = path.read_bytes()[-TAIL_BYTES:].decode(errors="replace")
        time = ""
        for line in text.splitlines():
            if found := TIME.match(line):
                time = found[0]
            yield time, f"{name} | {line}"


def agent_state(socket: Path) -> str:
    """Ask an agent for its status and shorten it; raises WgmapError."""
    status = request(socket, {"op": "status"}, ANSWER_S)
    servers = [f"{one['name']}{'*' if one['preferred'] else ''}" for one in status["servers"]]
    peers = [f"{one['eids'][:1]} {one['state']} at {one['endpoint']}" for one in status["peers"]]
    registered = "registered" if status["registered"] else "NOT registered"
    return f"{registered}; servers {' '.join(servers)}; peers {', '.join(peers) or 'none'}"

"""The health check of a tenant's agent. The agent and its socket may be compromised."""

import asyncio
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

import msgspec
from msgspec import Struct

from wgmap.net.unix import peer_credentials
from wgmap.protocol.shared_gateways import MAX_PROBLEM
from wgmap_agent.core.control.holding import SPLIT_FIX
from wgmap_agent.core.problems import Note
from wgmap_agent.shared_gateway import notes

ANSWER_S = 2.0
MAX_ANSWER_BYTES = 8 << 20  # A status has a few hundred bytes for each tunnel.
# Of the problems, and of the notes. An answer can hold 300,000, and ranking those would stall the
# supervisor of all tenants for a second.
MAX_CONSIDERED = 256
SPLIT_BRAIN = "both machines have the floating address; let VRRP pass between them"


class Health(NamedTuple):
    """The answer of a tenant's agent, as printable text."""

    complaint: str  # the reason why it does not serve its tenant; empty if it does
    notes: tuple[Note, ...]  # its problems and its notes, from ``notes.choose``


class _Problem(Struct):
    what: str
    peer: str | None
    fix: str = ""


class _Gateway(Struct):
    is_running: bool


class _Status(Struct):
    registered: bool
    problems: list[_Problem]
    gateway: _Gateway | None
    notes: tuple[Note, ...] = ()


class _Answer(Struct):
    ok: _Status


async def ask(path: Path, uid: int) -> Health | None:
    """Return the health of a tenant's agent, which runs as ``uid``; None without an answer."""
    try:
        async with asyncio.timeout(ANSWER_S):
            reader, writer = await asyncio.open_unix_connection(path, limit=MAX_ANSWER_BYTES)
            with closing(writer):
                if peer_credentials(writer.get_extra_info("socket")).uid != uid:
                    return None  # The tenant has made the path a link to another program's socket.
                writer.write(b'{"op": "status"}\n')
                line = await reader.readline()
        status = msgspec.json.decode(line, type=_Answer).ok
    except (OSError, ValueError, RecursionError, msgspec.DecodeError):
        return None
    problems = [Note(problem.what, problem.fix) for problem in status.problems[:MAX_CONSIDERED]]
    return Health(_complaint(status), notes.choose([*problems, *status.notes[:MAX_CONSIDERED]]))


def _complaint(status: _Status) -> str:
    if not status.registered:
        text = "its agent is not registered"
    elif status.gateway is None or not status.gateway.is_running:
        text = "its gateway does not run"
    elif any(problem.fix == SPLIT_FIX for problem in status.problems):
        return SPLIT_BRAIN
    else:
        return ""
    causes = [problem.what for problem in status.problems if problem.peer is None]
    return notes.printable(": ".join([text, *causes[:1]]), MAX_PROBLEM)

"""The health check of a tenant's agent. The agent and its socket may be compromised."""

import asyncio
from contextlib import closing
from pathlib import Path

import msgspec
from msgspec import Struct

from wgmap.net.unix import peer_credentials
from wgmap.protocol.shared_gateways import MAX_PROBLEM
from wgmap_agent.core.control.holding import SPLIT_FIX

ANSWER_S = 2.0
MAX_ANSWER_BYTES = 8 << 20  # A status has a few hundred bytes for each tunnel.
SPLIT_BRAIN = "both machines have the floating address; let VRRP pass between them"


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


class _Answer(Struct):
    ok: _Status


async def ask(path: Path, uid: int) -> str | None:
    """Return why a tenant's agent is unhealthy: "" if it is healthy, None without an answer."""
    try:
        async with asyncio.timeout(ANSWER_S):
            reader, writer = await asyncio.open_unix_connection(path, limit=MAX_ANSWER_BYTES)
            with closing(writer):
                if peer_credentials(writer.get_extra_info("socket")).uid != uid:
                    return None  # The tenant has made the path a link to another program's socket.
                writer.write(b'{"op": "status"}\n')
                line = await reader.readline()
        return _complaint(msgspec.json.decode(line, type=_Answer).ok)
    except (OSError, ValueError, RecursionError, msgspec.DecodeError):
        return None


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
    text = ": ".join([text, *causes[:1]])[:MAX_PROBLEM]
    return "".join(char if " " <= char <= "~" else "?" for char in text)

"""Transfers the Raft leadership to a server that has a tunnel to a joining server.

A joining server has tunnels only to the servers that existed when it joined, and learns of later
ones from the leader. If the leader is itself a later one, or the path to it is broken, the joining
server would wait for ever. For voters, ``log.raft.transfer.Bridge`` does the same.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from wgmap.daemon.log import Logger
from wgmap_cluster.log.interface import LogStatus
from wgmap_cluster.log.voters import OperatorsVoters, VoterChangeError, voter_names
from wgmap_cluster.stream.notes import ServerNote, connected_notes

CHECK_INTERVAL_S = 3.0  # Two checks must agree, so the leader has this long for its own handshake.
MAX_NAMES = 4  # in a note, whose size is limited
_LOG = Logger("replica")


def newcomers(linked: set[str], voters: OperatorsVoters | None) -> tuple[str, ...]:
    """Return the joining servers (non-voters) to which this server has a mesh tunnel."""
    return tuple(sorted(linked - voter_names(voters, linked))[:MAX_NAMES])


async def bridge(
    name: str,
    voters: OperatorsVoters,
    status: Callable[[], LogStatus],
    own_note: Callable[[], ServerNote],
) -> None:
    """Transfer the leadership if only a follower reaches a joining server. Never returns."""
    previous = None
    while True:
        await asyncio.sleep(CHECK_INTERVAL_S)
        # A leader that reaches any newcomer stays, so two newcomers cannot pull it back and forth.
        is_in_the_way = status().leader == name and not own_note().newcomers
        target = _follower_with_newcomers(status()) if is_in_the_way else None
        if target is not None and target == previous:
            _LOG.warning(f"handing over to {target}, which reaches a joining server")
            with suppress(VoterChangeError):
                await voters.hand_over(target)
        previous = target


def _follower_with_newcomers(status: LogStatus) -> str | None:
    for name, note in connected_notes(status).items():
        if note.authoritative and note.newcomers:
            return name
    return None

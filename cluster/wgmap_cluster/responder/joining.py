"""Hosts that join: each hands over its own key, through a tunnel of an invitation.

The log decides. What it would refuse, or has done, is answered from the tables, so that nobody
fills it with requests that change nothing.
"""

import re
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from wgmap.protocol.joining import Answer, Request, Status, decode, encode
from wgmap_cluster import agent_config
from wgmap_cluster.responder.actions import Action, RefusedError, Send
from wgmap_cluster.responder.follower import Follower
from wgmap_cluster.responder.limits import MAX_JOIN_BYTES
from wgmap_cluster.state import commands, invitations
from wgmap_cluster.state.commands import Join, Origin
from wgmap_cluster.stream.messages import Propose, ProposeResult, Source

MAX_IN_FLIGHT = 256  # hosts whose command is being committed; more: dropped and counted
MAX_IN_FLIGHT_EACH = MAX_IN_FLIGHT // 4  # of one invitation
TIMEOUT_S = 2.0  # for the end of a proposal: the replica gives up before
MAX_NAME = 40  # a number may come behind it
_BY_REPLICA = Origin("replica", "", "")  # it says who asked, and when


class Asked(NamedTuple):
    """A host that waits for the log."""

    command: Join
    source: Source  # where it asked last
    at: float


class Joining:
    """Decides on the requests that come through tunnels of invitations."""

    def __init__(self, follower: Follower, counters: Counter[str]) -> None:
        self._follower, self._counters = follower, counters
        self._asked: dict[int, Asked] = {}  # by the number of the proposal
        self._number = 0  # counts down: registrations count up

    def serve(self, invitation: str, data: bytes, source: Source, now: float) -> Iterator[Action]:
        """Serve a request; raises RefusedError."""
        self._counters["join.received"] += 1
        if len(data) > MAX_JOIN_BYTES:
            raise RefusedError("malformed")
        try:
            request = decode(data, Request)
        except ValueError as error:
            raise RefusedError("malformed") from error
        command = Join(invitation, request.control_key, host_name(request.host), _BY_REPLICA)
        if (answer := self._known(command)) is not None:
            yield Send(source, encode(answer))
            return
        if not self._follower.is_attached:
            raise RefusedError("join_no_replica")
        self._asked = {n: one for n, one in self._asked.items() if one.at + TIMEOUT_S > now}
        for number, one in self._asked.items():
            if one.command.control_key == command.control_key:
                self._asked[number] = one._replace(source=source)
                return
        own = sum(asked.command.invitation == invitation for asked in self._asked.values())
        if len(self._asked) >= MAX_IN_FLIGHT or own >= MAX_IN_FLIGHT_EACH:
            raise RefusedError("join_overload")
        self._number -= 1
        self._asked[self._number] = Asked(command, source, now)
        yield Propose(self._number, command)

    def ended(self, end: ProposeResult) -> Iterator[Action]:
        """Answer a host for which the log has decided, or could not."""
        if (asked := self._asked.pop(end.number, None)) is None:
            return
        answer = self._known(asked.command) or Answer(Status.UNAVAILABLE)
        yield Send(asked.source, encode(answer))

    def _known(self, command: Join) -> Answer | None:
        """Return the answer that follows from the tables; None: the log has to decide."""
        state = self._follower.tables
        try:
            if invitations.join(state, command).rows:
                return None
        except commands.RefusedError as error:
            return Answer(Status.REFUSED, str(error))
        peer = state.peers[state.keys[command.control_key]]
        return Answer(Status.JOINED, agent_config.identity(peer, state))


def host_name(text: str) -> str:
    """Return the first part of a host's name, without what a peer's name can't have."""
    first = text.lower().partition(".")[0]
    return re.sub(r"[^a-z0-9]+", "-", first)[:MAX_NAME].strip("-") or "host"

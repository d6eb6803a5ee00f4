"""Which peer was notified about which, merged from all servers: each knows only its own part."""

import asyncio
import contextlib
from typing import Annotated, TypeAlias

import msgspec
from pydantic import Field
from typing_extensions import TypedDict

from wgmap.errors import ConfigError
from wgmap_cluster.log.interface import OperatorsLog
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.stream.messages import Contact

MAX_PAIRS = 500  # pairs in one answer
ANSWER_S = 1.0  # a server's time; its own responder has half of it
UNKNOWN = -1  # no peer has this number
_ANSWER = msgspec.msgpack.Decoder(list[Contact])
PeerName: TypeAlias = Annotated[str, Field(max_length=63, description="Name of a peer.")]
Pairs: TypeAlias = Annotated[int, Field(ge=0, le=MAX_PAIRS, description="Maximum number of pairs.")]


class NotificationView(TypedDict):
    """One server's notification of an agent about a peer."""

    server: str
    age_s: float
    state: str  # acknowledged | pending | timed_out


class ContactView(TypedDict):
    """A peer was notified about another: it looked that one up, or was looked up by it."""

    peer: str
    notified_about: str
    notifications: list[NotificationView]  # the newest first


class ContactsView(TypedDict):
    """Notifications between peers, newest first: what ``wgmap trace --from`` and the map show."""

    servers: list[str]  # that answered
    unreachable_servers: list[str]  # their notifications are missing here
    contacts: list[ContactView]


class Contacts:
    """Asks all servers."""

    def __init__(self, name: str, machine: Machine, log: OperatorsLog) -> None:
        """``name`` is this server."""
        self._name, self._machine, self._log = name, machine, log

    async def show(
        self, peer: PeerName = "", other: PeerName = "", limit: Pairs = 100
    ) -> ContactsView:
        """Show which peer was notified about which: the newest pairs, those of a peer, or one pair.

        A lookup informs both the initiator and the destination about each other.
        Each server knows the notifications that it sent within the TTL; servers that do not answer
        within a second are named.
        """
        if other and not peer:
            raise ConfigError("other: requires peer")
        known, others = self._machine.state.names, self._log.status().others
        wanted = [known.get(name, UNKNOWN) if name else 0 for name in (peer, other)]
        request = msgspec.msgpack.encode((*wanted, limit))
        asked = [self._name, *(name for name, one in others.items() if one.connected)]
        answers = await asyncio.gather(*(self._log.ask(one, request, ANSWER_S) for one in asked))
        reports = {}
        for name, answer in zip(asked, answers, strict=True):
            with contextlib.suppress(msgspec.DecodeError):  # nobody knows, or it is another version
                reports[name] = _ANSWER.decode(answer or b"")
        return {
            "servers": sorted(reports),
            "unreachable_servers": sorted({self._name, *others} - reports.keys()),
            "contacts": self._merged(reports)[:limit],
        }

    def _merged(self, reports: dict[str, list[Contact]]) -> list[ContactView]:
        """Merge the servers' reports of each pair, the newest pair first."""
        pairs: dict[tuple[int, int], list[NotificationView]] = {}
        for server, each in reports.items():
            for one in each:
                view: NotificationView = {
                    "server": server,
                    "age_s": round(one.at, 3),
                    "state": one.state,
                }
                pairs.setdefault((one.agent, one.subject), []).append(view)
        peers = self._machine.state.peers
        views: list[ContactView] = [
            {
                "peer": peers[agent].name,
                "notified_about": peers[subject].name,
                "notifications": sorted(each, key=_age),
            }
            for (agent, subject), each in pairs.items()
            # we may lag behind the server that notified them
            if agent in peers and subject in peers
        ]
        return sorted(views, key=lambda view: _age(view["notifications"][0]))


def _age(view: NotificationView) -> float:
    return view["age_s"]

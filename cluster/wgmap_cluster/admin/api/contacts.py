"""Contacts: which peer was notified about which other peer.

Each server knows only the notifications that it sent, so a request asks all servers and merges
their reports.
"""

from operator import itemgetter
from typing import Annotated, TypeAlias

from pydantic import Field
from typing_extensions import TypedDict

from wgmap.errors import ConfigError, NotFoundError
from wgmap.identifiers import PeerNumber
from wgmap_cluster.admin.api.caller import ROOT
from wgmap_cluster.admin.api.fields import PeerName, TenantRef
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.admin.responders import Responders
from wgmap_cluster.log.interface import OperatorsLog
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Role
from wgmap_cluster.stream.messages import ContactsQuery, ContactsReply

MAX_PAIRS = 500  # in one response
ANY_PEER = PeerNumber(0)  # in a request to a server, matches every peer
UNKNOWN_PEER = PeerNumber(-1)  # matches no peer
Pairs: TypeAlias = Annotated[int, Field(ge=0, le=MAX_PAIRS, description="Maximum number of pairs.")]


class NotificationView(TypedDict):
    """One server's notification of an agent about a peer."""

    server: str
    age_s: float
    state: str  # sent; or, if an acknowledgement is missing: pending | timed_out


class ContactView(TypedDict):
    """A peer that was notified about another, because one of the two looked the other up."""

    peer: str
    notified_about: str
    tenant: str
    notifications: list[NotificationView]  # the newest first


class ContactsView(TypedDict):
    """Notifications between peers, newest first, for ``wgmap trace --from`` and the web UI."""

    servers: list[str]  # the servers that answered
    unreachable_servers: list[str]  # their notifications are missing here
    contacts: list[ContactView]


class Contacts:
    """The handler of /v1/contacts."""

    def __init__(
        self, server_name: str, machine: Machine, log: OperatorsLog, responders: Responders
    ) -> None:
        self._name = server_name
        self._machine = machine
        self._log = log
        self._responders = responders

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        return [Route("GET", "/v1/contacts", self.list_contacts, Role.READ)]

    async def list_contacts(
        self,
        peer: PeerName = "",
        other: PeerName = "",
        limit: Pairs = 100,
        tenant: TenantRef | None = None,
    ) -> ContactsView:
        """Show which peer was notified about which: the newest pairs, those of a peer, or one pair.

        A lookup informs both the initiator and the destination about each other.
        Each server knows the notifications that it sent within the TTL; servers that do not answer
        within a second are named.
        """
        if other and not peer:
            raise ConfigError("other: requires peer")
        ROOT.select_tenant(self._machine.state, tenant)  # A mistyped one would show no contacts.
        numbers = self._peer_number(peer, tenant), self._peer_number(other, tenant)
        query = ContactsQuery(0, *numbers, limit)
        others = self._log.status().others
        servers = [self._name, *(name for name, status in others.items() if status.connected)]
        reports = await self._responders.ask(None, servers, query, ContactsReply)
        return {
            "servers": sorted(reports),
            "unreachable_servers": sorted({self._name, *others} - reports.keys()),
            "contacts": self._merge(reports)[:limit],
        }

    def _peer_number(self, name: str, tenant: int | str | None) -> PeerNumber:
        try:
            return ROOT.find_peer(self._machine.state, name, tenant).number if name else ANY_PEER
        except NotFoundError:
            return UNKNOWN_PEER

    def _merge(self, reports: dict[str, ContactsReply]) -> list[ContactView]:
        """Merge the servers' lists of sent notifications by pair of peers, newest pair first."""
        pairs: dict[tuple[PeerNumber, PeerNumber], list[NotificationView]] = {}
        for server, report in reports.items():
            for contact in report.contacts:
                notification: NotificationView = {
                    "server": server,
                    "age_s": round(contact.age_s, 3),
                    "state": contact.state,
                }
                pairs.setdefault((contact.agent, contact.subject), []).append(notification)
        peers = self._machine.state.peers
        views: list[ContactView] = [
            {
                "peer": peers[agent].name,
                "notified_about": peers[subject].name,
                "tenant": self._machine.state.tenant_label(peers[agent].tenant),
                "notifications": sorted(notifications, key=itemgetter("age_s")),
            }
            for (agent, subject), notifications in pairs.items()
            # This server may lag behind the one that sent the notification.
            if agent in peers and subject in peers
        ]
        return sorted(views, key=lambda view: view["notifications"][0]["age_s"])

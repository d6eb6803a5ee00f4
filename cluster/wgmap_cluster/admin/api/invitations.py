"""Invitations, with which hosts enrol themselves: create, list and withdraw them."""

import secrets
from operator import attrgetter
from typing import Annotated

from pydantic import Field, StrictBool, StringConstraints
from typing_extensions import TypedDict

from wgmap.config import NameField, explained
from wgmap.errors import NotFoundError
from wgmap.identifiers import DEFAULT_TENANT, TenantId
from wgmap.protocol import joining
from wgmap_cluster.admin.api.caller import ROOT, Caller
from wgmap_cluster.admin.api.cluster_key import current_key
from wgmap_cluster.admin.api.executor import Execute
from wgmap_cluster.admin.api.fields import Prefixes, TenantRef, validity
from wgmap_cluster.admin.api.paging import Cursor, Page, PageSize, cut_page, scan
from wgmap_cluster.admin.api.peers import PeerSettings, SettingsView, group_finder, settings_view
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.admin.fleet import SearchWords, search_text
from wgmap_cluster.log.interface import OperatorsLog
from wgmap_cluster.membership.endpoints import invited_server
from wgmap_cluster.state import rows
from wgmap_cluster.state.commands import MAX_TUNNELS, Invite, Origin, Reason, Withdraw
from wgmap_cluster.state.invitations import end_reason, tenant_of
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.rows import Role
from wgmap_cluster.stream.notes import ClusterTime

MAX_VALID_DAYS = 366
MAX_USES = 1 << 20
NAME_PATTERN = r"^([A-Za-z0-9]|\{host\}|\{n\})([A-Za-z0-9_.-]|\{host\}|\{n\}){0,39}$"
NameTemplate = Annotated[
    str,
    StringConstraints(strict=True, pattern=NAME_PATTERN),
    explained(
        "must begin with a letter or a digit, and have up to 40 letters, digits, dots, hyphens and"
        " underscores; it may contain {host} and {n}"
    ),
]
ValidField = Annotated[int, Field(strict=True), validity(MAX_VALID_DAYS)]
PersonName = Annotated[str, Field(min_length=1, description="The name, in upper or lower case.")]
Search = Annotated[
    str,
    Field(
        max_length=100,
        description="A part of an ID, name, description, tag, tenant, person or last host.",
    ),
]
_RANDOM = secrets.SystemRandom()
_STATES = {Reason.WITHDRAWN: "withdrawn", Reason.USED: "used", Reason.EXPIRED: "expired"}


class Invitation(PeerSettings):
    """An invitation. In the name, {host} is the host's name and {n} the number in its addresses."""

    name: NameTemplate = "{host}"
    prefixes: Prefixes | None = None  # without any, each host gets the next free addresses
    tenant: TenantRef | None = None  # by default the token's tenant, or else "default"
    uses: Annotated[int, Field(strict=True, ge=1, le=MAX_USES)] = 1
    valid_s: ValidField = 3600
    replace: StrictBool = False  # the peer of this name gets the host's key and keeps its settings


class InvitationView(SettingsView):
    """An invitation in ``wgmap invitation list``. The servers do not store its secret."""

    id: str
    name: str
    for_server: bool
    tenant: str
    state: str  # open | used | expired | withdrawn
    uses: int
    joined: int
    last: str | None  # the peer that joined last
    person: str | None  # the creator, if that was a user signed in with OIDC
    expires_s: float | None  # null unless the invitation is open


class InvitedView(TypedDict):
    """The result of ``wgmap invite``."""

    id: str
    invitation: str  # the secret text for the host, which is shown only this once
    valid_s: int  # less than requested if the token or the access ends earlier


class Invitations:
    """The handlers of /v1/invitations."""

    def __init__(self, machine: Machine, log: OperatorsLog, execute: Execute) -> None:
        self._machine = machine
        self._log = log
        self._time = ClusterTime(log)
        self._execute = execute

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        return [
            Route("GET", "/v1/invitations", self.list_invitations, Role.READ, list[InvitationView]),
            Route("POST", "/v1/invitations", self.invite, Role.OPERATE),
            Route("DELETE", "/v1/invitations", self.withdraw_invitations, Role.OPERATE),
            Route("DELETE", "/v1/invitations/{invitation}", self.withdraw_invitation, Role.OPERATE),
        ]

    async def invite(self, body: Invitation, origin: Origin, caller: Caller = ROOT) -> InvitedView:
        """Create an invitation. The response is the only copy of its secret.

        A repetition makes another invitation. Only one invitation per peer name can be used, and an
        invitation with a certificate withdraws the earlier ones for its name. An invitation ends at
        the latest with the API token that made it, but outlives a sign-in.
        """
        body.check_rights(caller)
        state = self._machine.state
        if body.replace:
            tenant = caller.find_peer(state, body.name, body.tenant).tenant
        else:
            tenant = caller.find_tenant(state, body.tenant)
        return await self._create(body, origin, tenant)

    async def invite_server(self, name: str, valid_s: int, origin: Origin) -> InvitedView:
        """Create the invitation of a map server, which supersedes any earlier one for its name."""
        body = Invitation.model_construct(name=name, valid_s=valid_s)
        return await self._create(body, origin, server=name)

    async def _create(
        self, body: Invitation, origin: Origin, tenant: TenantId = DEFAULT_TENANT, server: str = ""
    ) -> InvitedView:
        cluster_key = await current_key(self._machine, self._log, self._execute)
        state = self._machine.state
        others = self._log.status().others
        servers = _RANDOM.sample(list(state.servers.values()), len(state.servers))
        # A server that is not connected may never have been started.
        connected = {origin.server, *(name for name, other in others.items() if other.connected)}
        servers.sort(key=lambda row: row.retiring or row.name not in connected)
        chosen = servers[: joining.MAX_SERVERS]
        secret = secrets.token_bytes(16)
        wall_s = int(self._time.unix_time())
        valid_s = body.valid_s
        token = state.token(origin.token) if origin.token else None
        if token is not None and token.expires_at is not None:
            valid_s = min(valid_s, max(token.expires_at - wall_s, 0))
        if body.until:
            valid_s = min(valid_s, max(body.until - wall_s, 0))
        tunnels = min(body.uses, MAX_TUNNELS)
        control_network = int.from_bytes(state.cluster.control_prefix[1:9])
        invitation = joining.Invitation(
            secret,
            wall_s + valid_s,
            tunnels,
            control_network,
            tuple(map(invited_server, chosen)),
            cluster_key,
            server=server,
        )
        command = Invite(
            id=secrets.token_hex(4),
            name=body.name,
            tenant=tenant,
            spec=body.merge_into(PeerSpec(), group_finder(state, tenant)),
            keys=tuple(bytes(key.public) for key in invitation.private_keys()),
            valid_s=valid_s,
            uses=body.uses,
            replaces=body.replace,
            origin=origin,
            for_server=bool(server),
        )
        await self._execute(command)
        return {"id": command.id, "invitation": invitation.write(), "valid_s": valid_s}

    async def list_invitations(
        self,
        tenant: TenantRef | None = None,
        search: Search = "",
        after: Cursor | None = None,
        limit: PageSize | None = None,
        caller: Caller = ROOT,
    ) -> Page[InvitationView]:
        """List the open invitations, and those that ended within the last day.

        With `search`, `after` or `limit` they are in the order of their IDs.
        """
        state = self._machine.state
        selected = caller.select_tenant(state, tenant)
        wanted = SearchWords(search)
        by_id = attrgetter("id")
        if selected is None:
            visible = list(state.invitations.values())
        else:
            own = (state.invitations[key] for key in state.invitation_index.oldest_first(selected))
            visible = [row for row in own if tenant_of(row) == selected]
        if not wanted and after is None and limit is None:
            return Page(map(self._view, visible), len(visible))

        def matches(row: rows.Invitation) -> bool:
            names = row.id, row.name, state.tenant_label(row.tenant), row.person, row.last
            texts = *names, row.spec.description, *row.spec.tags
            return wanted.are_in(search_text(*filter(None, texts)))

        found, total = await scan(visible, matches, by_id, after)
        page, cursor = cut_page(found, limit, by_id)
        return Page(map(self._view, page), total, cursor)

    async def withdraw_invitation(
        self, invitation: NameField, origin: Origin, caller: Caller = ROOT
    ) -> InvitationView:
        """Withdraw an invitation. Hosts that have joined with it stay enrolled."""
        row = self._machine.state.invitations.get(invitation)
        if caller.is_tenant and (row is None or not caller.sees(tenant_of(row))):
            raise NotFoundError(f"{Reason.NO_INVITATION}: {invitation}")
        await self._execute(Withdraw(invitation, origin))
        return self._view(self._machine.state.invitations[invitation])

    async def withdraw_invitations(
        self, person: PersonName, origin: Origin, caller: Caller = ROOT
    ) -> list[InvitationView]:
        """Withdraw all open invitations that a person has made. After an error, repeat this."""
        state = self._machine.state
        visible = (row for row in state.invitations.values() if caller.sees(tenant_of(row)))
        made = (row for row in visible if row.person.casefold() == person.casefold())
        open_ids = [row.id for row in made if not end_reason(state, row)]
        return [await self.withdraw_invitation(each, origin, caller) for each in open_ids]

    def _view(self, row: rows.Invitation) -> InvitationView:
        state = self._machine.state
        closed = end_reason(state, row)
        return {
            "id": row.id,
            "name": row.name,
            "for_server": row.for_server,
            "tenant": state.tenant_label(row.tenant),
            **settings_view(row.spec, row.tenant, state),
            "state": _STATES[closed[0]] if closed else "open",
            "uses": row.uses,
            "joined": row.joined,
            "last": row.last or None,
            "person": row.person or None,
            "expires_s": None if closed else row.expires - state.cluster.clock,
        }

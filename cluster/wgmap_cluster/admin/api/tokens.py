"""Tokens for the API over TCP: create, list, revoke and resume them, and show the caller's own."""

import re
from operator import attrgetter
from typing import Annotated, Literal, Self, TypeAlias

from pydantic import AfterValidator, Field, model_validator
from typing_extensions import TypedDict

from wgmap.config import Section
from wgmap.errors import NotFoundError
from wgmap.identifiers import TenantId
from wgmap_cluster.admin import tokens
from wgmap_cluster.admin.api.caller import ROOT, Caller
from wgmap_cluster.admin.api.confirmations import Confirmations, ConfirmedView
from wgmap_cluster.admin.api.executor import Execute
from wgmap_cluster.admin.api.fields import GatewayName, SeatNumber, TenantRef, validity
from wgmap_cluster.admin.api.paging import Cursor, Page, PageSize, cut_page, scan
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.admin.fleet import Fleet, SearchWords, search_text
from wgmap_cluster.log.interface import OperatorsLog
from wgmap_cluster.state.changes import format_time
from wgmap_cluster.state.commands import (
    MAX_RESUMED,
    MAX_REWRITTEN_INVITATIONS,
    CreateToken,
    KeepInvitations,
    Origin,
    ResumeTokens,
    RevokeToken,
)
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Role, Token
from wgmap_cluster.stream.notes import ClusterTime

MAX_VALID_DAYS = 3660
_NAME_PATTERN = "[A-Za-z0-9][A-Za-z0-9_-]{0,62}"  # A dot ends the name in the token's text.


def _check_name(name: str) -> str:
    if not re.fullmatch(_NAME_PATTERN, name):
        raise ValueError(f"{name!r:.80}: a token's name has 1 to 63 letters, digits, - and _")
    return name


TokenName: TypeAlias = Annotated[
    str, AfterValidator(_check_name), Field(json_schema_extra={"pattern": f"^{_NAME_PATTERN}$"})
]
Search: TypeAlias = Annotated[
    str, Field(max_length=100, description="A part of a token's name, tenant or role.")
]
KeepsInvitations: TypeAlias = Annotated[
    bool, Field(description="Do not withdraw the invitations that were made with the token.")
]
OnlySuspended: TypeAlias = Annotated[
    bool, Field(description="Only the tokens that are suspended since a restore.")
]


class NewToken(Section):
    """A token to create. Without a tenant it is for the whole cluster."""

    name: TokenName
    role: Literal["read", "operate", "admin", "gateway"]
    tenant: TenantRef | None = None
    valid_s: Annotated[int, Field(strict=True), validity(MAX_VALID_DAYS)] | None = None
    gateway: GatewayName | None = None  # for a machine of this shared gateway
    seat: SeatNumber | None = None  # of that machine; a seat has one token

    @model_validator(mode="after")
    def _check(self) -> Self:
        given = self.role == "gateway", self.gateway is not None, self.seat is not None
        if any(given) and not all(given):
            raise ValueError("give --role gateway, --gateway and --seat together")
        if self.gateway is not None and self.tenant is not None:
            raise ValueError("a gateway's token cannot be limited to a tenant")
        return self


class Resumption(Section):
    """The suspended tokens to resume."""

    names: tuple[TokenName, ...] | None = None  # null: all


class ResumedView(TypedDict):
    """The result of ``wgmap token resume``."""

    resumed: list[str]


class RightsView(TypedDict):
    """The principal of a request: its name, role and tenant."""

    name: str
    role: str  # read | operate | admin | gateway
    tenant: str | None  # the only tenant that the principal sees; null: the whole cluster


class TokenView(RightsView):
    """A token in ``wgmap token list``. The servers store only a hash of its secret."""

    expires: str | None  # RFC 3339; null: never
    expired: bool
    gateway: str | None  # of a token with the role gateway
    seat: int | None  # likewise
    suspended: bool  # since a restore, until it is resumed


class CreatedTokenView(TokenView):
    """The result of ``wgmap token create``."""

    token: str  # the secret, which is shown only this once
    unconfirmed: list[str]  # servers that may not know it yet


class Tokens:
    """The handlers of /v1/tokens, /v1/resume-tokens and /v1/whoami."""

    def __init__(
        self,
        machine: Machine,
        log: OperatorsLog,
        execute: Execute,
        confirmations: Confirmations,
        fleet: Fleet,
    ) -> None:
        self._fleet = fleet
        self._machine = machine
        self._time = ClusterTime(log)
        self._execute = execute
        self._confirmations = confirmations

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        return [
            Route("GET", "/v1/whoami", self.show_caller, Role.READ),
            Route("GET", "/v1/tokens", self.list_tokens, Role.ADMIN, list[TokenView]),
            Route("POST", "/v1/tokens", self.create_token, Role.ADMIN),
            Route("POST", "/v1/resume-tokens", self.resume_tokens, Role.ADMIN),
            Route("DELETE", "/v1/tokens/{name}", self.revoke_token, Role.ADMIN),
        ]

    def show_caller(self, origin: Origin, caller: Caller = ROOT) -> RightsView:
        """Show the name, the role and the tenant of the caller."""
        return self._rights_view(origin.operator, caller.role, caller.tenant)

    async def list_tokens(
        self,
        *,
        search: Search = "",
        tenant: TenantRef | None = None,
        suspended: OnlySuspended = False,
        after: Cursor = "",
        limit: PageSize | None = None,
    ) -> Page[TokenView]:
        """List the tokens by name, without their secrets: all, or a page if `limit` is given."""
        state = self._machine.state
        selected = ROOT.select_tenant(state, tenant)
        wanted = SearchWords(search)
        by_name = attrgetter("name")

        def matches(token: Token) -> bool:
            if suspended and not token.suspended:
                return False
            label = "" if token.tenant is None else state.tenant_label(token.tenant)
            return wanted.are_in(search_text(token.name, label, token.role.name))

        if selected is not None:
            own = [state.tokens[name] for name in state.tenant_index.keys(selected, "token")]
            found, total = await scan(own, matches, by_name, after)
        elif wanted or suspended or limit is None:
            found, total = await scan(list(state.tokens.values()), matches, by_name, after)
        else:
            found = (state.tokens[name] for name in self._fleet.token_names(after, limit + 1))
            total = len(state.tokens)
        page, cursor = cut_page(found, limit, by_name)
        return Page(map(self._view, page), total, cursor)

    async def create_token(self, body: NewToken, origin: Origin) -> CreatedTokenView:
        """Create a token. The response is the only copy of its secret; a repetition gets 409."""
        tenant = ROOT.select_tenant(self._machine.state, body.tenant)
        expires_at = None if body.valid_s is None else self._time.deadline(body.valid_s)
        role = tokens.ROLES[body.role]
        secret, token = tokens.make(
            body.name, role, tenant, expires_at, body.gateway or "", body.seat or 0
        )
        command = CreateToken(token, origin)
        result = await self._confirmations.execute(command, token.name, for_agents=False)
        return {**self._view(token), "token": secret, "unconfirmed": result["unconfirmed"]}

    async def revoke_token(
        self, name: TokenName, origin: Origin, keep_invitations: KeepsInvitations = False
    ) -> ConfirmedView:
        """Revoke a token, and list the servers that have applied the revocation.

        A server that has not applied it within twice the staleness limit has lost its lease, and
        shows clients with a token nothing but its own status.
        """
        if keep_invitations:
            await self._keep_invitations(name, origin)
        return await self._confirmations.execute(RevokeToken(name, origin), name, for_agents=False)

    async def resume_tokens(self, body: Resumption, origin: Origin) -> ResumedView:
        """Resume the tokens that a restore has suspended: all, or those in `names`."""
        state = self._machine.state
        suspended = state.tenant_index.suspended_tokens
        wanted = suspended if body.names is None else set(body.names)
        if unknown := wanted.difference(state.tokens):
            raise NotFoundError(f"no such token: {min(unknown)}; see wgmap token list")
        names = sorted(wanted & suspended)
        for start in range(0, len(names), MAX_RESUMED):
            await self._execute(ResumeTokens(tuple(names[start : start + MAX_RESUMED]), origin))
        return {"resumed": names}

    async def _keep_invitations(self, name: str, origin: Origin) -> None:
        invitations = self._machine.state.invitations.values()
        made = tuple(row.id for row in invitations if row.token and row.token.name == name)
        for start in range(0, len(made), MAX_REWRITTEN_INVITATIONS):
            batch = made[start : start + MAX_REWRITTEN_INVITATIONS]
            await self._execute(KeepInvitations(batch, origin))

    def _rights_view(self, name: str, role: Role, tenant: TenantId | None) -> RightsView:
        return {
            "name": name,
            "role": role.name.lower(),
            "tenant": None if tenant is None else self._machine.state.tenant_label(tenant),
        }

    def _view(self, token: Token) -> TokenView:
        expires_at = token.expires_at
        return {
            **self._rights_view(token.name, token.role, token.tenant),
            "expires": format_time(expires_at) if expires_at else None,
            "expired": tokens.has_expired(token, self._time.unix_time()),
            "gateway": token.gateway or None,
            "seat": token.seat or None,
            "suspended": token.suspended,
        }

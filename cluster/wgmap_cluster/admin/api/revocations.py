"""Suspend, resume, revoke and delete peers, and list the revocations that this has caused."""

from bisect import bisect_right
from itertools import accumulate
from typing import Annotated, TypeAlias

from pydantic import Field
from typing_extensions import TypedDict

from wgmap.clock import now
from wgmap.config import NameField
from wgmap.errors import ConflictError, UnavailableError
from wgmap.limits.token_bucket import Rate, RateLimiter
from wgmap_cluster.admin.api.caller import ROOT, Caller
from wgmap_cluster.admin.api.confirmations import Confirmations, ConfirmedView
from wgmap_cluster.admin.api.fields import Number, TenantRef, format_key, format_prefixes
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.admin.health import group_warnings
from wgmap_cluster.admin.responders import Responders
from wgmap_cluster.admin.unconfirmed import UnconfirmedHostView, host_views, wait_for_hosts
from wgmap_cluster.state.commands import Command, DeletePeer, Origin, Revoke, SetSuspended
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Peer, Revocation, Role
from wgmap_cluster.state.state import State
from wgmap_cluster.stream.notes import ClusterTime

MAX_TENANT_PREFIXES = 4000  # in one response, which is built without yielding
MAX_REVOCATIONS = 1000  # in one response
# Revocations of each tenant at each server. All agents of the cluster follow the numbers
# of revocations, which have 32 bits.
TENANT_RATE = Rate(per_s=1.0, burst=20_000)
RevocationLimit: TypeAlias = Annotated[int, Field(ge=1, le=MAX_REVOCATIONS)]


class RevocationView(TypedDict):
    """A numbered revocation, which tells agents to drop a peer."""

    number: int
    peer: str
    tenant: str
    cause: str  # revoked | suspended | deleted | moved
    prefixes: list[str]
    key: str | None  # the peer's last data key


class RevocationsView(TypedDict):
    """The revocations after a number. ``last`` is the newest number that the caller can see."""

    last: int
    more: bool  # whether to ask again, from the last number in this response
    revocations: list[RevocationView]


class AccessView(ConfirmedView):
    """The result of suspending, resuming, revoking or deleting a peer."""

    # The hosts that had a tunnel to the peer, and have not confirmed; null if that is unknown.
    unconfirmed_hosts: list[UnconfirmedHostView] | None
    warnings: list[str]  # about groups that have no active member


class Revocations:
    """The handlers that end a peer's access or restore it, and that of /v1/revocations."""

    def __init__(
        self,
        machine: Machine,
        confirmations: Confirmations,
        responders: Responders,
        time: ClusterTime,
    ) -> None:
        self._time = time
        self._responders = responders
        self._machine = machine
        self._confirmations = confirmations
        self._tenant_limit = RateLimiter(TENANT_RATE)

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        return [
            Route("POST", "/v1/peers/{name}/suspend", self.suspend_peer, Role.OPERATE),
            Route("POST", "/v1/peers/{name}/resume", self.resume_peer, Role.OPERATE),
            Route("POST", "/v1/peers/{name}/revoke", self.revoke_peer, Role.OPERATE),
            Route("DELETE", "/v1/peers/{name}", self.delete_peer, Role.OPERATE),
            Route("GET", "/v1/revocations", self.list_revocations, Role.READ),
        ]

    async def suspend_peer(
        self,
        name: NameField,
        origin: Origin,
        revision: int | None = None,
        tenant: TenantRef | None = None,
        caller: Caller = ROOT,
    ) -> AccessView:
        """Cut a peer off until it is resumed. It keeps its name, its addresses and its key."""
        peer = self._find(caller, name, tenant)
        command = SetSuspended(peer.name, peer.tenant, True, origin, revision)
        return await self._execute(command, peer, caller)

    async def resume_peer(
        self,
        name: NameField,
        origin: Origin,
        revision: int | None = None,
        tenant: TenantRef | None = None,
        caller: Caller = ROOT,
    ) -> AccessView:
        """Resume a suspended peer, which restores its access."""
        peer = self._find(caller, name, tenant)
        if peer.spec.has_ended(self._time.unix_time()):
            raise ConflictError(f"the end date of {peer.name} has come; first give it another")
        command = SetSuspended(peer.name, peer.tenant, False, origin, revision)
        return await self._execute(command, peer, caller)

    async def revoke_peer(
        self,
        name: NameField,
        origin: Origin,
        revision: int | None = None,
        tenant: TenantRef | None = None,
        caller: Caller = ROOT,
    ) -> AccessView:
        """Bar a peer's key permanently, and list the servers and hosts that have not confirmed it.

        The request ends when all servers, and all reachable hosts that had a tunnel to the peer,
        have confirmed it, or after twice the staleness limit. By then a server that has not applied
        it no longer answers authoritatively.
        """
        peer = self._find(caller, name, tenant)
        command = Revoke(peer.name, origin, revision, peer.tenant)
        return await self._execute(command, peer, caller)

    async def delete_peer(
        self,
        name: NameField,
        origin: Origin,
        revision: int | None = None,
        tenant: TenantRef | None = None,
        caller: Caller = ROOT,
    ) -> AccessView:
        """Cut a peer off, and free its name and addresses. A repetition gets the status 404."""
        peer = self._find(caller, name, tenant)
        command = DeletePeer(peer.name, peer.tenant, origin, revision)
        return await self._execute(command, peer, caller)

    async def _execute(self, command: Command, peer: Peer, caller: Caller) -> AccessView:
        deadline = now() + self._confirmations.timeout_s
        result = await self._confirmations.execute(command, peer.name, for_agents=True)
        hosts: list[UnconfirmedHostView] | None = []
        if not isinstance(command, SetSuspended) or command.suspended:
            payer = caller.tenant if caller.is_tenant else None
            servers = result["confirmed"]
            found, answers = await wait_for_hosts(self._responders, servers, peer, payer, deadline)
            hosts = host_views(self._machine.state, found, answers)
        warnings = group_warnings(self._machine.state, peer.number, peer.spec.group)
        return {**result, "unconfirmed_hosts": hosts, "warnings": warnings}

    def _find(self, caller: Caller, name: str, tenant: int | str | None) -> Peer:
        """Count a request against the tenant's rate limit, and return the named peer."""
        if caller.is_tenant and not self._tenant_limit.allows(caller.tenant, now()):
            raise UnavailableError(
                "not done: this tenant suspends and deletes peers too often; try again later"
            )
        return caller.find_peer(self._machine.state, name, tenant)

    def list_revocations(
        self, since: Number = 0, limit: RevocationLimit = MAX_REVOCATIONS, caller: Caller = ROOT
    ) -> RevocationsView:
        """List the revocations after a number, oldest first. Each tenant keeps 10,000."""
        state = self._machine.state
        if caller.is_tenant:
            numbers = state.revocation_numbers.get(caller.tenant, [])
            start = bisect_right(numbers, since)
            rows = [state.revocations[number] for number in numbers[start : start + limit + 1]]
            last = numbers[-1] if numbers else 0
            prefixes = list(accumulate(len(row.prefixes) for row in rows))
            limit = min(limit, bisect_right(prefixes, MAX_TENANT_PREFIXES))
        else:
            rows = list(state.revoked_since(since, limit + 1))
            last = state.cluster.last_revocation
        views = [_revocation_view(row, state) for row in rows[:limit]]
        return {"last": last, "more": len(rows) > limit, "revocations": views}


def _revocation_view(row: Revocation, state: State) -> RevocationView:
    return {
        "number": row.number,
        "peer": row.name,
        "tenant": state.tenant_label(row.tenant),
        "cause": row.cause.value,
        "prefixes": format_prefixes(row.prefixes),
        "key": format_key(row.data_key),
    }

"""Checks and adds the rows of an import: tenants with their groups, devices and hosts.

A check runs the same steps as the import itself. Its commands go into a ``Transaction`` on this
process's copy of the state, which is rolled back before any other task runs. So a row sees the rows
before it, and gets the very refusal that the log would give.

Every row can be repeated: what exists is left as it is. Start reading at ``_Run.add``.
"""

import asyncio
import secrets
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from itertools import groupby
from typing import Annotated, Literal, Self, TypeAlias

from msgspec.structs import replace
from pydantic import Field, StrictBool, model_validator
from typing_extensions import TypedDict

from wgmap.config import Section
from wgmap.errors import (
    ConfigError,
    ConflictError,
    ForbiddenError,
    LimitError,
    TooFastError,
    UnavailableError,
    WgmapError,
)
from wgmap.identifiers import NO_PEER, TenantId
from wgmap.wg.keys import KEY_BYTES
from wgmap_cluster.admin import device_config, metering
from wgmap_cluster.admin.api.caller import ROOT, Caller
from wgmap_cluster.admin.api.devices import NewDevice
from wgmap_cluster.admin.api.executor import Execute, error_for
from wgmap_cluster.admin.api.fields import (
    Description,
    Number,
    Prefixes,
    TenantName,
    format_key,
    pack_prefixes,
)
from wgmap_cluster.admin.api.gateways import place_command
from wgmap_cluster.admin.api.groups import NewGroup
from wgmap_cluster.admin.api.invitations import Invitation, Invitations
from wgmap_cluster.admin.api.peers import Enrolment, find_group, group_finder, new_peer
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.peer_config.device_file import FileOptions, FileView, OptionsView
from wgmap_cluster.state import commands, placements, searches
from wgmap_cluster.state.commands import Command, Done, Enrol, NewPeer, Origin, Reason
from wgmap_cluster.state.invitations import end_reason
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.peers import check_peer_quota
from wgmap_cluster.state.pools import Pool, default_ranges
from wgmap_cluster.state.prefixes import is_covered
from wgmap_cluster.state.quota import peer_limit
from wgmap_cluster.state.rows import ANY_GATEWAY, Cause, Peer, Role, Tenant
from wgmap_cluster.state.rules import decide
from wgmap_cluster.state.state import State
from wgmap_cluster.state.transaction import Transaction

MAX_ROWS = 100  # in one request, whose check holds the event loop for about 50 ms
TENANTS_AT_A_TIME = 25  # whose commands can share an entry of the log
Outcome: TypeAlias = Literal["added", "unchanged", "deleted", "refused", "skipped"]


class ImportedTenant(Section):
    """A tenant, which is added with these settings unless it exists."""

    name: TenantName
    description: Description = ""
    networks: Prefixes = ()  # that its overlay must have, besides the cluster's
    gateway_exit: StrictBool = False
    peers: Annotated[int, Field(strict=True, ge=0, lt=1 << 30)] = 0  # that its limit must allow


class ImportedDevice(NewDevice):
    """A device. With ``any_key``, one of this name counts as imported whatever its key."""

    any_key: StrictBool = False


class ImportedHost(Invitation):
    """A host to invite, unless it has joined or has an open invitation."""

    withdraw_open: StrictBool = False  # whether that invitation's secret was lost


class Row(Section):
    """One thing to add: exactly one of these."""

    tenant: ImportedTenant | None = None
    group: NewGroup | None = None
    device: ImportedDevice | None = None
    host: ImportedHost | None = None
    peer: Enrolment | None = None

    @model_validator(mode="after")
    def _check(self) -> Self:
        if sum(value is not None for _, value in self) != 1:
            raise ValueError("give one of tenant, group, device, host and peer")
        return self

    @property
    def tenant_name(self) -> int | str | None:
        """The tenant that the row adds, or adds to."""
        peer = self.group or self.device or self.host or self.peer
        return self.tenant.name if self.tenant else peer.tenant if peer else None


class Earlier(Section):
    """What the earlier requests of a check would have added, for the limits that span them."""

    placements: Number = 0  # on shared gateways
    peers: Number = 0  # in the tenant of this request's first row
    devices: Number = 0  # likewise


class Rows(Section):
    """A part of an import. The rows of one tenant follow each other."""

    rows: Annotated[tuple[Row, ...], Field(min_length=1, max_length=MAX_ROWS)]
    dry_run: StrictBool = False
    with_deleted: StrictBool = False  # whether to add what was deleted again
    earlier: Earlier = Earlier()


class FileValues(TypedDict):
    """The values from which a client renders a device's file."""

    device_key: str | None
    file: FileView
    file_options: OptionsView


class RowView(TypedDict):
    """What became of a row, or would. It is "skipped" if its tenant or group was refused."""

    outcome: Outcome
    detail: str  # the reason of a refusal, or how the existing peer differs
    status: int | None  # of a refusal, as a request of its own would have had it
    placed: bool  # whether it has put its tenant on a shared gateway
    device: FileValues | None
    invitation: str | None


def _result(outcome: Outcome, detail: str = "", status: int | None = None) -> RowView:
    return RowView(
        outcome=outcome, detail=detail, status=status, placed=False, device=None, invitation=None
    )


_Invite: TypeAlias = Callable[[Invitation, TenantId], Awaitable[str | None]]


class Imports:
    """The handler of /v1/imports/rows."""

    def __init__(self, machine: Machine, execute: Execute, invitations: Invitations) -> None:
        self._machine = machine
        self._execute = execute
        self._invitations = invitations

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        return [Route("POST", "/v1/imports/rows", self.import_rows, Role.OPERATE)]

    async def import_rows(self, body: Rows, origin: Origin, caller: Caller = ROOT) -> list[RowView]:
        """Add tenants, groups and devices, and invite hosts; or with `dry_run` only check them.

        Each row has a result of its own, and a refused row does not stop the other tenants' rows.
        A new tenant needs the role `admin`. The response is the only copy of the invitations.
        """
        by_tenant = [list(rows) for _, rows in groupby(body.rows, lambda row: row.tenant_name)]
        if body.dry_run:
            return await self._check(body, by_tenant, origin, caller)

        async def invite(host: Invitation, _tenant: TenantId) -> str:
            return (await self._invitations.invite(host, origin, caller))["invitation"]

        run = _Run(self._machine, body, origin, caller, self._execute, invite)
        slots = asyncio.Semaphore(TENANTS_AT_A_TIME)
        results: list[list[RowView]] = [[] for _ in by_tenant]

        async def add(position: int) -> None:
            async with slots:
                results[position] = await run.add(by_tenant[position], Earlier())

        await metering.gather(*map(add, range(len(by_tenant))))
        return [view for views in results for view in views]

    async def _check(
        self, body: Rows, by_tenant: list[list[Row]], origin: Origin, caller: Caller
    ) -> list[RowView]:
        """Run the rows in a transaction. Nothing in here suspends, so no other task sees that."""
        state = self._machine.state
        transaction = Transaction(state)

        async def execute(command: Command) -> Done:
            try:
                search = searches.complete(state, commands.decode(commands.encode(command)))
                while (completed := searches.advance(search)) is None:
                    pass
                applied = decide(state, completed)
            except commands.CommandError as error:
                raise ConfigError(str(error)) from error
            for row in applied.rows:
                transaction.put(row)
            return Done(applied.subjects)

        async def invite(host: Invitation, tenant: TenantId) -> None:
            spec = host.merge_into(PeerSpec(), group_finder(state, tenant))
            keys = (secrets.token_bytes(KEY_BYTES),)
            values = host.name, tenant, spec, keys, host.valid_s, host.uses, host.replace
            await execute(commands.Invite(secrets.token_hex(4), *values, origin))

        run = _Run(self._machine, body, origin, caller, execute, invite)
        views: list[RowView] = []
        try:
            for rows in by_tenant:
                earlier = Earlier(placements=body.earlier.placements) if views else body.earlier
                views += await run.add(rows, earlier)
        finally:
            transaction.roll_back()
        return views


class _Run:
    """The steps of one request, with the functions that carry them out or only try them."""

    def __init__(
        self,
        machine: Machine,
        body: Rows,
        origin: Origin,
        caller: Caller,
        execute: Execute,
        invite: _Invite,
    ) -> None:
        self._machine = machine
        self._with_deleted = body.with_deleted
        self._origin = origin
        self._caller = caller
        self._execute = execute
        self._invite = invite
        self._placing = asyncio.Lock()  # Two tenants must not both choose a gateway's last slot.
        self._ended: dict[TenantId, dict[str, Cause]] = {}  # by the peers' names in lower case
        self._deleted_tenants: set[str] | None = None

    @property
    def _state(self) -> State:
        return self._machine.state

    async def add(self, rows: Iterable[Row], earlier: Earlier) -> list[RowView]:
        """Add the rows of one tenant in their order, and return their results."""
        views: list[RowView] = []
        of_rest: Outcome | None = None
        for row in rows:
            try:
                view = _result(of_rest) if of_rest else await self._add(row, earlier)
            except (UnavailableError, TooFastError):
                raise
            except commands.RefusedError as error:
                view = _refusal(error_for(error.refused))
            except WgmapError as error:
                view = _refusal(error)
            if (row.tenant or row.group) and view["outcome"] in ("refused", "deleted"):
                of_rest = "skipped" if view["outcome"] == "refused" else "deleted"
            views.append(view)
        return views

    async def _add(self, row: Row, earlier: Earlier) -> RowView:
        if row.tenant:
            return await self._add_tenant(row.tenant)
        tenant = self._caller.find_tenant(self._state, row.tenant_name)
        if row.peer:
            new = new_peer(row.peer, self._state, self._caller)
            if not new.spec.ephemeral and self._was_ended(tenant, new.name, Cause.DELETED):
                return _result("deleted")
            return await self._enrol(new, earlier)
        if self._state.is_signed(tenant):
            raise ConflictError("a signed tenant takes no import; use wgmap invite and device add")
        if row.group:
            return await self._add_group(row.group, tenant)
        if row.device:
            return await self._add_device(row.device, tenant, earlier)
        assert row.host is not None, "the model has checked that"
        return await self._add_host(row.host, tenant, earlier)

    async def _add_tenant(self, new: ImportedTenant) -> RowView:
        state = self._state
        existing = state.tenant_named(new.name)
        if existing is not None and self._caller.sees(existing.number):
            return _result("unchanged")
        self._caller.forbid_tenant("add a tenant")
        if self._deleted_tenants is None:
            self._deleted_tenants = {row.name for row in state.deleted_tenants.values()}
        if new.name in self._deleted_tenants and not self._with_deleted:
            return _result("deleted")
        if self._caller.role < Role.ADMIN:
            raise ForbiddenError(f"tenant {new.name} is new, and to add it needs the role admin")
        command = commands.SetTenant(
            None, self._origin, name=new.name, description=new.description or None
        )
        if new.gateway_exit:
            command = replace(command, gateway_exit=True)
        if new.peers > (peer_limit(Tenant(TenantId(1))) or 0):
            command = replace(command, max_peers=2 * new.peers)
        common = state.cluster.overlay
        if own := [each for each in pack_prefixes(new.networks) if not is_covered(each, common)]:
            # By default a LAN could become a pool.
            pools = default_ranges(common), placements.default_pool(common)
            command = replace(command, overlay=(*common, *own), pool=pools[0], device_pool=pools[1])
        await self._execute(command)
        return _result("added")

    async def _add_group(self, new: NewGroup, tenant: TenantId) -> RowView:
        spec = new.merge_into(PeerSpec())
        existing = self._present(tenant, new.name)
        if existing and existing.spec.as_group and existing.spec.stock_key == spec.stock_key:
            return _result("unchanged")
        if self._was_ended(tenant, new.name, Cause.DELETED, Cause.REVOKED):
            return _result("deleted")
        return await self._enrol(NewPeer(new.name, tenant, spec), Earlier())

    async def _add_device(self, new: ImportedDevice, tenant: TenantId, earlier: Earlier) -> RowView:
        if self._was_ended(tenant, new.name, Cause.DELETED, Cause.REVOKED):
            return _result("deleted")
        existing = self._present(tenant, new.name)
        if existing is None:
            is_placed = await self._place_if_needed(new, tenant, earlier)
            group = self._choose_group(new.group, tenant)
            _check_pool(self._state, group, earlier.devices)
            spec = device_config.storable(new.spec(group.number), self._state)
            view = await self._enrol(NewPeer(new.name, tenant, spec), earlier)
            view["placed"] = is_placed
        elif existing.spec.is_device and (new.any_key or existing.spec.device_key == new.key):
            spec = replace(new.spec(existing.spec.group), device_key=existing.spec.device_key)
            view = _result("unchanged", "it has other values than the file, and keeps them")
            with suppress(ConflictError):
                spec = device_config.storable(spec, self._state)
                view = await self._enrol(NewPeer(existing.name, tenant, spec), earlier)
        else:
            what = "another key" if existing.spec.is_device else f"a {existing.spec.kind}"
            raise ConflictError(f"{Reason.NAME_TAKEN}: {existing.name} is in use, by {what}")
        device = self._present(tenant, new.name)
        if device is not None and self._state.group_of(device):
            options = FileOptions.of(device.spec.file) if existing else new.options()
            values = device_config.values(device, self._state, options.endpoint)
            key = format_key(device.spec.device_key)
            view["device"] = {"device_key": key, "file": values, "file_options": options.view()}
        return view

    async def _add_host(self, new: ImportedHost, tenant: TenantId, earlier: Earlier) -> RowView:
        new.check_rights(self._caller)
        state = self._state
        if existing := self._present(tenant, new.name):
            if not existing.spec.is_host:
                kind = existing.spec.kind
                raise ConflictError(f"{Reason.NAME_TAKEN}: {existing.name} is in use, by a {kind}")
            return _unchanged_host(new, existing.spec)
        if self._was_ended(tenant, new.name, Cause.DELETED, Cause.REVOKED):
            return _result("deleted")
        rows = [
            state.invitations[key]
            for key in state.invitation_index.open_for(tenant, new.name, NO_PEER)
        ]
        waiting = [row for row in rows if not end_reason(state, row)]
        if waiting and not new.withdraw_open:
            return _unchanged_host(new, waiting[0].spec)
        check_peer_quota(state, tenant, earlier.peers + 1)
        for row in waiting:
            await self._execute(commands.Withdraw(row.id, self._origin))
        return {**_result("added"), "invitation": await self._invite(new, tenant)}

    async def _enrol(self, new: NewPeer, earlier: Earlier) -> RowView:
        if earlier.peers and self._present(new.tenant, new.name) is None:
            check_peer_quota(self._state, new.tenant, earlier.peers + 1)
        done = await self._execute(Enrol((new,), self._origin))
        return _result("added" if done.count else "unchanged")

    async def _place_if_needed(self, device: NewDevice, tenant: TenantId, earlier: Earlier) -> bool:
        """Put a tenant on a shared gateway, as its first ``wgmap device add`` would."""
        async with self._placing:
            row = self._state.tenant(tenant)
            if row is None or not placements.can_be_placed(self._state, row):
                return False
            if row.gateway == ANY_GATEWAY and _gateways_of(self._state, tenant):
                return False
            gateway = placements.next_gateway(self._state, row)
            if gateway is None or device.group not in (None, gateway.name):
                return False
            gateways = self._state.gateways.values()
            slots = (each.max_tenants - len(self._state.slots_of(each.name)) for each in gateways)
            is_first = not earlier.devices  # Otherwise its own place is among the earlier ones.
            if 0 < sum(max(0, free) for free in slots) <= earlier.placements and is_first:
                advice = "add another, or raise --max-tenants with wgmap gateway set"
                raise LimitError(f"the shared gateways are full after the rows before; {advice}")
            await self._execute(place_command(tenant, gateway, self._origin))
            return is_first

    def _choose_group(self, name: str | None, tenant: TenantId) -> Peer:
        if name is not None:
            return find_group(self._state, tenant, name)
        gateways = _gateways_of(self._state, tenant)
        if not gateways:
            advice = "add a shared one with wgmap gateway add, or its own with wgmap group add"
            raise ConfigError(f"the tenant has no gateway for devices; {advice}")
        if len(gateways) > 1:
            raise ConfigError("group: it is needed, because the tenant has several gateways")
        return gateways[0]

    def _present(self, tenant: TenantId, name: str) -> Peer | None:
        peer = self._state.peer(name, tenant)
        return None if peer is None or peer.revoked else peer

    def _was_ended(self, tenant: TenantId, name: str, *causes: Cause) -> bool:
        """Return whether an operator has ended the last peer of a name, so that it stays away."""
        if self._with_deleted or self._present(tenant, name):
            return False
        if tenant not in self._ended:
            state = self._state
            rows = (state.revocations[each] for each in state.revocation_numbers.get(tenant, ()))
            self._ended[tenant] = {row.name.lower(): row.cause for row in rows}
        return self._ended[tenant].get(name.lower()) in causes


def _unchanged_host(new: ImportedHost, existing: PeerSpec) -> RowView:
    differs = new.until and new.until != existing.until
    return _result(
        "unchanged", "it has another end date than the file, and keeps it" if differs else ""
    )


def _refusal(error: WgmapError) -> RowView:
    return _result("refused", str(error), error.http_status)


def _gateways_of(state: State, tenant: TenantId) -> list[Peer]:
    groups = (state.peers[number] for number in state.tenant_index.keys(tenant, "group"))
    return [group for group in groups if group.spec.stock_key and not group.revoked]


def _check_pool(state: State, group: Peer, earlier_devices: int) -> None:
    """Raise LimitError if the devices of a check's earlier requests would have filled a pool."""
    if not earlier_devices:
        return
    pool = Pool.of(group.spec.pools)
    members = (state.peers[number] for number in state.groups.members(group.number))
    own = [each for each in group.spec.own_prefixes if each not in group.spec.pools]
    reserved = pool.count_used((*own, *(each for row in members for each in row.spec.prefixes)))
    if len(state.groups.devices(group.number)) + earlier_devices >= pool.capacity - reserved:
        advice = "give the tenant a wider --device-pool, or its group a wider prefix"
        raise LimitError(f"the pool of {group.name} is full after the rows before; {advice}")

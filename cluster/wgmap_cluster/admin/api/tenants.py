"""The tenants of a cluster: add, list, change, suspend and delete them."""

import asyncio
import re
from collections.abc import Iterator
from operator import itemgetter
from typing import Annotated, TypeAlias

from msgspec.structs import replace
from pydantic import Field, StrictBool, StringConstraints
from typing_extensions import TypedDict

from wgmap.clock import now
from wgmap.config import Section, explained
from wgmap.errors import ChangedError, ConfigError, ConflictError, UnavailableError
from wgmap.identifiers import DEFAULT_TENANT, PeerNumber, TenantId
from wgmap_cluster.admin import handoffs
from wgmap_cluster.admin.api.caller import ROOT, Caller
from wgmap_cluster.admin.api.confirmations import Confirmations, ConfirmedView
from wgmap_cluster.admin.api.executor import Execute, error_for
from wgmap_cluster.admin.api.fields import (
    MAX_TENANT,
    ClaimValue,
    Description,
    GatewayName,
    Prefixes,
    TenantName,
    TenantRef,
    UnlockPeriod,
    format_prefixes,
    pack_prefixes,
)
from wgmap_cluster.admin.api.fleet import StatusCountsView, status_counts
from wgmap_cluster.admin.api.paging import Cursor, Page, PageSize, cut_page, scan
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.admin.fleet import (
    HOSTS_OFFLINE,
    HOSTS_ONLINE,
    PEERS_PER_BATCH,
    Fleet,
    FleetEntry,
    SearchWords,
    narrow,
    natural_order,
)
from wgmap_cluster.admin.handoffs import HandoffView
from wgmap_cluster.admin.rankings import (
    Position,
    TenantEntry,
    TenantOrder,
    TenantState,
    tenant_state,
)
from wgmap_cluster.log.interface import OperatorsLog
from wgmap_cluster.peer_config.agent_config import is_outdated
from wgmap_cluster.peer_config.device_file import DEFAULT_DOMAIN
from wgmap_cluster.state.commands import (
    DeleteTenant,
    LeaveGateway,
    Origin,
    Reason,
    RefusedError,
    SetTenant,
    SuspendTenant,
)
from wgmap_cluster.state.gateways import is_silent
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.placements import can_be_placed, is_leaving
from wgmap_cluster.state.quota import byte_limit, mapping_limit, peer_limit
from wgmap_cluster.state.rows import Placement, Role, Tenant
from wgmap_cluster.state.tenants import check_deletable, etag, merge
from wgmap_cluster.state.unlocks import unlock_period_s
from wgmap_cluster.stream.notes import ClusterTime

# A deletion waits for the hosts to report their suspension: until none has done so for IDLE_WAIT_S,
# in which a notice is sent four times, and never longer than MAX_WAIT_S.
IDLE_WAIT_S = 10.0
MAX_WAIT_S = 60.0
SEAT_WAIT_S = 30.0  # after that, for a shared gateway's machines, which need about 5 s
POLL_S = 0.2
_LABEL = "[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?"

Search: TypeAlias = Annotated[
    str, Field(max_length=100, description="Words that a name or a description must contain.")
]
Order: TypeAlias = Annotated[
    TenantOrder,
    Field(
        description="By name, most peers, most offline hosts or peers, or fewest free addresses."
    ),
]
Count: TypeAlias = Annotated[int, Field(strict=True, ge=0, lt=1 << 32)]
Bytes: TypeAlias = Annotated[int, Field(strict=True, ge=0, lt=1 << 53)]
Domain: TypeAlias = Annotated[
    str,
    StringConstraints(strict=True, max_length=180, pattern=rf"^({_LABEL}(\.{_LABEL})*)?$"),
    explained("must be a DNS name in lower case, of up to 180 characters"),
]


class TenantChange(Section):
    """Changes to a tenant. Absent fields keep their values; empty or 0 selects the default.

    The defaults are the cluster's overlay, the overlay's first prefix of each family as the pool,
    1,000 peers at most, 125 KB for each allowed peer but at least 125 MB (neither limit in
    the default tenant), and the domain "wgmap".
    """

    name: TenantName | None = None
    overlay: Prefixes | None = None
    pool: Prefixes | None = None  # the ranges from which hosts that join get addresses, in order
    max_peers: Count | None = None
    max_bytes: Bytes | None = None  # of each server's memory
    max_mappings: Count | None = None
    early_packets: StrictBool | None = None
    domain: Domain | None = None  # of the names of its peers
    description: Description | None = None
    gateway: GatewayName | None = None  # a shared gateway, "auto" for the emptiest, or "none"
    gateway_exit: StrictBool | None = None  # whether that forwards to the Internet for the tenant
    device_pool: Prefixes | None = None  # of its devices there; by default the overlay's last /24
    users: ClaimValue | None = None  # the value of admin.users.tenant_claim for its owners
    unlock_s: UnlockPeriod | None = None  # for how long a sign-in unlocks; by default 12 hours

    def command(self, number: TenantId | None, origin: Origin) -> SetTenant:
        """Return the command that makes these changes. A number of None adds a tenant."""
        return SetTenant(
            number,
            origin,
            name=self.name,
            overlay=None if self.overlay is None else pack_prefixes(self.overlay),
            pool=None if self.pool is None else pack_prefixes(self.pool),
            max_peers=self.max_peers,
            max_bytes=self.max_bytes,
            max_mappings=self.max_mappings,
            early_packets=self.early_packets,
            domain=self.domain,
            description=self.description,
            gateway=self.gateway,
            gateway_exit=self.gateway_exit,
            device_pool=None if self.device_pool is None else pack_prefixes(self.device_pool),
            users=self.users,
            unlock_s=self.unlock_s,
        )


class NewTenant(TenantChange):
    """A tenant to add. Give ``instance_id`` only if plain LISP clients need a certain one."""

    name: TenantName
    instance_id: Annotated[TenantId, Field(strict=True, ge=1, le=MAX_TENANT)] | None = None


class TenantView(TypedDict):
    """A tenant in ``wgmap tenant list``."""

    name: str
    instance_id: TenantId  # in LISP messages
    state: TenantState
    suspended: bool  # also while it is being deleted
    overlay: list[str]
    own_overlay: bool  # false if it uses the cluster's overlay
    peers: int  # without the three of a shared gateway
    signed: bool  # whether one of its peers or open invitations has a certificate
    unsigned_peers: int  # that its signed hosts reject; 0 unless it is signed
    online: int  # hosts
    offline: int  # hosts, without those that never joined
    by_status: StatusCountsView
    max_peers: int | None  # null if there is no limit
    bytes: int  # of each server's memory that its rows can take
    max_bytes: int | None  # null if there is no limit
    mappings: int
    max_mappings: int
    early_packets: bool
    domain: str | None
    description: str  # empty if there is none
    pool: list[str]  # the addresses for hosts that join; if empty, the overlay
    pool_size: int  # the number of hosts that fit
    pool_free: int
    gateway: str  # the setting: a shared gateway, "auto" or "none"
    placed_on: str | None  # the shared gateway that serves it, from its first device on
    can_be_placed: bool  # whether a shared gateway awaits its first device
    gateway_exit: bool
    device_pool: list[str]  # the setting; its group has the pool that is in use
    handoff: HandoffView | None  # its link from that gateway to a router of the operator
    users: str | None  # the organization whose people may sign in as owners
    unlock_s: int
    etag: int  # new after every accepted write


class AddedTenantView(TenantView):
    """The result of ``wgmap tenant add``."""

    changed: bool  # false if it existed already, with these settings


class ChangedTenantView(TenantView):
    """The result of ``wgmap tenant set``."""

    left_gateway: str | None  # the shared gateway that this change took it off
    unconfirmed_seats: list[int]  # of that gateway; their machines may still serve it
    outdated_devices: int  # whose files lack the new overlay or domain
    warnings: list[str]  # about a quota that is below what the tenant has


class DeletedTenantView(TenantView):
    """The result of ``wgmap tenant delete``: the tenant as it was."""

    unconfirmed_hosts: int  # They have not reported that they have closed their tunnels.
    unconfirmed_seats: list[int]  # of its shared gateway; their machines may still serve it


def _require_etag(revision: int | None, row: Tenant) -> None:
    """Raise ChangedError if a request's If-Match is given, and is not the tenant's ETag."""
    if revision not in (None, etag(row)):
        raise ChangedError(f"{Reason.CHANGED}: tenant {row.name} is at tag {etag(row)}")


def _exceeded_quotas(view: TenantView) -> Iterator[str]:
    """Yield a warning for each quota that is below what a tenant has."""
    for noun, used, limit in (
        ("peers", view["peers"], view["max_peers"]),
        ("mappings", view["mappings"], view["max_mappings"]),
        ("bytes of memory", view["bytes"], view["max_bytes"]),
    ):
        if limit and used > limit:
            yield f"its {used:,} {noun} stay, but it gets no more: the quota is {limit:,}"


def _parse_cursor(cursor: str) -> Position:
    """Convert the paging cursor ``RANK,NAME`` to a sort key in the list of tenants.

    The key stays valid if the named tenant is changed or deleted.
    """
    match = re.fullmatch("(-?[0-9]+),(.+)", cursor)
    if match is None:
        raise ConfigError("after: must be the value in the header Link of the previous page")
    return int(match[1]), natural_order(match[2], DEFAULT_TENANT)


class Tenants:
    """The handlers of /v1/tenants."""

    def __init__(
        self,
        machine: Machine,
        log: OperatorsLog,
        execute: Execute,
        confirmations: Confirmations,
        fleet: Fleet,
    ) -> None:
        self._machine = machine
        self._time = ClusterTime(log)
        self._execute = execute
        self._confirmations = confirmations
        self._fleet = fleet

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        path = "/v1/tenants/{tenant}"
        return [
            Route("GET", "/v1/tenants", self.list_tenants, Role.READ, list[TenantView]),
            Route("POST", "/v1/tenants", self.add_tenant, Role.ADMIN, creates=True),
            Route("GET", path, self.show_tenant, Role.READ, etag=itemgetter("etag")),
            Route("PATCH", path, self.set_tenant, Role.ADMIN, etag=itemgetter("etag")),
            Route("POST", f"{path}/suspend", self.suspend_tenant, Role.OPERATE),
            Route("POST", f"{path}/resume", self.resume_tenant, Role.OPERATE),
            Route("DELETE", path, self.delete_tenant, Role.ADMIN),
        ]

    async def list_tenants(  # noqa: PLR0913  # one for each parameter of the query
        self,
        *,
        search: Search = "",
        state: TenantState | None = None,
        domain: Domain | None = None,
        order: Order = "name",
        after: Cursor | None = None,
        limit: PageSize | None = None,
        caller: Caller = ROOT,
    ) -> Page[TenantView]:
        """List the tenants: all, or a page if `limit` is given."""
        await self._fleet.settle(caller.tenant)
        wanted = SearchWords(search)
        start = _parse_cursor(after) if after else None
        tenants = self._fleet.tenants

        def matches(entry: TenantEntry) -> bool:
            return (
                wanted.are_in(entry.text)
                and (state is None or state == tenant_state(entry.row))
                and domain in (None, entry.row.domain)
            )

        if limit and not wanted and domain is None and caller.tenant is None:
            entries = tenants.in_order(order, state, start)
            total = tenants.count(state)
        else:
            if caller.tenant is None:
                visible = list(tenants.entries.values())
            else:
                visible = list(filter(None, [tenants.entries.get(caller.tenant)]))
            entries, total = await scan(visible, matches, lambda each: each.position(order), start)
        page, cursor = cut_page(
            entries, limit, lambda last: f"{last.position(order)[0]},{last.row.name}"
        )
        return Page((self._view(entry.row) for entry in page), total, cursor)

    async def show_tenant(self, tenant: TenantRef, caller: Caller = ROOT) -> TenantView:
        """Show a tenant. The ETag is new after every accepted write."""
        await self._fleet.settle(caller.select_tenant(self._machine.state, tenant))
        state = self._machine.state
        row = state.tenant(caller.find_tenant(state, tenant))
        assert row is not None, "it was found"
        return self._view(row)

    async def add_tenant(self, body: NewTenant, origin: Origin) -> AddedTenantView:
        """Add a tenant: 201, or 200 if it already exists with these settings."""
        command = replace(body.command(None, origin), instance_id=body.instance_id or 0)
        done = await self._execute(command)
        return {**await self.show_tenant(body.name), "changed": done.count > 0}

    async def set_tenant(
        self,
        tenant: TenantRef,
        body: TenantChange,
        origin: Origin,
        revision: int | None = None,
        is_repetition: bool = False,
    ) -> ChangedTenantView:
        """Change the settings of a tenant. If it leaves a shared gateway, wait for the machines."""
        row = self._find(tenant)
        number = row.number
        command = body.command(number, origin)
        if revision is not None:
            if not (is_repetition and merge(row, command) == row):
                _require_etag(revision, row)
            command = replace(command, if_etag=etag(row))
        old = await self.show_tenant(number)
        await self._execute(command)
        state = self._machine.state
        left = state.placement(number) if is_leaving(state, number) else None
        # A machine's counters count only while the tenant has its placement. They may hold minutes
        # of traffic, so the placement stays until the machines have reported.
        seats = await self._wait_for_seats(left)
        while is_leaving(self._machine.state, number):
            await self._execute(LeaveGateway(number, origin))
        new = await self.show_tenant(number)
        return {
            **new,
            "left_gateway": left.gateway if left else None,
            "unconfirmed_seats": seats,
            "warnings": list(_exceeded_quotas(new)),
            "outdated_devices": await self._count_outdated_devices(old, new),
        }

    async def _count_outdated_devices(self, old: TenantView, new: TenantView) -> int:
        """Count the device configs whose AllowedIPs or DNS changes with the tenant's settings."""
        has_new_overlay = set(old["overlay"]) != set(new["overlay"])
        has_new_domain = (old["domain"] or DEFAULT_DOMAIN) != (new["domain"] or DEFAULT_DOMAIN)
        if not (has_new_overlay or has_new_domain):
            return 0

        def is_affected(entry: FleetEntry) -> bool:
            spec = entry.peer.spec
            changes = (has_new_overlay and not spec.uses_exit, has_new_domain and not spec.routes)
            return any(changes) and not entry.peer.revoked

        devices = await self._fleet.select(["device"], new["instance_id"])
        return len(await narrow(devices, lambda entries: list(filter(is_affected, entries))))

    async def suspend_tenant(
        self, tenant: TenantRef, origin: Origin, revision: int | None = None
    ) -> ConfirmedView:
        """Cut all peers of a tenant off until it is resumed. Its tokens can then only read."""
        command = SuspendTenant(self._find(tenant).number, True, origin, revision)
        return await self._set_suspended(command)

    async def resume_tenant(
        self, tenant: TenantRef, origin: Origin, revision: int | None = None
    ) -> ConfirmedView:
        """Resume a suspended tenant. Peers that were suspended individually stay suspended."""
        command = SuspendTenant(self._find(tenant).number, False, origin, revision)
        return await self._set_suspended(command)

    def _find(self, tenant: int | str) -> Tenant:
        state = self._machine.state
        row = state.tenant(ROOT.find_tenant(state, tenant))
        assert row is not None, "it was found"
        return row

    async def _set_suspended(self, command: SuspendTenant) -> ConfirmedView:
        name = self._machine.state.tenant_label(command.tenant)
        return await self._confirmations.execute(command, name, for_agents=True)

    async def delete_tenant(
        self,
        tenant: TenantRef,
        origin: Origin,
        with_peers: bool = False,
        revision: int | None = None,
    ) -> DeletedTenantView:
        """Delete a tenant with its invitations and tokens; 409 while it has peers.

        With `with_peers` its peers go too. It is suspended first, and deleted once its last usage
        has been reported. Repeat a request that was interrupted.
        """
        row = self._find(tenant)
        number = row.number
        # An interrupted deletion has suspended the tenant, and is repeated with the earlier ETag.
        if revision != etag(replace(row, suspended=False)):
            _require_etag(revision, row)
        try:
            check_deletable(self._machine.state, row, with_peers=with_peers)
        except RefusedError as error:
            raise error_for(error.refused) from error
        view = await self.show_tenant(number)
        # The machines may hold minutes of usage, even of a tenant whose last peer has gone. A
        # suspension makes them report it, for the totals in the audit trail.
        if not row.suspended:
            await self._execute(SuspendTenant(number, True, origin))
        hosts = await self._wait_for_hosts(number)
        seats = await self._wait_for_seats(self._machine.state.placement(number))
        await self._confirmations.wait_for_relay_usage()
        try:
            await self._delete_rows(row, origin, with_peers=with_peers)
        except UnavailableError as error:
            advice = f"to keep it, run wgmap tenant resume {row.name}"
            raise UnavailableError(f"{error}. It is suspended now; {advice}") from error
        return {**view, "unconfirmed_hosts": hosts, "unconfirmed_seats": seats}

    async def _delete_rows(self, before: Tenant, origin: Origin, *, with_peers: bool) -> None:
        """Delete a tenant that was suspended for that, unless it has been resumed or replaced."""
        while (row := self._machine.state.tenant(before.number)) is not None:
            if row.first_audit != before.first_audit:
                return  # A repetition of the request has finished, and a new tenant has the number.
            if not row.suspended:
                raise ConflictError(f"{row.name} is not deleted, because it was resumed meanwhile")
            try:
                await self._execute(DeleteTenant(row.number, origin, with_peers))
            except ConflictError as error:  # A peer was enrolled just before the suspension.
                if not await self._undo_suspension(before, origin):
                    advice = f"to keep it, run wgmap tenant resume {row.name}"
                    raise ConflictError(f"{error}. It is suspended now; {advice}") from error
                raise

    async def _undo_suspension(self, before: Tenant, origin: Origin) -> bool:
        """Resume a tenant that a refused deletion has suspended; return False if that fails.

        Another operator may have suspended the tenant too, which has given it a new ETag. The
        resumption names the ETag after the deletion's own suspension, so it undoes only that.
        """
        if before.suspended:
            return True
        own = etag(replace(before, suspended=True))
        try:
            await self._execute(SuspendTenant(before.number, False, origin, own))
        except ConflictError:
            return False
        return True

    async def _wait_for_seats(self, placement: Placement | None) -> list[int]:
        """Wait until a shared gateway has removed a tenant; return the seats that did not confirm.

        A machine that sends no status reports may have added the tenant after its last one, so its
        seat is always returned.
        """
        deadline = now() + SEAT_WAIT_S
        while placement:
            seats = list(filter(None, self._machine.state.seats_of(placement.gateway).values()))
            silent = {seat.number for seat in seats if is_silent(seat, self._time.unix_time())}
            serving = {seat.number for seat in seats if placement.slot in seat.occupied()}
            if serving <= silent or now() >= deadline:
                return sorted(serving | silent)
            await asyncio.sleep(POLL_S)
        return []

    async def _wait_for_hosts(self, tenant: TenantId) -> int:
        """Wait for a tenant's hosts to confirm its suspension; return how many have not.

        A deleted host has no control tunnel, so this is the last chance to notify the host. The
        agents on a shared gateway report nothing, because its machines remove them.
        """
        state = self._machine.state
        managed = {peer.number for peer in state.managed_peers(tenant)}
        numbers = [host for host in state.tenant_index.keys(tenant, "host") if host not in managed]
        started_at = now()
        progress_at = started_at
        while True:
            hosts = await self._unconfirmed(numbers)
            if len(hosts) < len(numbers):
                progress_at = now()
            is_late = now() >= min(progress_at + IDLE_WAIT_S, started_at + MAX_WAIT_S)
            if is_late or not hosts:
                return len(hosts)
            numbers = hosts
            await asyncio.sleep(POLL_S)

    async def _unconfirmed(self, numbers: list[PeerNumber]) -> list[PeerNumber]:
        """Return the given hosts that have ever run, but not confirmed their current settings."""
        hosts = []
        for start in range(0, len(numbers), PEERS_PER_BATCH):
            state = self._machine.state
            for host in filter(
                None, map(state.peers.get, numbers[start : start + PEERS_PER_BATCH])
            ):
                is_unreported = host.report is None and host.number in state.registrations
                if is_unreported or is_outdated(host, state):
                    hosts.append(host.number)
            await asyncio.sleep(0)
        return hosts

    def _view(self, row: Tenant) -> TenantView:
        state = self._machine.state
        number = row.number
        usage = self._fleet.pool_usage(number)
        return {
            "name": row.name,
            "instance_id": number,
            "state": tenant_state(row),
            "suspended": row.suspended,
            "overlay": format_prefixes(state.overlay(number)),
            "own_overlay": bool(row.overlay),
            "peers": state.own_peer_count(number),
            "signed": state.is_signed(number),
            "unsigned_peers": state.unsigned_count(number),
            "online": self._fleet.count(HOSTS_ONLINE, number),
            "offline": self._fleet.count(HOSTS_OFFLINE, number),
            "by_status": status_counts(self._fleet, number),
            "max_peers": peer_limit(row),
            "bytes": state.footprint(number).size,
            "max_bytes": byte_limit(row),
            "mappings": state.mapping_counts[number],
            "max_mappings": mapping_limit(state, number),
            "early_packets": row.early_packets,
            "domain": row.domain or None,
            "description": row.description,
            "pool": format_prefixes(row.pool),
            "pool_size": usage.capacity,
            "pool_free": usage.free,
            "gateway": row.gateway,
            "placed_on": row.placement.gateway if row.placement else None,
            "can_be_placed": can_be_placed(state, row),
            "gateway_exit": row.gateway_exit,
            "device_pool": format_prefixes(row.device_pool),
            "handoff": handoffs.view(state, number),
            "users": row.users or None,
            "unlock_s": unlock_period_s(row),
            "etag": etag(row),
        }

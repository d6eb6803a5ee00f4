"""Usage: the tenants' totals and months, which are in the log, and the devices' bytes.

A gateway reports a device's bytes to any one server, so a request for them asks all servers.
"""

import asyncio
from collections.abc import Iterable, Iterator
from functools import partial
from hashlib import sha256
from itertools import islice
from operator import attrgetter
from typing import Annotated, TypeAlias

from pydantic import Field
from typing_extensions import TypedDict

from wgmap.errors import NotFoundError
from wgmap.identifiers import DEFAULT_TENANT, PeerNumber, TenantId
from wgmap.protocol.shared_gateways import SeatReport
from wgmap_cluster.admin.api import bills
from wgmap_cluster.admin.api.bills import Customer, MonthName
from wgmap_cluster.admin.api.caller import ROOT, Caller
from wgmap_cluster.admin.api.fields import MAX_TENANT, PeerName, TenantRef
from wgmap_cluster.admin.api.paging import ROWS_PER_BATCH, Page, PageSize
from wgmap_cluster.admin.api.route import Barrier, Chunks, Route
from wgmap_cluster.admin.api.tenants import Search
from wgmap_cluster.admin.fleet import SearchWords, search_text
from wgmap_cluster.admin.responders import Responders
from wgmap_cluster.admin.tenant_lists import placed_with_ids
from wgmap_cluster.log.interface import OperatorsLog
from wgmap_cluster.state import formats
from wgmap_cluster.state.commands import Origin, Reading, RecordUsage
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import EPOCH_ID_BYTES, DeletedTenant, MonthUsage, Peer, Role, Traffic
from wgmap_cluster.state.state import State
from wgmap_cluster.state.usage import to_bill, totals_of, usage_commands
from wgmap_cluster.stream.messages import DeviceUsage, DeviceUsageQuery, DeviceUsageReply
from wgmap_cluster.stream.notes import connected_notes

DEVICES_PER_QUERY = 1000  # A reply has up to 46 bytes for each, and must fit into 64 KiB.

Cursor: TypeAlias = Annotated[
    TenantId,
    Field(ge=0, le=MAX_TENANT, description="The instance ID of the previous page's last tenant."),
]


class UsageView(TypedDict):
    """A tenant's bytes in a month, or since it was added. "In" is towards the operator's side."""

    tenant: str
    instance_id: TenantId
    description: str
    deleted: bool
    month: str | None  # such as 2026-12; null for the totals
    since: str | None  # the start of the month, or a later time at which the counting began
    to_bill: int  # the sum of the six counters of "gateway", "host" and "relay"
    hosts: int  # the most at one time in the month; for the totals, the present number
    devices: int  # likewise
    host_in: int  # of a shared gateway's tunnels to hosts; these two are also in "other"
    host_out: int
    gateway_in: int
    gateway_out: int
    exit_in: int
    exit_out: int
    relay_in: int
    relay_out: int
    other_in: int
    other_out: int


class DeviceUsageView(TypedDict):
    """A device's bytes as its gateway has reported them; null without a report."""

    device: str
    tenant: str
    reported_in: int | None  # from the device
    reported_out: int | None
    reported_by: str | None  # the member of its group


def seat_usage_commands(
    state: State, gateway: str, seat: int, report: SeatReport, origin: Origin
) -> Iterator[RecordUsage]:
    """Return the commands that record a machine's traffic counters, for its gateway's tenants."""
    readings = []
    # Until these can be stored they keep growing at the machine, and are counted then.
    stores_hosts = formats.version(state) >= Traffic.ADDED["host_in"]
    for tenant, placement in placed_with_ids(state, gateway, report.counters):
        counts = report.counters[placement.id]
        epoch = sha256(f"{seat} {placement.id} {counts.epoch}".encode()).digest()
        traffic = Traffic(
            counts.gateway_in,
            counts.gateway_out,
            counts.exit_in,
            counts.exit_out,
            other_in=counts.other_in,
            other_out=counts.other_out,
            host_in=counts.host_in if stores_hosts else 0,
            host_out=counts.host_out if stores_hosts else 0,
        )
        readings.append(Reading(tenant.number, epoch[:EPOCH_ID_BYTES], traffic))
    return usage_commands(state, f"seat {seat}", readings, origin)


class UsageReports:
    """The handlers of /v1/usage."""

    def __init__(
        self, server_name: str, machine: Machine, log: OperatorsLog, responders: Responders
    ) -> None:
        self._name = server_name
        self._machine = machine
        self._log = log
        self._responders = responders

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        read = partial(Route, "GET", role=Role.READ, barrier=Barrier.REQUIRED)
        return [
            read("/v1/usage", self.list_usage, response_type=list[UsageView]),
            read("/v1/usage/csv", self.export_usage, response_type=str, media=bills.CSV),
            read("/v1/usage/months", self.list_months),
            Route(
                "GET", "/v1/usage/devices", self.list_device_usage, Role.READ, list[DeviceUsageView]
            ),
        ]

    async def list_usage(  # one for each parameter of the query
        self,
        tenant: TenantRef | None = None,
        *,
        month: MonthName | None = None,
        search: Search = "",
        after: Cursor | None = None,
        limit: PageSize | None = None,
        caller: Caller = ROOT,
    ) -> Page[UsageView]:
        """List each tenant's bytes through shared gateways, their exits, and the servers' relays.

        With `month` (UTC) the list also has deleted tenants. Without it, it has the totals, which
        never decrease, whichever server answers. So the request needs a quorum.

        The list has all tenants, or a page if `limit` is given. Its order is that of the instance
        IDs, so a tenant that is renamed between two pages is neither missed nor repeated.
        """
        state = self._machine.state
        number = None if month is None else self._find_month(month)
        wanted = SearchWords(search)
        total = None
        if tenant is not None or caller.is_tenant:
            named = _named(state, tenant, caller, with_deleted=month is not None)
            customers = iter(sorted(named, key=attrgetter("number")))
        elif month is not None:
            customers = bills.all_customers(state, after)
        else:
            customers = map(Customer.of, state.tenants_after(None if wanted else after))
            total = None if wanted else len(state.tenants) + (DEFAULT_TENANT not in state.tenants)
        is_counted = total is None and month is None
        found: list[Customer] = []
        matches = 0
        for examined, customer in enumerate(customers, 1):
            if examined % ROWS_PER_BATCH == 0:
                await asyncio.sleep(0)
            if not _matches(state, customer, wanted, number):
                continue
            matches += 1
            if limit and len(found) > limit and found[-1].number != found[limit - 1].number:
                if not is_counted:
                    break
            elif after is None or customer.number > after:
                found.append(customer)
        page, cursor = _cut(found, limit)
        views = filter(None, (_view(state, each, number) for each in page))
        return Page(views, matches if is_counted else total, cursor)

    async def export_usage(
        self,
        tenant: TenantRef | None = None,
        month: MonthName | None = None,
        search: Search = "",
        caller: Caller = ROOT,
    ) -> Chunks:
        """Return all rows of `GET /v1/usage` as CSV, in UTF-8 with a byte order mark."""
        views = iter(
            (await self.list_usage(tenant, month=month, search=search, caller=caller)).rows
        )
        yield bills.csv_header().encode()
        while lines := bills.csv_lines(islice(views, ROWS_PER_BATCH)):
            yield lines.encode()

    def list_months(
        self, tenant: TenantRef | None = None, caller: Caller = ROOT
    ) -> list[UsageView]:
        """List one tenant's months, the newest first. `default` has every month of the cluster."""
        state = self._machine.state
        customers = _named(state, tenant or caller.tenant or DEFAULT_TENANT, caller)
        return [
            _month_view(state, customer, usage)
            for customer in customers[-1:]
            for usage in reversed(customer.months(state))
        ]

    def _find_month(self, name: str) -> int:
        """Return the number of a month. Raises NotFoundError unless the cluster has stored it."""
        months = bills.stored_months(self._machine.state)
        if (number := bills.parse_month(name)) in months:
            return number
        if not months:
            raise NotFoundError("no month is stored yet; they begin with wgmap confirm-upgrade")
        stored = ", ".join(map(bills.format_month, months))
        raise NotFoundError(f"no usage is stored for {name}, only for {stored}")

    async def list_device_usage(
        self, tenant: TenantRef | None = None, name: PeerName = "", caller: Caller = ROOT
    ) -> Iterator[DeviceUsageView]:
        """List the bytes of a tenant's devices, or of one device, as reported by their gateways.

        Do not bill by these counters: a gateway may lie, and resets them at a restart or failover.
        """
        state = self._machine.state
        if name:
            numbers = [caller.find_peer(state, name, tenant, "device").number]
        else:
            numbers = list(state.tenant_index.keys(caller.find_tenant(state, tenant), "device"))
        devices = [state.peers[number] for number in numbers]
        reports: dict[PeerNumber, DeviceUsage] = {}
        for start in range(0, len(numbers), DEVICES_PER_QUERY):
            reports |= await self._newest_reports(
                numbers[start : start + DEVICES_PER_QUERY], caller
            )
        return (_device_view(state, device, reports.get(device.number)) for device in devices)

    async def _newest_reports(
        self, devices: list[PeerNumber], caller: Caller
    ) -> dict[PeerNumber, DeviceUsage]:
        query = DeviceUsageQuery(0, tuple(devices))
        servers = [self._name, *connected_notes(self._log.status())]
        replies = await self._responders.ask(caller.tenant, servers, query, DeviceUsageReply)
        newest: dict[PeerNumber, DeviceUsage] = {}
        for reply in replies.values():
            for device, report in reply.by_device.items():
                if device not in newest or report.at < newest[device].at:
                    newest[device] = report
        return newest


def _device_view(state: State, device: Peer, report: DeviceUsage | None) -> DeviceUsageView:
    member = state.peers.get(report.member) if report else None
    if member is None or member.tenant != device.tenant:  # One of the two has left the tenant.
        report = None
    return {
        "device": device.name,
        "tenant": state.tenant_label(device.tenant),
        "reported_in": report.bytes_in if report else None,
        "reported_out": report.bytes_out if report else None,
        "reported_by": member.name if report and member else None,
    }


def _named(
    state: State, tenant: int | str | None, caller: Caller, *, with_deleted: bool = True
) -> list[Customer]:
    """Return a tenant, after any deleted ones of its name that the caller may see.

    Raises NotFoundError if there is none.
    """
    sees_deleted = with_deleted and not caller.is_tenant
    rows = state.deleted_tenants.values() if sees_deleted else ()
    customers = [Customer.of(row) for row in rows if row.name == tenant]
    if not customers or state.tenant_named(str(tenant)):
        present = state.tenant(caller.find_tenant(state, tenant))
        assert present is not None, "it was found"
        customers.append(Customer.of(present))
    return customers


def _matches(state: State, customer: Customer, words: SearchWords, month: int | None) -> bool:
    if words and not words.are_in(search_text(customer.name, customer.description)):
        return False
    return month is None or any(usage.month == month for usage in customer.months(state))


def _cut(customers: list[Customer], limit: int | None) -> tuple[Iterable[Customer], str | None]:
    """Return a page and its cursor. Tenants that have had one instance ID stay on one page."""
    if limit is None or len(customers) <= limit:
        return customers, None
    last = customers[limit - 1].number
    page = [customer for customer in customers if customer.number <= last]
    return page, str(last) if len(page) < len(customers) else None


def _view(state: State, customer: Customer, month: int | None) -> UsageView | None:
    """Return a customer's month or totals; None if it was deleted while the list was sent."""
    if not isinstance(customer.row, DeletedTenant):
        present = state.tenant(customer.number)
        if present is None or present.first_audit != customer.row.first_audit:
            deleted = reversed(state.deleted_tenants.values())
            row = next(
                (row for row in deleted if row.first_audit == customer.row.first_audit), None
            )
            return _view(state, Customer.of(row), month) if row and month else None
    if month is None:
        counts = state.count_hosts_and_devices(customer.number)
        return _counters(customer, totals_of(state, customer.number), *counts)
    usages = (usage for usage in customer.months(state) if usage.month == month)
    return next((_month_view(state, customer, usage) for usage in usages), None)


def _month_view(state: State, customer: Customer, usage: MonthUsage) -> UsageView:
    return {
        **_counters(customer, usage.traffic, usage.hosts, usage.devices),
        "month": bills.format_month(usage.month),
        "since": bills.counted_since(state, usage.month),
    }


def _counters(customer: Customer, totals: Traffic, hosts: int, devices: int) -> UsageView:
    return {
        "tenant": customer.name,
        "instance_id": customer.number,
        "description": customer.description,
        "deleted": isinstance(customer.row, DeletedTenant),
        "month": None,
        "since": None,
        "to_bill": to_bill(totals),
        "hosts": hosts,
        "devices": devices,
        "host_in": totals.host_in,
        "host_out": totals.host_out,
        "gateway_in": totals.gateway_in,
        "gateway_out": totals.gateway_out,
        "exit_in": totals.exit_in,
        "exit_out": totals.exit_out,
        "relay_in": totals.relay_in,
        "relay_out": totals.relay_out,
        "other_in": totals.other_in,
        "other_out": totals.other_out,
    }

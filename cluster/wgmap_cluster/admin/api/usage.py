"""Usage: the tenants' totals, which are in the log (``state.usage``), and the devices' bytes.

A gateway reports a device's bytes to any one server, so a request for them asks all servers.
"""

from collections.abc import Iterator
from hashlib import sha256
from itertools import islice
from operator import attrgetter
from typing import Annotated, TypeAlias

from pydantic import Field
from typing_extensions import TypedDict

from wgmap.identifiers import DEFAULT_TENANT, PeerNumber, TenantId
from wgmap.protocol.shared_gateways import SeatReport
from wgmap_cluster.admin.api.caller import ROOT, Caller
from wgmap_cluster.admin.api.fields import MAX_TENANT, PeerName, TenantRef
from wgmap_cluster.admin.api.paging import Page, PageSize, scan
from wgmap_cluster.admin.api.route import Barrier, Route
from wgmap_cluster.admin.api.tenants import Search
from wgmap_cluster.admin.fleet import search_text
from wgmap_cluster.admin.responders import Responders
from wgmap_cluster.admin.tenant_lists import placed_with_ids
from wgmap_cluster.log.interface import OperatorsLog
from wgmap_cluster.state.commands import Origin, Reading, RecordUsage
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import EPOCH_ID_BYTES, Peer, Role, Tenant, Traffic
from wgmap_cluster.state.state import State
from wgmap_cluster.state.usage import totals_of, usage_commands
from wgmap_cluster.stream.messages import DeviceUsage, DeviceUsageQuery, DeviceUsageReply
from wgmap_cluster.stream.notes import connected_notes

DEVICES_PER_QUERY = 1000  # A reply has up to 46 bytes for each, and must fit into 64 KiB.

Cursor: TypeAlias = Annotated[
    TenantId,
    Field(ge=0, le=MAX_TENANT, description="The instance ID of the previous page's last tenant."),
]


class UsageView(TypedDict):
    """A tenant's bytes since it was added. "In" is towards the operator's machines."""

    tenant: str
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
        return [
            Route(
                "GET",
                "/v1/usage",
                self.list_usage,
                Role.READ,
                list[UsageView],
                barrier=Barrier.REQUIRED,
            ),
            Route(
                "GET", "/v1/usage/devices", self.list_device_usage, Role.READ, list[DeviceUsageView]
            ),
        ]

    async def list_usage(
        self,
        tenant: TenantRef | None = None,
        *,
        search: Search = "",
        after: Cursor | None = None,
        limit: PageSize | None = None,
        caller: Caller = ROOT,
    ) -> Page[UsageView]:
        """List each tenant's bytes through shared gateways, their exits, and the servers' relays.

        The list has all tenants, or a page if `limit` is given. Its order is that of the instance
        IDs, so a tenant that is renamed between two pages is neither missed nor repeated.
        The totals never decrease, whichever server answers, so the request needs a quorum.
        """
        state = self._machine.state
        selected = caller.select_tenant(state, tenant)
        wanted = search_text(search.strip())

        def matches(row: Tenant) -> bool:
            return wanted in search_text(row.name, row.description)

        if selected is not None:
            visible = filter(None, [state.tenant(selected)])
            rows, total = await scan(visible, matches, attrgetter("number"), after)
        elif wanted:
            rows, total = await scan(
                state.tenants_after(None), matches, attrgetter("number"), after
            )
        else:
            rows = state.tenants_after(after)
            total = len(state.tenants) + (DEFAULT_TENANT not in state.tenants)
        cursor = None
        if limit is not None:
            page = list(islice(rows, limit))
            cursor = str(page[-1].number) if next(rows, None) else None
            rows = iter(page)
        views = (_view(state, row.number) for row in rows if state.tenant(row.number))
        return Page(views, total, cursor)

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


def _view(state: State, tenant: TenantId) -> UsageView:
    totals = totals_of(state, tenant)
    return {
        "tenant": state.tenant_label(tenant),
        "gateway_in": totals.gateway_in,
        "gateway_out": totals.gateway_out,
        "exit_in": totals.exit_in,
        "exit_out": totals.exit_out,
        "relay_in": totals.relay_in,
        "relay_out": totals.relay_out,
        "other_in": totals.other_in,
        "other_out": totals.other_out,
    }

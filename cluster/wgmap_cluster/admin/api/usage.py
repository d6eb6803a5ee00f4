"""Usage: the tenants' totals, which are in the log (``state.usage``)."""

from collections.abc import Iterator, Mapping
from hashlib import sha256

from typing_extensions import TypedDict

from wgmap.protocol.shared_gateways import SeatReport
from wgmap_cluster.admin.api.caller import ROOT, Caller
from wgmap_cluster.admin.api.executor import catch_up
from wgmap_cluster.admin.api.fields import TenantRef
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.log.interface import OperatorsLog
from wgmap_cluster.state.commands import Reading, RecordUsage
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import EPOCH_ID_BYTES, Role, Traffic
from wgmap_cluster.state.state import State
from wgmap_cluster.state.usage import totals_of, usage_commands


class UsageView(TypedDict):
    """A tenant's bytes since it was added. "In" is towards the operator's machines."""

    tenant: str
    gateway_in: int
    gateway_out: int
    exit_in: int
    exit_out: int
    relay_in: int
    relay_out: int


def seat_usage_commands(
    state: State, seat: int, report: SeatReport, tenants: Mapping[str, int]
) -> Iterator[RecordUsage]:
    """Return the commands for the counters in the report of a shared gateway's machine.

    ``tenants`` has the numbers of that gateway's tenants by their listed IDs. No others count.
    """
    readings = []
    for listed_id, counts in report.counters.items():
        if listed_id in tenants:
            epoch = sha256(f"{report.machine} {listed_id} {counts.epoch}".encode()).digest()
            traffic = Traffic(
                counts.gateway_in, counts.gateway_out, counts.exit_in, counts.exit_out
            )
            readings.append(Reading(tenants[listed_id], epoch[:EPOCH_ID_BYTES], traffic))
    return usage_commands(state, f"seat {seat}", readings)


class UsageReports:
    """The handlers of /v1/usage."""

    def __init__(self, machine: Machine, log: OperatorsLog) -> None:
        self._machine = machine
        self._log = log

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        return [Route("GET", "/v1/usage", self.list_usage, Role.READ, list[UsageView])]

    async def list_usage(
        self, tenant: TenantRef | None = None, caller: Caller = ROOT
    ) -> Iterator[UsageView]:
        """List each tenant's bytes through shared gateways, their exits, and the servers' relays.

        No answer of any server is lower than an earlier one, so it needs a quorum.
        """
        await catch_up(self._machine, self._log)
        state = self._machine.state
        selected = caller.select_tenant(state, tenant)
        numbers = [row.number for row in state.all_tenants()] if selected is None else [selected]
        return (_view(state, number) for number in numbers if state.tenant(number))


def _view(state: State, tenant: int) -> UsageView:
    totals = totals_of(state, tenant)
    return {
        "tenant": state.tenant_label(tenant),
        "gateway_in": totals.gateway_in,
        "gateway_out": totals.gateway_out,
        "exit_in": totals.exit_in,
        "exit_out": totals.exit_out,
        "relay_in": totals.relay_in,
        "relay_out": totals.relay_out,
    }

"""The audit trail: the operators' changes, with their authors and times."""

from bisect import bisect_left
from collections.abc import Iterator
from datetime import UTC, datetime
from typing import Annotated, TypeAlias

from pydantic import Field
from typing_extensions import TypedDict

from wgmap_cluster.admin.api.caller import ROOT, Caller
from wgmap_cluster.admin.api.fields import Number, TenantRef
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Audit, Author, Role

AuditLimit: TypeAlias = Annotated[
    int, Field(ge=0, le=10_000, description="Maximum number of rows.")
]
UnixTime: TypeAlias = Annotated[
    int, Field(ge=0, lt=1 << 35, description="Only rows from this Unix time on.")
]


class AuditView(TypedDict):
    """A row of ``wgmap audit``."""

    number: int
    time: str  # the cluster's, when the request was received
    clock_s: float  # the replicated clock
    server: str
    operator: str
    address: str | None  # of a client over TCP; a tenant sees only those of its own tokens
    tenant: str | None  # its name at that time; null if the whole cluster is concerned
    action: str
    subject: str
    detail: str


class AuditTrail:
    """The handler of /v1/audit."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        return [Route("GET", "/v1/audit", self.list_audit, Role.READ, list[AuditView])]

    def list_audit(
        self,
        since: Number | None = None,
        since_time: UnixTime | None = None,
        tenant: TenantRef | None = None,
        limit: AuditLimit = 100,
        caller: Caller = ROOT,
    ) -> Iterator[AuditView]:
        """List the operators' actions: the first after a number or a time, or else the newest."""
        state = self._machine.state
        trail = state.audit_trail(since or 0, caller.select_tenant(state, tenant))
        if since_time is not None:
            wall = datetime.fromtimestamp(since_time, UTC).isoformat()
            start = bisect_left(
                trail.numbers, wall, trail.start, key=lambda number: state.audit[number].wall
            )
            trail = trail._replace(start=start)
        is_from_start = since is not None or since_time is not None
        rows = trail.first(limit) if is_from_start else trail.last(limit)
        return (_audit_view(row, caller) for row in rows)


def _audit_view(row: Audit, caller: Caller) -> AuditView:
    shows_address = row.author is Author.TENANT or not caller.is_tenant
    return {
        "number": row.number,
        "time": row.wall,
        "clock_s": round(row.clock, 3),
        "server": row.server,
        "operator": row.operator,
        "address": row.address if row.address and shows_address else None,
        "tenant": row.tenant_name or None,
        "action": row.action,
        "subject": row.subject,
        "detail": row.detail,
    }

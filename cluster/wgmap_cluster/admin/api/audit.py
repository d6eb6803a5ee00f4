"""The audit trail: the operators' changes, with their authors and times."""

from typing import Annotated, TypeAlias

from pydantic import Field
from typing_extensions import TypedDict

from wgmap_cluster.admin.api.fields import Number
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.admin.http.tokens import Role
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Audit

AuditLimit: TypeAlias = Annotated[
    int, Field(ge=0, le=10_000, description="Maximum number of rows.")
]


class AuditView(TypedDict):
    """A row of ``wgmap audit``."""

    number: int
    time: str  # the wall clock of the server that received the request
    clock_s: float  # the replicated clock
    server: str
    operator: str
    action: str
    subject: str
    detail: str


class AuditTrail:
    """The handler of /v1/audit."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        return [Route("GET", "/v1/audit", self.list_audit, Role.READ)]

    def list_audit(self, since: Number | None = None, limit: AuditLimit = 100) -> list[AuditView]:
        """List the operators' actions: those after the number ``since``, or else the newest."""
        state = self._machine.state
        last = state.cluster.last_audit
        after = max(last - limit, 0) if since is None else since
        after = max(after, last - len(state.audit))  # Older rows have been deleted.
        numbers = range(after + 1, min(after + limit, last) + 1)
        return [_audit_view(state.audit[number]) for number in numbers if number in state.audit]


def _audit_view(row: Audit) -> AuditView:
    return {
        "number": row.number,
        "time": row.wall,
        "clock_s": round(row.clock, 3),
        "server": row.server,
        "operator": row.operator,
        "action": row.action,
        "subject": row.subject,
        "detail": row.detail,
    }

"""The audit trail: the operators' changes, with their authors and times."""

import asyncio
from bisect import bisect_left
from collections.abc import Iterator
from typing import Annotated, TypeAlias

from pydantic import Field
from typing_extensions import TypedDict

from wgmap_cluster.admin.api.caller import ROOT, Caller
from wgmap_cluster.admin.api.fields import Number, TenantRef
from wgmap_cluster.admin.api.paging import DEFAULT_PAGE_SIZE, ROWS_PER_BATCH, Page, PageSize
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.state.changes import format_time
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Audit, Author, Role

MAX_SEARCH_BATCHES = 100  # of one request, because a thousand tenants may have millions of rows

Words: TypeAlias = Annotated[
    str, Field(max_length=100, description="Only rows that have all of these words, in any case.")
]
Action: TypeAlias = Annotated[str, Field(max_length=100, description="An action to leave out.")]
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
    """The handlers of /v1/audit."""

    def __init__(self, machine: Machine) -> None:
        self._machine = machine

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        return [
            Route("GET", "/v1/audit", self.list_audit, Role.READ, list[AuditView]),
            Route("GET", "/v1/audit/search", self.search_audit, Role.READ, list[AuditView]),
        ]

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
            wall = format_time(since_time)
            start = bisect_left(
                trail.numbers, wall, trail.start, key=lambda number: state.audit[number].wall
            )
            trail = trail._replace(start=start)
        is_from_start = since is not None or since_time is not None
        rows = trail.first(limit) if is_from_start else trail.last(limit)
        return (_audit_view(row, caller) for row in rows)

    async def search_audit(
        self,
        *,
        search: Words = "",
        without: Action = "",
        tenant: TenantRef | None = None,
        after: Number | None = None,
        limit: PageSize = DEFAULT_PAGE_SIZE,
        caller: Caller = ROOT,
    ) -> Page[AuditView]:
        """Search the whole audit trail, the newest rows first.

        One request reads 50,000 rows at most, so a page may be short or empty and still have a
        `Link` to the next. There is no `Total-Count`.
        """
        selected = caller.select_tenant(self._machine.state, tenant)
        words = set(search.casefold().split())
        found: list[AuditView] = []
        for _ in range(MAX_SEARCH_BATCHES):
            batch = self._machine.state.audit_trail(tenant=selected).before(after, ROWS_PER_BATCH)
            if not batch:
                return Page(found, None)
            views = (_audit_view(row, caller) for row in reversed(batch) if row.action != without)
            found += (view for view in views if _has_words(view, words))
            if len(found) > limit:
                return Page(found[:limit], None, str(found[limit - 1]["number"]))
            after = batch[0].number
            await asyncio.sleep(0)
        return Page(found, None, str(after))


def _has_words(view: AuditView, words: set[str]) -> bool:
    """Return whether the text fields of an audit entry's view contain all the search words.

    The view is searched instead of the stored row, so that no tenant can guess hidden addresses.
    """
    text = " ".join(value for value in view.values() if isinstance(value, str)).casefold()
    return all(word in text for word in words)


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

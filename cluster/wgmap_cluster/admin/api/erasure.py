"""Erases the names of a deleted tenant (``state.erasure``)."""

import asyncio
from collections import defaultdict
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

from typing_extensions import TypedDict

from wgmap.errors import ConflictError, NotFoundError
from wgmap.identifiers import TenantId
from wgmap_cluster.admin.api.executor import Execute
from wgmap_cluster.admin.api.fields import TenantName
from wgmap_cluster.admin.api.paging import ROWS_PER_BATCH
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.state.commands import MAX_ERASED, EraseTenant, Origin
from wgmap_cluster.state.erasure import DELETION, placeholder
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Audit, Role
from wgmap_cluster.state.state import State


class ErasedView(TypedDict):
    """The result of ``wgmap tenant erase``."""

    placeholders: list[str]  # one for each deleted tenant that has had the name
    rows: int  # of the audit trail, the events and the usage


class Span(NamedTuple):
    """A deleted tenant's part of the audit trail. Other tenants may have had its instance ID."""

    tenant: TenantId
    first_audit: int
    last_audit: int  # the entry of its deletion


class Erasure:
    """The handler of /v1/tenants/{tenant}/erase."""

    def __init__(self, machine: Machine, execute: Execute) -> None:
        self._machine = machine
        self._execute = execute

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        return [Route("POST", "/v1/tenants/{tenant}/erase", self.erase_tenant, Role.ADMIN)]

    async def erase_tenant(self, tenant: TenantName, origin: Origin) -> ErasedView:
        """Put `#ID` in place of a deleted tenant's names in the audit trail, events and usage.

        It erases every deleted tenant whose last name this was. Repeat a request that was
        interrupted.
        """
        spans = await self._find(tenant)
        if not spans and self._machine.state.tenant_named(tenant):
            raise ConflictError(f"tenant {tenant} exists; delete it first")
        if not spans:
            raise NotFoundError(f"no deleted tenant has the name {tenant}; see wgmap audit")
        rows = 0
        for span in sorted(spans):
            for command in _commands(self._machine.state, span, origin):
                rows += (await self._execute(command)).count
        return {"placeholders": [placeholder(span.tenant) for span in sorted(spans)], "rows": rows}

    async def _find(self, name: str) -> set[Span]:
        """Return the deleted tenants whose last row in the audit trail or the usage has a name."""
        state = self._machine.state
        named = defaultdict[TenantId, list[int]](list)
        for batch in state.walk([Audit], ROWS_PER_BATCH):
            for row in batch:
                if isinstance(row, Audit) and row.tenant is not None and row.tenant_name == name:
                    named[row.tenant].append(row.number)
            await asyncio.sleep(0)
        deleted = (row for row in state.deleted_tenants.values() if row.name == name)
        spans = {Span(row.tenant, row.first_audit, row.number) for row in deleted}
        for number, audit_numbers in named.items():
            while audit_numbers:
                span = _span_around(state, number, audit_numbers.pop())
                if span is None:
                    continue
                audit_numbers[:] = (each for each in audit_numbers if each < span.first_audit)
                is_known = any(span.last_audit == each.last_audit for each in spans)
                if not is_known and _audit_rows(state, span)[-1].tenant_name == name:
                    spans.add(span)
        return spans


def _span_around(state: State, tenant: TenantId, entry: int) -> Span | None:
    """Return the deleted tenant to which an audit entry belongs; None if the tenant exists."""
    numbers = state.audit_numbers.get(tenant)
    if numbers is None:
        return None

    def first_deletion(candidates: Iterator[int]) -> int | None:
        return next((each for each in candidates if state.audit[each].action == DELETION), None)

    last = first_deletion(numbers.irange(entry))
    if last is None:
        return None
    before = first_deletion(numbers.irange(None, entry - 1, reverse=True))
    return Span(tenant, (before or 0) + 1, last)


def _commands(state: State, span: Span, origin: Origin) -> list[EraseTenant]:
    """Return the steps of an erasure. Only the last removes the name by which it is found."""
    step = partial(EraseTenant, span.tenant, origin)
    feeds = _feeds(state, span)
    own = (row for row in state.events.values() if row.tenant == span.tenant)
    events = [row.number for row in own if row.feed in feeds]
    *earlier, last = _chunks([row.number for row in _audit_rows(state, span)]) or [()]
    return [
        step(is_first=True),
        *(step(events=chunk) for chunk in _chunks(events)),
        *(step(audit=chunk) for chunk in earlier),
        step(audit=last, usage=(span.last_audit,)),
    ]


def _chunks(numbers: list[int]) -> list[tuple[int, ...]]:
    return [tuple(numbers[i : i + MAX_ERASED]) for i in range(0, len(numbers), MAX_ERASED)]


def _audit_rows(state: State, span: Span) -> list[Audit]:
    numbers = state.audit_numbers.get(span.tenant)
    found = numbers.irange(span.first_audit, span.last_audit) if numbers else ()
    return [state.audit[number] for number in found]


def _feeds(state: State, span: Span) -> set[int]:
    """Return the feeds of a deleted tenant's events, which it shares with no other of its ID."""
    names = {row.tenant_name for row in _audit_rows(state, span)}
    if deleted := state.deleted_tenants.get(span.last_audit):
        names.add(deleted.name)
    names.discard(placeholder(span.tenant))
    present = state.event_index.newest(span.tenant) if state.tenant(span.tenant) else None
    events = (event for event in state.events.values() if event.tenant == span.tenant)
    feeds = {event.feed for event in events if event.tenant_name in names}
    return feeds - {present.feed} if present else feeds

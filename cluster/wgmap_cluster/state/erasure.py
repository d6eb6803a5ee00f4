"""The rule that erases a deleted tenant's names from the audit trail, the events and the usage.

Its instance ID, as ``#ID``, takes their place. Times, actions and byte counts stay, and so does the
name of each of the cluster's own operators. The proposer finds the rows (``admin.api.erasure``).
"""

from msgspec.structs import replace

from wgmap.identifiers import TenantId
from wgmap_cluster.state.audit import record
from wgmap_cluster.state.commands import Applied, EraseTenant, Reason, RefusedError
from wgmap_cluster.state.rows import Audit, Author, Row
from wgmap_cluster.state.state import State

DELETION = "delete tenant"  # the action of a tenant's last entry in the audit trail


def placeholder(tenant: TenantId) -> str:
    """Return the text that stands for an erased tenant's names."""
    return f"#{tenant}"


def erase_tenant(state: State, command: EraseTenant) -> Applied:
    """Erase those of the listed rows that still exist. The result counts them."""
    tenant = command.tenant
    present = state.tenant(tenant)
    if present is not None and any(number >= present.first_audit for number in command.audit):
        raise RefusedError(Reason.IN_USE, f"tenant {present.name} exists; delete it first")
    name = placeholder(tenant)
    events = filter(None, map(state.events.get, command.events))
    usage = filter(None, map(state.deleted_tenants.get, command.usage))
    audit = filter(None, map(state.audit.get, command.audit))
    rows: list[Row] = [
        *(
            replace(row, tenant_name=name, subject=name, detail="", prefixes=())
            for row in events
            if row.tenant == tenant
        ),
        *(replace(row, name=name, description="") for row in usage if row.tenant == tenant),
        *(_erased(row, name) for row in audit if row.tenant == tenant),
    ]
    entry = record(state, command.origin, ("erase tenant", name, "")) if command.is_first else ()
    return Applied((*rows, *entry), len(rows))


def _erased(row: Audit, name: str) -> Audit:
    totals = row.detail if row.action == DELETION else ""
    row = replace(row, tenant_name=name, subject=name, detail=totals)
    return row if row.author is Author.OPERATOR else replace(row, operator=name, address="")

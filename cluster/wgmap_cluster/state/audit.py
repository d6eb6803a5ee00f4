"""The audit trail: numbered rows that record operators' actions and cloned hosts.

A *clone* is a second host with the keys of another, such as a copied virtual machine.

The trail is limited in size, so new rows evict old ones. Nobody may use that to erase evidence by
causing many rows. So each tenant has one *account*, a quota of rows, for each ``Payer``: the
cluster's operators, the tenant itself, the owners of its devices, and hosts that report a clone.

No account can evict a row of another before that is KEPT_S old. A full account evicts its own
oldest rows. The exceptions are the accounts of the tenant and of its owners, who could so erase
what they did: their commands are refused instead, but for those in NEVER_REFUSED.
"""

from collections import Counter
from collections.abc import Collection, Iterator
from itertools import islice, takewhile
from typing import TypeAlias

from msgspec.structs import replace

from wgmap.identifiers import DEFAULT_TENANT, TenantId
from wgmap_cluster.state.commands import Applied, Note, Origin, Reason, RefusedError
from wgmap_cluster.state.rows import OWNERS, Audit, Author, Cluster, Payer, Row, Tenant, tombstone
from wgmap_cluster.state.state import State

KEPT_DAYS = 30
KEPT_S = KEPT_DAYS * 86_400.0
MAX_ROWS = 50_000  # of one account; also of all accounts of an author, as far as KEPT_S allows
TENANT_ROWS = 10_000  # that a tenant may add within KEPT_S
TENANT_ROWS_PER_PEER = 3  # of its ``max_peers``, if that gives more
OWNER_ROWS_PER_DEVICE = 60  # that its owners may add, besides TENANT_ROWS
RESERVE_DIVISOR = 10  # Ephemeral hosts leave a tenth of the share to their tenant's staff.
MAX_CLONE_ROWS = 1000  # of one tenant
MAX_DETAIL = 400  # characters, as in the journal; a peer's prefixes and tags could take 7 KB
CONTINUED = "continued"  # the action of the rows that have the rest of a longer detail
# A tenant can always revoke a compromised host. Each of these actions removes something that a
# tenant with a full account cannot create again, so their number is limited too.
NEVER_REFUSED = frozenset({"revoke", "suspend", "lock", "delete", "withdraw invitation"})
CLONED = "cloned"  # the action recorded when an agent reports that two hosts have its keys
# A clone is shown for this long after its report. A clone that remains is detected at each renewal
# (300 s), and recorded again.
CLONE_SHOWN_S = 900.0
# The action, the subject and the detail, and the tenant unless the whole cluster is concerned.
AuditEntry: TypeAlias = tuple[str, str, str] | tuple[str, str, str, TenantId | None]


def record(
    state: State, origin: Origin, *entries: AuditEntry, cluster: Cluster | None = None
) -> Iterator[Row]:
    """Yield the rows that add entries to the audit trail, and evict its oldest rows if necessary.

    The last row is the cluster's, with the new audit counter. A command that changes that row too
    passes its own copy as ``cluster``. Raises RefusedError if a tenant's audit quota is used up.
    """
    cluster = cluster or state.cluster
    last = cluster.last_audit
    unnumbered = (row for entry in entries for row in _rows(state, cluster.clock, origin, entry))
    added = [replace(row, number=number) for number, row in enumerate(unnumbered, last + 1)]
    removed = set(_expired(state, state.audit_authors.get(origin.author, ()), MAX_ROWS, len(added)))
    for (payer, tenant), count in Counter((row.payer, row.tenant) for row in added).items():
        has_share = payer == OWNERS or (payer is Author.TENANT and tenant)
        limited = state.tenant(tenant) if has_share and tenant is not None else None
        if limited is None:
            removed.update(_surplus(state, origin.author, tenant, count))
            continue
        account = state.audit_accounts.get((payer, tenant), ())
        removed.update(_expired(state, account, _share(state, limited, payer), count))
        if any(row.action not in NEVER_REFUSED for row in added):
            _check_share(state, limited, payer, count)
    yield from added
    yield from (tombstone(state.audit[number]) for number in sorted(removed))
    yield replace(cluster, last_audit=last + len(added))


def _rows(state: State, clock: float, origin: Origin, entry: AuditEntry) -> Iterator[Audit]:
    """Yield an audit entry's rows. A long detail is split: truncation could hide a change."""
    row = Audit(0, clock, origin.wall, origin.server, origin.operator, *entry)
    row = replace(row, address=origin.address, author=origin.author, by_owner=origin.by_owner)
    if row.tenant is not None:
        tenant = state.tenant(row.tenant)  # A tenant that is being added is the subject.
        row = replace(row, tenant_name=tenant.name if tenant else row.subject)
    yield replace(row, detail=row.detail[:MAX_DETAIL])
    for start in range(MAX_DETAIL, len(row.detail), MAX_DETAIL):
        yield replace(row, action=CONTINUED, detail=row.detail[start : start + MAX_DETAIL])


def _is_old(state: State, number: int) -> bool:
    return state.audit[number].clock + KEPT_S <= state.cluster.clock


def _expired(state: State, numbers: Collection[int], capacity: int, added: int) -> Iterator[int]:
    """Yield old audit rows to evict beyond a capacity: two per new row, so the table shrinks."""
    excess = max(0, len(numbers) + added - capacity)
    return takewhile(lambda number: _is_old(state, number), islice(numbers, min(excess, 2 * added)))


def _surplus(state: State, author: Author, tenant: TenantId | None, added: int) -> Iterator[int]:
    """Yield the oldest audit rows of one author and tenant, to evict so that new ones fit."""
    numbers = state.audit_accounts.get((author, tenant), ())
    capacity = MAX_CLONE_ROWS if author is Author.CLONE else MAX_ROWS
    return islice(numbers, max(0, len(numbers) + added - capacity))


def _share(state: State, tenant: Tenant, payer: Payer) -> int:
    if payer == OWNERS:
        _, devices = state.count_hosts_and_devices(tenant.number)
        return TENANT_ROWS + OWNER_ROWS_PER_DEVICE * devices
    return max(TENANT_ROWS, TENANT_ROWS_PER_PEER * tenant.max_peers)


def check_reserve(state: State, number: TenantId) -> None:
    """Raise RefusedError if a tenant's audit quota is too full for one more ephemeral host.

    There must be room to record the join and every peer's deletion, plus a reserve for operators.
    """
    tenant = state.tenant(number)
    if tenant is not None and number != DEFAULT_TENANT:
        deletions = state.peer_counts[number] + 1
        reserve = _share(state, tenant, Author.TENANT) // RESERVE_DIVISOR
        _check_share(state, tenant, Author.TENANT, 1 + deletions + reserve)


def _check_share(state: State, tenant: Tenant, payer: Payer, added: int) -> None:
    """Raise RefusedError if this many more audit rows would exceed a tenant's quota."""

    def counts(number: int) -> bool:
        return number >= tenant.first_audit and not _is_old(state, number)

    numbers = state.audit_accounts.get((payer, tenant.number), ())
    share = _share(state, tenant, payer)
    excess = len(numbers) + added - share
    if added > share or (excess > 0 and counts(numbers[excess - 1])):
        limit = f"may add {share} entries to the audit trail in {KEPT_DAYS} days"
        advice = "wait, or ask the cluster's operator to raise its --max-peers"
        if payer == OWNERS:
            raise RefusedError(Reason.LIMIT, f"the owners of devices {limit}; ask your help desk")
        raise RefusedError(Reason.LIMIT, f"tenant {tenant.name} {limit}; {advice}")


def note(state: State, command: Note) -> Applied:
    """Add an audit row for an action that changes no other row, such as a backup."""
    entry = command.action, command.subject, command.detail, command.tenant
    author = Author.CLONE if command.action == CLONED else command.origin.author
    return Applied(tuple(record(state, replace(command.origin, author=author), entry)))


def clones(
    state: State, within_s: float = CLONE_SHOWN_S, tenant: TenantId | None = None
) -> dict[tuple[TenantId, str], str]:
    """Return the peers whose keys two hosts recently used, by tenant and name, with details."""
    if tenant is None:
        numbers = state.audit_authors.get(Author.CLONE, ())
    else:
        numbers = state.audit_accounts.get((Author.CLONE, tenant), ())
    since = state.cluster.clock - within_s
    newest_first = (state.audit[number] for number in reversed(numbers))
    recent = list(takewhile(lambda row: row.clock > since, newest_first))
    shown = (row for row in reversed(recent) if _is_of_present_tenant(state, row))
    return {(row.tenant or DEFAULT_TENANT, row.subject): row.detail for row in shown}


def _is_of_present_tenant(state: State, row: Audit) -> bool:
    tenant = state.tenant(row.tenant or DEFAULT_TENANT)
    return tenant is not None and row.number >= tenant.first_audit

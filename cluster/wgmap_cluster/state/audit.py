"""The audit trail: numbered rows that record operators' actions and cloned hosts.

Each tenant has one *account* of rows for each ``Author``, and no account can remove a row of
another before that is KEPT_S old. A full account loses its own oldest rows, except a tenant's:
the tenant could so erase what it did, and is refused instead.
"""

from collections import Counter
from collections.abc import Collection, Iterator
from itertools import islice, takewhile
from typing import TypeAlias

from msgspec.structs import replace

from wgmap_cluster.state.commands import Applied, Note, Origin, Reason, RefusedError
from wgmap_cluster.state.rows import Audit, Author, Cluster, Row, Tenant, tombstone
from wgmap_cluster.state.state import State

KEPT_DAYS = 30
KEPT_S = KEPT_DAYS * 86_400.0
MAX_ROWS = 50_000  # of one account; also of all accounts of an author, as far as KEPT_S allows
TENANT_ROWS = 10_000  # that a tenant may add within KEPT_S
TENANT_ROWS_PER_PEER = 3  # of its ``max_peers``, if that gives more
RESERVE_DIVISOR = 10  # Ephemeral hosts leave a tenth of the share to their tenant's staff.
MAX_CLONE_ROWS = 1000  # of one tenant
MAX_DETAIL = 400  # characters, as in the journal; a peer's prefixes and tags could take 7 KB
CONTINUED = "continued"  # the action of the rows that have the rest of a longer detail
# A tenant can always shut out a stolen host. Each of these actions ends something that a tenant
# with a full account cannot make again, so their number is limited too.
NEVER_REFUSED = frozenset({"revoke", "suspend", "delete", "withdraw invitation"})
CLONED = "cloned"  # the action recorded when an agent reports that two hosts have its keys
# A clone is shown for this long after its report. A clone that remains is detected at each renewal
# (300 s), and recorded again.
CLONE_SHOWN_S = 900.0
# The action, the subject and the detail, and the tenant unless the whole cluster is concerned.
Entry: TypeAlias = tuple[str, str, str] | tuple[str, str, str, int | None]


def record(
    state: State, origin: Origin, *entries: Entry, cluster: Cluster | None = None
) -> Iterator[Row]:
    """Yield the audit rows of the entries, tombstones for old rows, and the updated cluster row.

    A command that changes the cluster row itself passes its version as ``cluster``. Raises
    RefusedError if a tenant has used up its share.
    """
    cluster = cluster or state.cluster
    last = cluster.last_audit
    unnumbered = (row for entry in entries for row in _rows(state, cluster.clock, origin, entry))
    added = [replace(row, number=number) for number, row in enumerate(unnumbered, last + 1)]
    removed = set(_expired(state, state.audit_authors.get(origin.author, ()), MAX_ROWS, len(added)))
    for tenant, count in Counter(row.tenant for row in added).items():
        author = state.tenant(tenant) if tenant and origin.author is Author.TENANT else None
        if author is None:
            removed.update(_surplus(state, origin.author, tenant, count))
            continue
        account = state.audit_accounts.get((Author.TENANT, tenant), ())
        removed.update(_expired(state, account, _share(author), count))
        if any(row.action not in NEVER_REFUSED for row in added):
            _check_share(state, author, count)
    yield from added
    yield from (tombstone(state.audit[number]) for number in sorted(removed))
    yield replace(cluster, last_audit=last + len(added))


def _rows(state: State, clock: float, origin: Origin, entry: Entry) -> Iterator[Audit]:
    """Yield an entry's rows. If a long detail were cut off, padding could hide any change."""
    row = Audit(0, clock, origin.wall, origin.server, origin.operator, *entry)
    row = replace(row, address=origin.address, author=origin.author)
    if row.tenant is not None:
        tenant = state.tenant(row.tenant)  # A tenant that is being added is the subject.
        row = replace(row, tenant_name=tenant.name if tenant else row.subject)
    yield replace(row, detail=row.detail[:MAX_DETAIL])
    for start in range(MAX_DETAIL, len(row.detail), MAX_DETAIL):
        yield replace(row, action=CONTINUED, detail=row.detail[start : start + MAX_DETAIL])


def _is_old(state: State, number: int) -> bool:
    return state.audit[number].clock + KEPT_S <= state.cluster.clock


def _expired(state: State, numbers: Collection[int], capacity: int, added: int) -> Iterator[int]:
    """Yield the old rows beyond a capacity: two for each new row, so the table shrinks."""
    excess = max(0, len(numbers) + added - capacity)
    return takewhile(lambda number: _is_old(state, number), islice(numbers, min(excess, 2 * added)))


def _surplus(state: State, author: Author, tenant: int | None, added: int) -> Iterator[int]:
    """Yield the oldest rows of an account, as far as the new ones need their room."""
    numbers = state.audit_accounts.get((author, tenant), ())
    capacity = MAX_CLONE_ROWS if author is Author.CLONE else MAX_ROWS
    return islice(numbers, max(0, len(numbers) + added - capacity))


def _share(tenant: Tenant) -> int:
    return max(TENANT_ROWS, TENANT_ROWS_PER_PEER * tenant.max_peers)


def check_reserve(state: State, number: int) -> None:
    """Raise RefusedError if one more host, and the deletion of all, would touch the reserve."""
    tenant = state.tenant(number)
    if tenant is not None and number:
        deletions = state.peer_counts[number] + 1
        _check_share(state, tenant, 1 + deletions + _share(tenant) // RESERVE_DIVISOR)


def _check_share(state: State, tenant: Tenant, added: int) -> None:
    """Raise RefusedError unless a tenant may add this many rows."""

    def counts(number: int) -> bool:
        return number >= tenant.first_audit and not _is_old(state, number)

    numbers = state.audit_accounts.get((Author.TENANT, tenant.number), ())
    share = _share(tenant)
    excess = len(numbers) + added - share
    if added > share or (excess > 0 and counts(numbers[excess - 1])):
        raise RefusedError(
            Reason.LIMIT,
            f"tenant {tenant.name} may add {share} entries to the audit trail in {KEPT_DAYS}"
            " days; wait, or ask the cluster's operator to raise its --max-peers",
        )


def note(state: State, command: Note) -> Applied:
    """Record an event that changes no other row."""
    entry = command.action, command.subject, command.detail, command.tenant
    author = Author.CLONE if command.action == CLONED else command.origin.author
    return Applied(tuple(record(state, replace(command.origin, author=author), entry)))


def clones(
    state: State, within_s: float = CLONE_SHOWN_S, tenant: int | None = None
) -> dict[tuple[int, str], str]:
    """Return the recently reported clones: by tenant and name, a description of the two hosts."""
    if tenant is None:
        numbers = state.audit_authors.get(Author.CLONE, ())
    else:
        numbers = state.audit_accounts.get((Author.CLONE, tenant), ())
    since = state.cluster.clock - within_s
    newest_first = (state.audit[number] for number in reversed(numbers))
    recent = list(takewhile(lambda row: row.clock > since, newest_first))
    shown = (row for row in reversed(recent) if _is_of_present_tenant(state, row))
    return {(row.tenant or 0, row.subject): row.detail for row in shown}


def _is_of_present_tenant(state: State, row: Audit) -> bool:
    tenant = state.tenant(row.tenant or 0)
    return tenant is not None and row.number >= tenant.first_audit

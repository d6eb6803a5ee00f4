"""Rules for restoring a backup, chunk by chunk, into an empty cluster.

During a restore agents cannot register, and operators can only remove servers. Chunks are
numbered and take effect once, so an interrupted restore continues where it stopped. The cluster's
ID, servers, clock and format version are not restored: the result is a new cluster. It continues
the backup's chain of keys in place of its own, so that hosts recognise it.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from wgmap.identifiers import DEFAULT_TENANT
from wgmap_cluster.state import billing, capacity, commands, groups, peers
from wgmap_cluster.state.audit import record
from wgmap_cluster.state.commands import Applied, Reason, RefusedError, check
from wgmap_cluster.state.prefixes import text
from wgmap_cluster.state.rows import (
    DEFAULT_TENANT_ROW,
    Allocation,
    Audit,
    Billing,
    Cluster,
    DeletedTenant,
    Epoch,
    Event,
    Gateway,
    Invitation,
    Mapping,
    Peer,
    Policy,
    PolicyPiece,
    Presence,
    Proof,
    Registration,
    Revocation,
    Row,
    Seat,
    Server,
    SigningKey,
    Tenant,
    Token,
    Tombstone,
    Usage,
    VersionFloor,
    tombstone,
    unpack,
)
from wgmap_cluster.state.state import State

MAX_FRESH_AUDIT = 1000  # audit rows that an empty cluster may have; a restore deletes them
# The fields of the Cluster row that are taken from the backup.
RESTORED_FIELDS = (
    "overlay",
    "last_tenant",
    "last_peer",
    "last_revocation",
    "last_audit",
    "version_floor",
    "calendar",
)


def begin(state: State, command: commands.RestoreBegin) -> Applied:
    """Begin to restore a backup. If that is under way, return the count of applied chunks."""
    cluster = state.cluster
    if cluster.restoring == command.digest:
        return Applied(subjects=cluster.restored)
    if cluster.restoring:
        detail = "another one; finish it, or start with empty state directories"
        raise RefusedError(Reason.RESTORING, detail)
    if cluster.restored_from == command.digest:
        raise RefusedError(Reason.NOT_EMPTY, "it was made from this very backup")
    # A write that changes no value leaves a row for the default tenant, with its new ETag.
    tenants = (replace(row, resumed_at=0.0) for row in state.tenants.values())
    for label, table in (
        ("peers", state.peers),
        ("versions of earlier mappings", state.version_floors),
        ("revocations", state.revocations),
        ("tenants", any(row != DEFAULT_TENANT_ROW for row in tenants)),
        ("gateways", state.gateways),
        ("a policy", state.policies),
    ):
        if table:
            advice = (
                "restore into a new cluster, made with wgmap-server init (docs/operate/backup.md)"
            )
            raise RefusedError(Reason.NOT_EMPTY, f"it has {label}; {advice}")
    if len(state.audit) > MAX_FRESH_AUDIT:
        raise RefusedError(Reason.NOT_EMPTY, "it has a long audit trail")
    if command.control_prefix != cluster.control_prefix:
        cluster_prefix = text(cluster.control_prefix)
        backup_prefix = text(command.control_prefix)
        detail = f"the backup's control prefix is {backup_prefix}, this cluster's {cluster_prefix}"
        raise RefusedError(Reason.INVALID, detail)
    begun = replace(cluster, restoring=command.digest, restored=0)
    replaced: list[Row] = [*state.audit.values(), *state.cluster_keys.values()]
    replaced += [*state.billing.values(), *state.deleted_tenants.values()]
    return Applied((*map(tombstone, replaced), begun), 0)


def rows(state: State, command: commands.RestoreRows) -> Applied:
    """Apply one chunk of a backup's rows, unless it has been applied before."""
    cluster = state.cluster
    if cluster.restored_from == command.digest:  # A concurrent request has finished the restore.
        return Applied(subjects=command.number)
    _check_digest(cluster, command.digest)
    if command.number <= cluster.restored:
        return Applied(subjects=cluster.restored)
    if command.number != cluster.restored + 1:
        detail = f"chunk {command.number} after chunk {cluster.restored}"
        raise RefusedError(Reason.INVALID, detail)
    cluster = replace(cluster, restored=command.number)
    changed: list[Row] = []
    for row in _validate_rows(state, command.rows):
        if isinstance(row, Cluster):
            cluster = replace(cluster, **{name: getattr(row, name) for name in RESTORED_FIELDS})
        else:
            changed.append(row)
    tenants = sum(isinstance(row, Tenant) and row.number != DEFAULT_TENANT for row in changed)
    tokens = sum(isinstance(row, Token) and row.name not in state.tokens for row in changed)
    capacity.check(state, tenants=tenants, tokens=tokens)
    return Applied((*changed, cluster), command.number)


def end(state: State, command: commands.RestoreEnd) -> Applied:
    """Finish the restore, after which the cluster accepts all commands again."""
    cluster = state.cluster
    if cluster.restored_from == command.digest:
        return Applied(subjects=command.pieces)
    _check_digest(cluster, command.digest)
    if cluster.restored != command.pieces:
        detail = f"{cluster.restored} chunks of {command.pieces}"
        raise RefusedError(Reason.INVALID, detail)
    ended = replace(cluster, restoring=b"", restored=0, restored_from=command.digest)
    entry = "restore", cluster.id.hex(), command.detail
    return Applied(tuple(record(state, command.origin, entry, cluster=ended)), command.pieces)


def _check_digest(cluster: Cluster, digest: bytes) -> None:
    if cluster.restoring != digest:
        raise RefusedError(Reason.INVALID, "this backup is not being restored")


def _validate_rows(state: State, data: bytes) -> Iterator[Row]:
    """Yield the rows of a backup chunk; raises RefusedError for an invalid row."""
    claimed = set[object]()
    try:
        unpacked = unpack(data)
    except ValueError as error:
        raise RefusedError(Reason.INVALID, f"a row of the backup: {error}") from error
    for row in unpacked:
        try:
            _check(row)
        except ValueError as error:
            raise RefusedError(Reason.INVALID, f"{type(row).__name__}: {error}") from error
        if isinstance(row, Peer) and not row.revoked:
            groups.check_kind(row)
            peers.check_restorable(state, row)
            peers.claim_in_batch(row, claimed)
        yield row


def _check(row: Row) -> None:  # noqa: C901  # a case for each table
    """Check that a row is well formed and may be in a backup; raises ValueError."""
    match row:
        case Peer():
            check(addresses=(row.control_address,), keys=(row.control_key,))
            check(prefixes=row.report.routes if row.report else ())
            row.spec.validate()
        case Mapping():
            check((locator.address for locator in row.locators), (row.prefix,), (row.data_key,))
        case Cluster(overlay=prefixes):
            check(prefixes=prefixes)
        case Tenant():
            check(prefixes=(*row.overlay, *row.pool, *row.device_pool))
        case Revocation():
            check(prefixes=row.prefixes, keys=(row.data_key, row.barred_key))
        case VersionFloor():
            check(prefixes=(row.prefix,))
        case Registration(data_key=key) | SigningKey(secret=key):
            check(keys=(key,))
        case Billing(months=months) | DeletedTenant(months=months):
            billing.decode_months(months)
        case (
            Audit()
            | Allocation()
            | Token()
            | Policy()
            | PolicyPiece()
            | Presence()
            | Gateway()
            | Seat()
            | Usage()
            | Epoch()
            | Proof()
        ):
            pass
        case Server() | Invitation() | Event() | Tombstone():
            raise ValueError("it is not restored")

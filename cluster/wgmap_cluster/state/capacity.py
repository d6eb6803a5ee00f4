"""The limits on a cluster's tenants and API tokens, and on the tenants of a shared gateway.

Release 0.3 has lower limits, and is not made for more. So the command that first exceeds one of
them also sets ``Cluster.is_extended``, a field of format version 2. That command is refused while
a server reads only version 1. Afterwards every snapshot and backup has version 2, so such a server
cannot join, and stops with an error if it returns. The field is never reset. The first group
with routes, which 0.3 would take for pools, sets it too. Since that ends the way back to 0.3, only
the cluster's operators may give such a command, and they are warned.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from wgmap.protocol.shared_gateways import LOW_SLOTS
from wgmap_cluster.state.commands import Applied, Reason, RefusedError, version_of, version_of_rows
from wgmap_cluster.state.rows import Cluster, Gateway, Peer, Row
from wgmap_cluster.state.state import State

MAX_TENANTS = 200_000  # without the default tenant
# etcd holds up to three and a half times the state, and besides that the history of an hour or two.
# With 200,000 tenants that may exceed its default quota of 2 GiB, and then it refuses all writes.
MAX_TENANTS_ON_ETCD = 100_000
MAX_TOKENS = 200_000
VERSION_1_TENANTS = 4096
VERSION_1_TOKENS = 16_384
UPGRADE_ADVICE = (
    f"for more than {VERSION_1_TENANTS:,} tenants or {VERSION_1_TOKENS:,} tokens,"
    f" more than {LOW_SLOTS:,} tenants on a shared gateway, or a group's routes,"
    " every server must be running, with release 0.4 or later"
)
EXTENDED_WARNING = (
    "this change is the first that needs release 0.4. No server can return to 0.3 any more,"
    " except by restoring an older backup"
)


def format_version(state: State) -> int:
    """Return the format version that a server must read to hold this state."""
    return version_of(state.cluster)


def check_rows(state: State, rows: Iterable[Row], *, by_tenant: bool) -> None:
    """Raise RefusedError if a tenant's command would raise the cluster's format version."""
    if by_tenant and version_of_rows(rows) > format_version(state):
        raise RefusedError(Reason.FIRST_USE, "ask the cluster's operator to make this change")


def check_joining_server(state: State, reads: int) -> None:
    """Raise RefusedError if a server that reads up to this format version could not catch up."""
    if reads < format_version(state):
        raise RefusedError(Reason.NEEDS_UPGRADE, f"upgrade this machine; {UPGRADE_ADVICE}")


def admit(state: State, cluster: Cluster, *, tenants: int = 0, tokens: int = 0) -> Cluster:
    """Return the cluster's row for a command that adds so many tenants and tokens.

    ``cluster`` is the row that the command would write otherwise. Raises RefusedError at a limit.
    """
    all_tenants = state.tenant_count + tenants
    all_tokens = len(state.tokens) + tokens
    if tenants and all_tenants > MAX_TENANTS:
        advice = "delete those that are unused, or start a second cluster"
        raise RefusedError(Reason.LIMIT, f"more than {MAX_TENANTS:,} tenants; {advice}")
    if tenants and all_tenants > MAX_TENANTS_ON_ETCD and _is_on_etcd(state):
        raise RefusedError(
            Reason.LIMIT,
            f"more than {MAX_TENANTS_ON_ETCD:,} tenants could fill the quota of etcd; delete those"
            " that are unused, or restore a backup on the embedded log (docs/reference/etcd.md)",
        )
    # A restore adds a backup's tokens to the new cluster's own, and none can be revoked meanwhile.
    if tokens and all_tokens > MAX_TOKENS and not cluster.restoring:
        advice = "revoke the expired ones"
        raise RefusedError(Reason.LIMIT, f"more than {MAX_TOKENS:,} tokens; {advice}")
    if all_tenants > VERSION_1_TENANTS or all_tokens > VERSION_1_TOKENS:
        return replace(cluster, is_extended=True)
    return cluster


def admit_gateway(cluster: Cluster, gateway: Gateway) -> Cluster:
    """Return the cluster's row for a command that sets a shared gateway's maximum of tenants."""
    return replace(cluster, is_extended=True) if gateway.max_tenants > LOW_SLOTS else cluster


def admit_routes(state: State, applied: Applied) -> Applied:
    """Return a command's rows, which extend the cluster if they give a group its first routes."""
    if state.cluster.is_extended:
        return applied
    if not any(isinstance(row, Peer) and row.spec.group_routes for row in applied.rows):
        return applied
    clusters = [state.cluster, *(row for row in applied.rows if isinstance(row, Cluster))]
    return Applied((*applied.rows, replace(clusters[-1], is_extended=True)), applied.subjects)


def _is_on_etcd(state: State) -> bool:
    return any(not server.mesh_port for server in state.servers.values())

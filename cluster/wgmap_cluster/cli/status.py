"""``wgmap status``: the health of the cluster, its size and its servers."""

from collections.abc import Iterator
from typing import TYPE_CHECKING

import click

from wgmap.cli.api_client import Client
from wgmap.cli.output import warn
from wgmap.cli.status import format_health
from wgmap.errors import ExitCode
from wgmap_cluster.cli.command import Report, with_client
from wgmap_cluster.cli.tables import Row, format_fields, format_table

if TYPE_CHECKING:
    from wgmap_cluster.admin.api.status import StatusView

CLUSTER_FIELDS = {
    "cluster": "cluster_id",
    "leader": "leader",
    "peers": "peers",
    "online": "online",
    "devices": "devices",
    "suspended": "suspended",
    "revoked": "revoked",
    "mappings": "mappings",
}
SERVER_COLUMNS = {
    "server": "name",
    "state": "state",
    "behind": "behind",
    "authoritative": "authoritative",
    "agents": "reachable_agents",
    "version": "version",
    "backup": "backup_age_s",
}


@click.command()
@click.option("--check", is_flag=True, help="Exit with 1 unless the cluster is healthy.")
@click.option(
    "--servers-only",
    is_flag=True,
    help="Check only the map servers. The outage of a shared gateway or a group is then a warning.",
)
@with_client
def status(client: Client, check: bool, servers_only: bool) -> Report:
    """Show the cluster's health, as this server sees it."""
    view: StatusView = client.get("/v1/status", {"servers_only": "true"} if servers_only else None)
    fields = CLUSTER_FIELDS | ({"signed": "signed"} if view["signed"] else {})
    paragraphs = (
        format_health(view["health"]["state"], view["health"]["text"], view["problems"]),
        *(f"{warn('warning:')} {row['what']}\n  fix: {row['fix']}" for row in view["warnings"]),
        format_fields(view, fields),
        format_table(_server_rows(view), SERVER_COLUMNS),
    )
    has_failed = check and view["health"]["state"] != "healthy"
    return Report(view, "\n\n".join(paragraphs), ExitCode.FAILED if has_failed else ExitCode.OK)


def _server_rows(view: "StatusView") -> Iterator[Row]:
    """Yield a table row for each server, with its replication lag in log entries."""
    newest_index = max(server["applied_index"] or 0 for server in view["servers"])
    for server in view["servers"]:
        index = server["applied_index"]
        yield {**server, "behind": None if index is None else newest_index - index}

"""``wgmap audit``: the trail of the changes that operators have made."""

import click

from wgmap_cluster.cli.client import Client
from wgmap_cluster.cli.command import Report, given, with_client
from wgmap_cluster.cli.tables import format_table

FIELDS = ("number", "time", "server", "operator", "action", "subject", "detail")


@click.command()
@click.option("--limit", type=int, metavar="N", help="Maximum number of entries. Default: 100.")
@click.option("--since", type=int, metavar="N", help="Show only the entries after number N.")
@with_client
def audit(client: Client, **query: int | None) -> Report:
    """Show the changes that operators have made."""
    entries = client.get("/v1/audit", given(query))
    return Report(entries, format_table(entries, {field: field for field in FIELDS}))

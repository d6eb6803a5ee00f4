"""``wgmap usage``: the bytes of tenants and devices."""

import click

from wgmap.cli.api_client import Client
from wgmap.cli.output import format_size
from wgmap_cluster.cli.command import Report, given, tenant_filter, with_client
from wgmap_cluster.cli.tables import Row, format_table

TENANT_FIELDS = (
    "tenant",
    "gateway_in",
    "gateway_out",
    "exit_in",
    "exit_out",
    "relay_in",
    "relay_out",
    "other_in",
    "other_out",
)
DEVICE_FIELDS = ("device", "tenant", "reported_in", "reported_out", "reported_by")


@click.command()
@click.option(
    "--devices",
    is_flag=True,
    help="Show the devices of one tenant instead, as their gateways report them.",
)
@tenant_filter
@with_client
def usage(client: Client, tenant: str | None, *, devices: bool) -> Report:
    """Show each tenant's bytes through shared gateways, their exits, and relays.

    The totals only grow. "In" is towards the operator's machines. --json has the exact numbers.
    """
    rows = client.get("/v1/usage/devices" if devices else "/v1/usage", given({"tenant": tenant}))
    return Report(rows, _format(rows, DEVICE_FIELDS if devices else TENANT_FIELDS))


def _format(rows: list[Row], fields: tuple[str, ...]) -> str:
    columns = {field.replace("_", " "): field for field in fields}
    return format_table(map(_with_units, rows), columns)


def _with_units(row: Row) -> Row:
    return {
        field: format_size(value) if isinstance(value, int) else value
        for field, value in row.items()
    }

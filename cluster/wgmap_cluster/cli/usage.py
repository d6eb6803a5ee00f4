"""``wgmap usage``: traffic accounting for tenants and devices, in bytes."""

import click

from wgmap.cli.api_client import Client
from wgmap.cli.output import format_size
from wgmap.cli.program import wants_json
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
TENANT_NOTICE = "bill GATEWAY and RELAY; these are running totals, so subtract the last reading"
DEVICE_NOTICE = "do not bill these: gateways report them, and start at 0 after a failover"


@click.command()
@click.option(
    "--devices",
    is_flag=True,
    help="Show the devices of one tenant instead, as their gateways report them.",
)
@tenant_filter
@with_client
def usage(client: Client, tenant: str | None, *, devices: bool) -> Report:
    """Show each tenant's traffic, for billing.

    Bill GATEWAY (devices on a shared gateway) and RELAY (hosts without a direct path). EXIT is the
    Internet traffic of a shared gateway; that of devices is already in GATEWAY. Do not bill OTHER,
    because unauthenticated senders can add to it.

    The totals only grow, so a month's traffic is the difference between two readings. "In" is
    towards the operator's machines. --json has the exact numbers.
    """
    rows = client.get("/v1/usage/devices" if devices else "/v1/usage", given({"tenant": tenant}))
    fields, notice = (DEVICE_FIELDS, DEVICE_NOTICE) if devices else (TENANT_FIELDS, TENANT_NOTICE)
    return Report(rows, _format(rows, fields), notice="" if wants_json() else notice)


def _format(rows: list[Row], fields: tuple[str, ...]) -> str:
    columns = {field.replace("_", " "): field for field in fields}
    return format_table(map(_with_units, rows), columns)


def _with_units(row: Row) -> Row:
    return {
        field: format_size(value) if isinstance(value, int) else value
        for field, value in row.items()
    }

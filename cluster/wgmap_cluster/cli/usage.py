"""``wgmap usage``: traffic accounting for tenants and devices, in bytes."""

import codecs
import sys
from functools import partial
from typing import Any

import click

from wgmap.cli.api_client import Client
from wgmap.cli.output import format_size
from wgmap.cli.program import wants_json
from wgmap.errors import ConfigError
from wgmap.text import escape_controls
from wgmap_cluster.cli.command import Report, given, print_warnings, tenant_filter, with_client
from wgmap_cluster.cli.paging import fetch_rows, page_options, print_listing, search_option
from wgmap_cluster.cli.tables import Columns, Row, format_table

TOTAL_FIELDS = (
    *("tenant", "to_bill", "gateway_in", "gateway_out", "host_in", "host_out"),
    *("relay_in", "relay_out", "exit_in", "exit_out", "other_in", "other_out"),
)
MONTH_FIELDS = ("month", "tenant", "to_bill", "hosts", "devices", "deleted", "description")
DEVICE_FIELDS = ("device", "tenant", "reported_in", "reported_out", "reported_by")
TOTAL_NOTICE = "these are running totals; for a bill, use --month YYYY-MM"
DEVICE_NOTICE = "do not bill these: gateways report them, and start at 0 after a failover"
_SIZES = ("_in", "_out", "to_bill")  # the ends of the names of fields that count bytes


@click.command()
@click.option(
    "--month",
    metavar="YYYY-MM",
    help="Show one month (UTC), with deleted tenants: this one, or one of the 13 before it.",
)
@click.option("--csv", "as_csv", is_flag=True, help="Print all rows as CSV, for a spreadsheet.")
@click.option(
    "--devices",
    is_flag=True,
    help="Show the devices of one tenant instead, as their gateways report them.",
)
@tenant_filter
@search_option("a tenant's name or description")
@page_options
@with_client
def usage(
    client: Client, tenant: str | None, *, as_csv: bool, devices: bool, **query: Any
) -> Report | None:
    """Show each tenant's traffic, for billing.

    TO BILL is what your shared gateways and relays have exchanged with the tenant's devices and
    hosts. Without --month, the numbers are totals since the tenant was added. "In" is towards your
    machines. --csv and --json have the exact numbers.
    """
    if devices:
        if given(query) or as_csv:
            raise ConfigError("--devices can be combined only with --tenant")
        rows = client.get("/v1/usage/devices", given({"tenant": tenant}))
        advice = "" if wants_json() else DEVICE_NOTICE
        sized = (_with_units(row, DEVICE_FIELDS) for row in rows)
        return Report(rows, format_table(sized, _columns(DEVICE_FIELDS)), notice=advice)
    if as_csv:
        if wants_json() or (query["limit"], query["after"]) != (None, None):
            raise ConfigError("--csv cannot be combined with --json, --limit or --after")
        _print_csv(client, given({"tenant": tenant, **query}))
        return None
    listing = fetch_rows(client, "/v1/usage", {"tenant": tenant, **query})
    fields = TOTAL_FIELDS if query["month"] is None else MONTH_FIELDS
    client.progress.stop()
    first = next(iter(listing.rows), None)
    if query["month"] is None and not wants_json():
        click.echo(f"wgmap: {TOTAL_NOTICE}", err=True)
    elif query["month"] and first and "-01T00:00:00" not in first["since"]:
        print_warnings([f"this first month lacks the bytes before {first['since']}"])
    print_listing(client, listing, _columns(fields), partial(_with_units, fields=fields))
    return None


def _print_csv(client: Client, query: dict[str, Any]) -> None:
    """Print the server's file as it arrives, in UTF-8 whatever the locale."""
    output = sys.stdout.buffer
    rest = ""
    for text in codecs.iterdecode(client.receive("/v1/usage/csv", query), "utf-8", "replace"):
        client.progress.stop()
        *lines, rest = (rest + text).split("\r\n")
        output.write("".join(f"{escape_controls(line)}\r\n" for line in lines).encode())
    output.flush()


def _columns(fields: tuple[str, ...]) -> Columns:
    return {field.replace("_", " "): field for field in fields}


def _with_units(row: Row, fields: tuple[str, ...]) -> Row:
    values = {field: row.get(field) for field in fields}
    return {
        field: format_size(value) if field.endswith(_SIZES) and value is not None else value
        for field, value in values.items()
    }

"""``wgmap gateway``: pairs of machines that are the gateway of many tenants."""

from typing import TYPE_CHECKING, Any

import click

from wgmap.cli.api_client import Client, path_segment
from wgmap.errors import ConfigError, NotFoundError
from wgmap_cluster.cli.command import (
    Report,
    confirm,
    given,
    require_change,
    with_client,
    yes_option,
)
from wgmap_cluster.cli.paging import (
    fetch_rows,
    more_notice,
    page_options,
    print_listing,
    row_limit,
    search_option,
)
from wgmap_cluster.cli.tables import Row, format_fields, format_table

if TYPE_CHECKING:
    from wgmap_cluster.admin.api.gateways import GatewayDetailView, GatewayView, PlacementView

COMMON = {"name": "name", "address": "address", "tenants": "tenants", "not served": "not_served"}
COLUMNS = {**COMMON, "seats": "seats"}
FIELDS = {**COMMON, "key": "key"}
SEAT_COLUMNS = {
    "seat": "seat",
    "state": "state",
    "has address": "has_address",
    "token": "token",
    "seen": "last_seen",
}
SLOT_COLUMNS = {name: name for name in ("tenant", "slot", "port", "exit", "state", "problem")}
HANDOFF_COLUMNS = {
    "hand-off of": "tenant",
    "routes": "routes",
    "not approved": "unapproved",
    "not offered": "unoffered",
    "internet": "internet",
}

name_argument = click.argument("name", help="Name of the gateway.")
limit_option = click.option(
    "--max-tenants",
    type=int,
    metavar="N",
    help="Maximum number of tenants: initially 250, at most 5,000.",
)


@click.group()
def gateway() -> None:
    """Manage shared gateways, which serve many tenants' devices.

    A shared gateway is a pair of machines. A tenant is placed on one by its first device.
    """


@gateway.command("add")
@name_argument
@click.option(
    "--address", required=True, metavar="ADDRESS", help="Floating IPv4 address of the pair."
)
@click.option("--key", required=True, metavar="KEY", help="Public key of the two machines.")
@limit_option
@with_client
def add_gateway(client: Client, **options: Any) -> Report:
    """Add a shared gateway. Its address and key cannot change later."""
    return _report(client.change("POST", "/v1/gateways", given(options)))


@gateway.command("list")
@search_option("a name")
@page_options
@with_client
def list_gateways(client: Client, **options: Any) -> None:
    """List the shared gateways."""
    print_listing(client, fetch_rows(client, "/v1/gateways", options), COLUMNS, _row)


@gateway.command("show")
@name_argument
@search_option("a tenant's name or state")
@page_options
@with_client
def show_gateway(
    client: Client, name: str, search: str | None, limit: int | None, after: str | None
) -> Report:
    """Show the machines and tenants of a gateway, and why a tenant is not served."""
    if after is not None and not after.isdecimal():
        raise ConfigError("--after: must be the number of a slot")
    # A gateway has so few slots that one answer holds them all.
    view: GatewayDetailView = client.get(_path(name))
    wanted = (search or "").lower()
    found = [row for row in view["slots"] if wanted in f"{row['tenant']} {row['state']}".lower()]
    following = [row for row in found if after is None or row["slot"] > int(after)]
    slots = following[: row_limit(limit) or None]
    more = more_notice(str(slots[-1]["slot"]), len(found)) if slots != following else ""
    paragraphs = [format_fields(_row(view), FIELDS), format_table(view["seats"], SEAT_COLUMNS)]
    if slots:
        paragraphs.append(format_table(slots, SLOT_COLUMNS))
    if handoffs := [{**row, **handoff} for row in slots if (handoff := row["handoff"])]:
        paragraphs.append(format_table(handoffs, HANDOFF_COLUMNS))
    return Report({**view, "slots": slots}, "\n\n".join(paragraphs), more=more)


@gateway.command("place")
@name_argument
@click.option("--tenant", required=True, metavar="TENANT", help="Name of the tenant.")
@with_client
def place_tenant(client: Client, name: str, tenant: str) -> Report:
    """Put a tenant on a gateway before its first device, as for a hand-off.

    A signed tenant is placed with `wgmap trust init --gateway-key`.
    """
    listed: list[GatewayView] = client.get("/v1/gateways", {"search": name})
    keys = [view["key"] for view in listed if view["name"] == name]
    if not keys:
        raise NotFoundError(f"no gateway {name}; see wgmap gateway list")
    view: PlacementView = client.change(
        "POST", "/v1/placements", {"key": keys[0], "tenant": tenant}
    )
    return Report(view, f"tenant {tenant} is on gateway {view['gateway']}")


@gateway.command("end-handoff")
@click.argument("tenant", help="Name of the tenant.")
@yes_option
@with_client
def end_handoff(client: Client, tenant: str, yes: bool) -> Report:
    """Let a tenant whose Internet was handed off have the machines' NAT again.

    First remove `internet` from its entry on both machines, or they begin the hand-off anew.
    """
    confirm(client, f"Let the Internet traffic of {tenant} bypass your router?", yes=yes)
    view = client.change("DELETE", f"/v1/tenants/{path_segment(tenant)}/handoff", {})
    done = f"the Internet of tenant {tenant} is no longer handed off"
    return Report(view, f"{done}, unless a machine's file still says so")


@gateway.command("set")
@name_argument
@limit_option
@with_client
def set_gateway(client: Client, name: str, **options: Any) -> Report:
    """Change the maximum number of tenants on a shared gateway."""
    changes = given(options)
    require_change(changes)
    return _report(client.change("PATCH", _path(name), changes))


@gateway.command("delete")
@name_argument
@yes_option
@with_client
def delete_gateway(client: Client, name: str, yes: bool) -> Report:
    """Delete a gateway that has no tenants, with its tokens."""
    confirm(client, f"Delete the gateway {name}, with its tokens?", yes=yes)
    return Report(client.change("DELETE", _path(name), {}), f"gateway {name} is deleted")


def _path(name: str) -> str:
    return f"/v1/gateways/{path_segment(name)}"


def _report(view: "GatewayView") -> Report:
    return Report(view, format_table([_row(view)], COLUMNS))


def _row(view: "GatewayView") -> Row:
    return {
        **view,
        "tenants": f"{view['tenants']}/{view['max_tenants']}",
        "seats": ", ".join(seat["state"] for seat in view["seats"]),
    }

"""``wgmap group``: failover groups, whose active member serves a gateway's or a LAN's prefixes."""

from typing import TYPE_CHECKING, Any

import click

from wgmap.cli.api_client import Client
from wgmap.protocol.devices import DEVICE_PORT
from wgmap_cluster.cli.command import (
    Report,
    clear_list,
    clear_value,
    combine,
    confirm,
    confirmed_report,
    description_option,
    given,
    require_change,
    tenant_filter,
    tenant_option,
    with_client,
    yes_option,
)
from wgmap_cluster.cli.paging import fetch_rows, page_options, print_listing, search_option
from wgmap_cluster.cli.peers import revision_option
from wgmap_cluster.cli.tables import Row, format_fields
from wgmap_cluster.cli.tags import confirm_tags, tag_change_options
from wgmap_cluster.cli.trust.environment import registrar_for
from wgmap_cluster.cli.trust.registrar import group_path

if TYPE_CHECKING:
    from wgmap_cluster.admin.api.groups import ChangedGroupView, GroupView

LIST_COLUMNS = {
    "name": "name",
    "tenant": "tenant",
    "state": "state",
    "address": "address",
    "holder": "holder",
    "members": "member_count",
    "devices": "devices",
    "exit": "exit",
    "prefixes": "prefixes",
    "description": "description",
}
DETAIL_FIELDS = {
    "name": "name",
    "tenant": "tenant",
    "state": "state",
    "prefixes": "prefixes",
    "address": "address",
    "members": "members",
    "holder": "holder",
    "exit": "exit",
    "tags": "tags",
    "description": "description",
    "revision": "revision",
}
GATEWAY_FIELDS = {
    "gateway key": "gateway_key",
    "port": "port",
    "devices": "devices",
    "pools": "pools",
    "sites": "sites",
    "free addresses": "free",
}

name_argument = click.argument("name", help="Name of the group.")
settings = combine(
    click.option(
        "--address",
        metavar="ADDRESS",
        help="Floating address in the underlay. The member that has it is the active one.",
    ),
    click.option(
        "--prefix",
        "prefixes",
        multiple=True,
        metavar="PREFIX",
        help="Overlay prefix of the group. With a gateway key, its widest network of each family is"
        " the pool for devices. Repeatable.",
    ),
    click.option(
        "--route",
        "routes",
        multiple=True,
        metavar="PREFIX",
        help="Network behind the members, or behind a hand-off, that is no pool however wide."
        " Repeatable.",
    ),
    click.option(
        "--gateway-key",
        metavar="KEY",
        help="Public WireGuard key at which devices connect. The members have its private key.",
    ),
    click.option(
        "--port", type=int, metavar="N", help=f"UDP port for devices. New groups use {DEVICE_PORT}."
    ),
    click.option(
        "--exit/--no-exit", default=None, help="Let the group forward to the Internet for peers."
    ),
    click.option(
        "--tag",
        "tags",
        multiple=True,
        metavar="TAG",
        help="Tag of the group: WORD or KEY=VALUE. Repeatable, up to 32 times.",
    ),
    description_option,
)


@click.group()
def group() -> None:
    """Manage groups: routers and gateways with failover."""


@group.command("add")
@name_argument
@settings
@tenant_option
@with_client
def add_group(client: Client, tenant: str | None, **options: Any) -> Report:
    """Add a group.

    Hosts become its members with `wgmap peer set HOST --group NAME`.
    """
    view: ChangedGroupView = registrar_for(client, tenant).add_group(given(options))
    return Report(view, _format_group(view), warnings=view["warnings"])


@group.command("set")
@click.argument("current_name", metavar="NAME", help="Name of the group.")
@click.option("--name", metavar="NEW", help="Rename the group.")
@settings
@click.option("--no-address", is_flag=True, help="Remove the floating address.")
@click.option("--no-routes", is_flag=True, help="Remove all routes.")
@click.option("--no-gateway-key", is_flag=True, help="Remove the gateway key.")
@tag_change_options
@tenant_option
@revision_option
@with_client
def set_group(
    client: Client, current_name: str, tenant: str | None, revision: int | None, **options: Any
) -> Report:
    """Change the settings of a group.

    A repeatable option replaces the whole list. After a new address, gateway key or port, each
    device needs that value in its file.
    """
    no_address = options.pop("no_address")
    no_gateway_key = options.pop("no_gateway_key")
    no_routes = options.pop("no_routes")
    no_tags = options.pop("no_tags")
    yes = options.pop("yes")
    changes = given(options)
    if no_address:
        clear_value(changes, "address", "--no-address")
    if no_gateway_key:
        clear_value(changes, "gateway_key", "--no-gateway-key")
    if no_routes:
        clear_list(changes, "routes", "--no-routes")
    if no_tags:
        clear_list(changes, "tags", "--no-tags")
    require_change(changes)
    registrar = registrar_for(client, tenant)
    shown = confirm_tags(client, current_name, registrar.tenant, changes, yes=yes)
    condition = shown if revision is None else revision
    view: ChangedGroupView = registrar.set_group(current_name, changes, condition)
    return Report(view, _format_group(view), warnings=view["warnings"])


@group.command("list")
@tenant_filter
@search_option("a name, tag or description, or an address or a prefix")
@page_options
@with_client
def list_groups(client: Client, **options: Any) -> None:
    """List the groups and their active members."""
    print_listing(client, fetch_rows(client, "/v1/groups", options), LIST_COLUMNS, _row)


@group.command("show")
@name_argument
@tenant_option
@with_client
def show_group(client: Client, name: str, tenant: str | None) -> Report:
    """Show a group with its members, and its capacity for devices."""
    view = fetch_group(client, name, tenant)
    return Report(view, _format_group(view))


@group.command("delete")
@name_argument
@tenant_option
@revision_option
@yes_option
@with_client
def delete_group(
    client: Client, name: str, tenant: str | None, revision: int | None, yes: bool
) -> Report:
    """Delete a group that has neither members nor devices, and free its prefixes."""
    tenant = registrar_for(client, tenant).tenant_of_group(name)
    confirm(client, f"Delete the group {name}?", yes=yes)
    result = registrar_for(client, tenant).end(name, revision)
    return confirmed_report(result, "deleted")


def fetch_group(client: Client, name: str, tenant: str | None) -> "GroupView":
    """Return a group. Raises NotFoundError if no group has that name."""
    view: GroupView = client.get(group_path(name, tenant))
    return view


def _row(view: "GroupView") -> Row:
    return {
        **view,
        "member_count": len(view["members"]),
        "free": f"{view['pool_free']} of {view['pool_size']}",
    }


def _format_group(view: "GroupView") -> str:
    fields = DETAIL_FIELDS | (GATEWAY_FIELDS if view["gateway_key"] else {})
    return format_fields(_row(view), fields | ({"routes": "routes"} if view.get("routes") else {}))

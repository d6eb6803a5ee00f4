"""``wgmap tenant``: add, list, show, change, suspend, delete and erase tenants."""

from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING, Any

import click

from wgmap.cli.api_client import Client, path_segment
from wgmap.errors import ExitCode, WgmapError
from wgmap_cluster.cli.command import (
    Report,
    clear_list,
    combine,
    confirm,
    confirmed_report,
    description_option,
    given,
    parse_duration,
    repeatable,
    require_change,
    with_client,
    yes_option,
)
from wgmap_cluster.cli.paging import fetch_rows, page_options, print_listing, search_option
from wgmap_cluster.cli.tables import Row, format_fields, format_table

if TYPE_CHECKING:
    from wgmap_cluster.admin.api.tenants import TenantView

COLUMNS = {
    "name": "name",
    "peers": "peers",
    "online": "online",
    "memory": "memory",
    "state": "state",
    "mappings": "mappings",
    "max mappings": "max_mappings",
    "early packets": "early_packets",
    "overlay": "overlay",
    "pool": "pool",
    "free": "pool_free",
    "description": "description",
}
SIGNED_FIELDS = {"signed": "signed", "unsigned peers": "unsigned_peers"}
OWNER_FIELDS = {"users": "users", "unlock for": "unlock_s"}
SIGNED_SETTINGS = {"overlay", "pool", "domain"}
SIGN_AGAIN = "the tenant is signed: now run wgmap trust init, and then wgmap trust renew"
HANDOFF_FIELDS = {
    "hand-off": "routes",
    "hand-off, not approved": "unapproved",
    "hand-off, not offered": "unoffered",
    "hand-off of the Internet": "internet",
}
FIELDS = {
    **COLUMNS,
    "domain": "domain",
    "gateway": "gateway",
    "gateway exit": "gateway_exit",
    "device pool": "device_pool",
    "instance ID": "instance_id",
    "etag": "etag",
}

settings = combine(
    click.option(
        "--overlay",
        multiple=True,
        metavar="PREFIX",
        help="Prefix that agents route into tunnels. Repeatable.",
    ),
    click.option(
        "--pool",
        multiple=True,
        metavar="PREFIX",
        help="Range of the overlay from which joining hosts get their addresses. Repeatable.",
    ),
    click.option(
        "--max-peers",
        type=int,
        metavar="N",
        help="Maximum number of peers. 0 means 1,000, or no limit in the default tenant.",
    ),
    click.option(
        "--max-bytes",
        type=int,
        metavar="N",
        help="Memory of rows on each server. 0 means 125 KB times --max-peers but at least 125 MB,"
        " or no limit in the default tenant.",
    ),
    click.option(
        "--max-mappings",
        type=int,
        metavar="N",
        help="Maximum number of mappings. 0 means the default.",
    ),
    click.option(
        "--early-packets",
        type=click.Choice(["on", "off"]),
        help="Whether agents send the first packets, encrypted, before the tunnel is up.",
    ),
    click.option(
        "--domain", metavar="DOMAIN", help="Domain of the peers' names. Empty means wgmap."
    ),
    click.option(
        "--gateway",
        metavar="NAME|auto|none",
        help="Shared gateway for its devices. With auto, the first device chooses the emptiest.",
    ),
    click.option(
        "--gateway-exit/--no-gateway-exit",
        default=None,
        help="Whether the shared gateway forwards the tenant's traffic to the Internet.",
    ),
    click.option(
        "--device-pool",
        multiple=True,
        metavar="PREFIX",
        help="Network for its devices on the shared gateway, one of each IP version."
        " Default: the overlay's last /24.",
    ),
    click.option(
        "--users",
        metavar="ORGANIZATION",
        help="Let this organization's people sign in to unlock their devices. Empty means nobody.",
    ),
    click.option(
        "--unlock-for",
        "unlock_s",
        type=parse_duration,
        metavar="TIME",
        help="How long after a sign-in their devices work, up to 30d. Default: 12h.",
    ),
    description_option,
)
tenant_argument = click.argument("tenant", help="Name of the tenant.")


@click.group("tenant")
def tenants() -> None:
    """Manage tenants: one isolated VPN for each customer.

    Each tenant has its own addresses, names of peers and invitations.
    """


@tenants.command("add")
@click.argument("name", help="Name of the tenant.")
@settings
@click.option(
    "--instance-id",
    type=int,
    metavar="N",
    help="Instance ID in LISP messages, if plain LISP clients need a certain one.",
)
@with_client
def add_tenant(client: Client, **options: Any) -> Report:
    """Add a tenant."""
    return _report(client.change("POST", "/v1/tenants", _request_body(options)))


@tenants.command("list")
@search_option("a name or description")
@click.option(
    "--order",
    type=click.Choice(["name", "peers", "offline", "offline_peers", "pool_free"]),
    help="Sort by name, most peers, most offline hosts or peers, or fewest free addresses.",
)
@page_options
@with_client
def list_tenants(client: Client, **options: Any) -> None:
    """List the tenants."""
    print_listing(client, fetch_rows(client, "/v1/tenants", options), COLUMNS, _row)


@tenants.command("show")
@tenant_argument
@with_client
def show_tenant(client: Client, tenant: str) -> Report:
    """Show the settings and the usage of a tenant."""
    view: TenantView = client.get(_path(tenant))
    fields = FIELDS | (SIGNED_FIELDS if view["signed"] else {})
    fields |= OWNER_FIELDS if view.get("users") else {}
    row = _row(view)
    if handoff := view["handoff"]:
        row = {**row, **handoff}
        fields |= {label: key for label, key in HANDOFF_FIELDS.items() if row[key]}
    return Report(view, format_fields(row, fields))


@tenants.command("set")
@tenant_argument
@click.option("--name", metavar="NEW", help="Rename the tenant.")
@settings
@click.option("--no-overlay", is_flag=True, help="Use the cluster's overlay again.")
@click.option("--no-pool", is_flag=True, help="Take addresses from the overlay again.")
@click.option(
    "--if-match",
    "etag",
    metavar="TAG",
    help="Fail unless the tenant still has this etag, as shown by `wgmap tenant show`.",
)
@with_client
def set_tenant(
    client: Client, tenant: str, no_overlay: bool, no_pool: bool, etag: str | None, **options: Any
) -> Report:
    """Change the settings of a tenant.

    A repeatable option replaces the whole list. The exit code is 3 if the tenant leaves a shared
    gateway, and a machine of that has not confirmed it.
    """
    changes = _request_body(options)
    if no_overlay:
        clear_list(changes, "overlay", "--no-overlay")
    if no_pool:
        clear_list(changes, "pool", "--no-pool")
    require_change(changes)
    view = client.change("PATCH", _path(tenant), changes, etag or client.read_etag(_path(tenant)))
    needs_signing = view["signed"] and SIGNED_SETTINGS & changes.keys()
    notices = [SIGN_AGAIN] if needs_signing else []
    if count := view["outdated_devices"]:
        files = "1 device needs" if count == 1 else f"{count} devices need"
        notices.append(f"{files} the new values that wgmap device show prints; the keys stay")
    report = _report(view, "; ".join(notices))._replace(warnings=view.get("warnings", ()))
    return _name_unconfirmed(report, view["left_gateway"], view["unconfirmed_seats"])


@tenants.command("suspend")
@tenant_argument
@with_client
def suspend_tenant(client: Client, tenant: str) -> Report:
    """Disconnect all peers of a tenant until it is resumed.

    No host can join meanwhile, and the tenant's tokens can only read.
    """
    return confirmed_report(client.change("POST", f"{_path(tenant)}/suspend", {}), "suspended")


@tenants.command("resume")
@tenant_argument
@with_client
def resume_tenant(client: Client, tenant: str) -> Report:
    """Let a suspended tenant's peers connect again."""
    etag = client.read_etag(_path(tenant))
    return confirmed_report(client.change("POST", f"{_path(tenant)}/resume", {}, etag), "resumed")


@tenants.command("delete")
@tenant_argument
@click.option("--with-peers", is_flag=True, help="Suspend it, and delete all its peers too.")
@yes_option
@with_client
def delete_tenant(client: Client, tenant: str, with_peers: bool, yes: bool) -> Report:
    """Delete a tenant, with its invitations and tokens.

    Without --with-peers it must have no peers. If the command is interrupted, run it again. The
    exit code is 3 if a machine of its shared gateway has not confirmed the deletion.
    """
    parts = "peers, invitations and tokens" if with_peers else "invitations and tokens"
    confirm(client, f"Delete the tenant {tenant}, with its {parts}?", yes=yes)
    query = "?with_peers=true" if with_peers else ""
    is_progressing = _watch_deletion(client, tenant)
    with repeatable():
        view = client.change_slowly("DELETE", _path(tenant) + query, is_progressing)
    notice = ""
    if count := view["unconfirmed_hosts"]:
        notice = f"{count} of its hosts did not answer; any that run may keep tunnels to each other"
    report = Report(view, f"tenant {tenant} is deleted", notice=notice)
    return _name_unconfirmed(report, view["placed_on"], view["unconfirmed_seats"])


@tenants.command("erase")
@tenant_argument
@yes_option
@with_client
def erase_tenant(client: Client, tenant: str, yes: bool) -> Report:
    """Erase the names of a deleted tenant.

    Its instance ID, as #ID, replaces its names and descriptions, and those of its peers and people,
    in the events, the audit trail and the usage. The servers' logs and backups keep them until they
    age out. If the command is interrupted, run it again.
    """
    confirm(client, f"Erase the names of the deleted tenant {tenant} for good?", yes=yes)
    with repeatable():
        view = client.change("POST", f"{_path(tenant)}/erase", {})
    placeholders = ", ".join(view["placeholders"])
    text = f"tenant {tenant} is now {placeholders}, in {view['rows']:,} rows"
    return Report(view, text, notice="an import of a list that still has it would add it again")


def _watch_deletion(client: Client, tenant: str) -> Callable[[], bool]:
    """Return a function that shows the peers that are left, and tells whether they are fewer."""
    fewest = inf

    def is_progressing() -> bool:
        nonlocal fewest
        with suppress(WgmapError):  # It has just gone, or the deletion reports the failure.
            view = client.get(_path(tenant))
            client.progress.say(f"deleting {tenant}: {view['peers']:,} peers are left")
            if view["bytes"] < fewest:
                fewest = view["bytes"]
                return True
        return False

    return is_progressing


def _name_unconfirmed(report: Report, gateway: str | None, seats: list[int]) -> Report:
    """Add a warning and exit code 3 if a shared gateway's machine may still serve the tenant."""
    warnings = [
        f"the machine in seat {seat} of gateway {gateway} has not confirmed this, and may"
        " still serve the tenant, with its exit. Stop it, or restore its access to the API"
        for seat in seats
    ]
    return report._replace(exit_code=ExitCode.UNCONFIRMED, warnings=warnings) if seats else report


def _path(tenant: str) -> str:
    return f"/v1/tenants/{path_segment(tenant)}"


def _request_body(options: dict[str, Any]) -> dict[str, Any]:
    fields = given(options)
    if "early_packets" in fields:
        fields["early_packets"] = fields["early_packets"] == "on"
    return fields


def _report(view: "TenantView", notice: str = "") -> Report:
    return Report(view, format_table([_row(view)], COLUMNS), notice=notice)


def _row(view: "TenantView") -> Row:
    overlay = " ".join(view["overlay"])
    sizes = (size for size in (view["bytes"], view["max_bytes"]) if size is not None)
    return {
        **view,
        "online": view["by_status"]["online"],
        "gateway": view["placed_on"] or view["gateway"],
        "memory": "/".join(f"{size / 1e6:.0f}" for size in sizes) + " MB",
        "peers": f"{view['peers']}/{view['max_peers']}" if view["max_peers"] else view["peers"],
        "early_packets": "on" if view["early_packets"] else "off",
        "overlay": overlay if view["own_overlay"] else f"{overlay} (the cluster's)",
        "pool": " ".join(view["pool"]) or "the overlay",
    }

"""``wgmap instance``: add, list, change, suspend and delete tenants."""

from typing import TYPE_CHECKING, Any

import click

from wgmap_cluster.cli.client import Client, path_segment
from wgmap_cluster.cli.command import (
    Report,
    clear_list,
    combine,
    confirm,
    confirmed_report,
    given,
    require_change,
    with_client,
    yes_option,
)
from wgmap_cluster.cli.tables import Row, format_table

if TYPE_CHECKING:
    from wgmap_cluster.admin.api.instances import InstanceView

COLUMNS = {
    "instance": "instance",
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
        help="Maximum number of peers. 0 means 1,000, or no limit in instance 0.",
    ),
    click.option(
        "--max-bytes",
        type=int,
        metavar="N",
        help="Memory of rows on each server. 0 means 100 KB times --max-peers but at least 100 MB,"
        " or no limit in instance 0.",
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
)
instance_argument = click.argument("instance", help="Name or number of the instance.")


@click.group("instance")
def instances() -> None:
    """Add, list, change, suspend and delete tenants.

    Each instance has its own addresses, names of peers and invitations.
    """


@instances.command("add")
@click.argument("name", help="Name of the instance.")
@settings
@with_client
def add_instance(client: Client, **options: Any) -> Report:
    """Add an instance."""
    return _report(client.change("POST", "/v1/instances", _request_body(options)))


@instances.command("list")
@with_client
def list_instances(client: Client) -> Report:
    """List the instances."""
    views: list[InstanceView] = client.get("/v1/instances")
    return Report(views, format_table(map(_row, views), COLUMNS))


@instances.command("set")
@instance_argument
@click.option("--name", metavar="NEW", help="Rename the instance.")
@settings
@click.option("--no-overlay", is_flag=True, help="Use the cluster's overlay again.")
@click.option("--no-pool", is_flag=True, help="Take addresses from the overlay again.")
@click.option(
    "--if-match",
    "etag",
    metavar="TAG",
    help="Fail unless the instance still has this etag, as shown by `wgmap instance list --json`.",
)
@with_client
def set_instance(
    client: Client, instance: str, no_overlay: bool, no_pool: bool, etag: str | None, **options: Any
) -> Report:
    """Change the settings of an instance.

    A repeatable option replaces the whole list. An instance that is given by its number is made if
    it is missing.
    """
    changes = _request_body(options)
    if no_overlay:
        clear_list(changes, "overlay", "--no-overlay")
    if no_pool:
        clear_list(changes, "pool", "--no-pool")
    require_change(changes)
    return _report(client.change("PATCH", _path(instance), changes, etag))


@instances.command("suspend")
@instance_argument
@with_client
def suspend_instance(client: Client, instance: str) -> Report:
    """Cut all peers of an instance off until it is resumed.

    No host can join meanwhile, and the instance's tokens can only read.
    """
    return confirmed_report(client.change("POST", f"{_path(instance)}/suspend", {}), "suspended")


@instances.command("resume")
@instance_argument
@with_client
def resume_instance(client: Client, instance: str) -> Report:
    """Let a suspended instance work again."""
    return confirmed_report(client.change("POST", f"{_path(instance)}/resume", {}), "resumed")


@instances.command("delete")
@instance_argument
@click.option("--with-peers", is_flag=True, help="Suspend it, and delete all its peers too.")
@yes_option
@with_client
def delete_instance(client: Client, instance: str, with_peers: bool, yes: bool) -> Report:
    """Delete an instance, with its invitations and tokens.

    Without --with-peers it must have no peers. If the command is interrupted, run it again.
    """
    parts = "peers, invitations and tokens" if with_peers else "invitations and tokens"
    confirm(client, f"Delete the instance {instance}, with its {parts}?", yes=yes)
    query = "?with_peers=true" if with_peers else ""
    view = client.change("DELETE", _path(instance) + query, {})
    text = f"instance {instance} is deleted"
    if count := view["unconfirmed_hosts"]:
        notice = f"{count} of its hosts did not answer; any that run may keep tunnels to each other"
        return Report(view, text, notice=notice)
    return Report(view, text)


def _path(instance: str) -> str:
    return f"/v1/instances/{path_segment(instance)}"


def _request_body(options: dict[str, Any]) -> dict[str, Any]:
    fields = given(options)
    if "early_packets" in fields:
        fields["early_packets"] = fields["early_packets"] == "on"
    return fields


def _report(view: "InstanceView") -> Report:
    return Report(view, format_table([_row(view)], COLUMNS))


def _row(view: "InstanceView") -> Row:
    overlay = " ".join(view["overlay"])
    sizes = (size for size in (view["bytes"], view["max_bytes"]) if size is not None)
    return {
        **view,
        "memory": "/".join(f"{size / 1e6:.0f}" for size in sizes) + " MB",
        "peers": f"{view['peers']}/{view['max_peers']}" if view["max_peers"] else view["peers"],
        "early_packets": "on" if view["early_packets"] else "off",
        "overlay": overlay if view["own_overlay"] else f"{overlay} (the cluster's)",
        "pool": " ".join(view["pool"]) or "the overlay",
    }

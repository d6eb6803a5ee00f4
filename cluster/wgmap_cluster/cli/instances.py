"""``wgmap instance``: list and configure virtual networks."""

from typing import TYPE_CHECKING, Any

import click

from wgmap_cluster.cli.client import Client
from wgmap_cluster.cli.command import Report, clear_list, given, require_change, with_client
from wgmap_cluster.cli.tables import Row, format_table

if TYPE_CHECKING:
    from wgmap_cluster.admin.api.instances import InstanceView

COLUMNS = {
    "instance": "instance",
    "peers": "peers",
    "mappings": "mappings",
    "max mappings": "max_mappings",
    "early packets": "early_packets",
    "overlay": "overlay",
    "pool": "pool",
}


@click.group()
def instance() -> None:
    """List and configure virtual networks.

    Each instance has its own address space.
    """


@instance.command("list")
@with_client
def list_instances(client: Client) -> Report:
    """List the instances."""
    views: list[InstanceView] = client.get("/v1/instances")
    return Report(views, format_table(map(_row, views), COLUMNS))


@instance.command("set")
@click.argument("number", type=int, metavar="N", help="Number of the instance.")
@click.option(
    "--overlay",
    multiple=True,
    metavar="PREFIX",
    help="Prefix that agents route into tunnels. Repeatable.",
)
@click.option("--no-overlay", is_flag=True, help="Use the cluster's overlay again.")
@click.option(
    "--max-mappings", type=int, metavar="N", help="Maximum number of mappings. 0 means the default."
)
@click.option(
    "--pool",
    multiple=True,
    metavar="PREFIX",
    help="Prefix from which joining hosts get their addresses. Repeatable.",
)
@click.option("--no-pool", is_flag=True, help="Use the whole overlay as the pool.")
@click.option(
    "--early-packets",
    type=click.Choice(["on", "off"]),
    help="Whether agents send the first packets, encrypted, before the tunnel is up.",
)
@click.option(
    "--if-match",
    "etag",
    metavar="TAG",
    help="Fail unless the instance still has this etag, as shown by `wgmap instance list --json`.",
)
@with_client
def set_instance(
    client: Client, number: int, no_overlay: bool, no_pool: bool, etag: str | None, **options: Any
) -> Report:
    """Change the settings of an instance.

    A repeatable option replaces the whole list.
    """
    changes = given(options)
    if no_overlay:
        clear_list(changes, "overlay", "--no-overlay")
    if no_pool:
        clear_list(changes, "pool", "--no-pool")
    if "early_packets" in changes:
        changes["early_packets"] = changes["early_packets"] == "on"
    require_change(changes)
    view: InstanceView = client.change("PATCH", f"/v1/instances/{number}", changes, etag)
    return Report(view, format_table([_row(view)], COLUMNS))


def _row(view: "InstanceView") -> Row:
    overlay = " ".join(view["overlay"])
    return {
        **view,
        "early_packets": "on" if view["early_packets"] else "off",
        "overlay": overlay if view["own_overlay"] else f"{overlay} (the cluster's)",
        "pool": " ".join(view["pool"]) or "the overlay",
    }

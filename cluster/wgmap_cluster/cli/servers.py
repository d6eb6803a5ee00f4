"""``wgmap server``: list, add and remove the servers of the cluster, and transfer leadership."""

from pathlib import Path
from typing import TYPE_CHECKING

import click

from wgmap.errors import WgmapError
from wgmap_cluster.cli.client import Client, path_segment
from wgmap_cluster.cli.command import Report, given, with_client
from wgmap_cluster.cli.tables import format_table

if TYPE_CHECKING:
    from wgmap_cluster.admin.api.servers import ServerSetView

PROGRESS_TIMEOUT_S = 1.0  # for each request about a new server's progress
COLUMNS = {
    "server": "name",
    "leads": "leader",
    "votes": "member",
    "connected": "connected",
    "endpoint": "endpoint",
    "mesh": "mesh_address",
    "control": "control_address",
}

name_argument = click.argument("name", help="Name of the server.")


@click.group()
def server() -> None:
    """List, add and remove servers, and transfer leadership."""


@server.command("list")
@with_client
def list_servers(client: Client) -> Report:
    """List the servers."""
    return _report(client.get("/v1/servers"))


@server.command("add")
@name_argument
@click.option("--mesh-key", required=True, metavar="KEY", help="Public key of its mesh interface.")
@click.option(
    "--control-key", required=True, metavar="KEY", help="Public key of its control interface."
)
@click.option(
    "--endpoint",
    required=True,
    metavar="ADDRESS[:PORT]",
    help="Its underlay address, and the port of its control interface.",
)
@click.option(
    "--other-endpoint",
    "other_endpoints",
    multiple=True,
    metavar="ADDRESS[:PORT]",
    help="A further address at which hosts reach it, usually its IPv6 address. May be repeated.",
)
@click.option("--mesh-address", required=True, metavar="ADDRESS", help="Its address in the mesh.")
@click.option(
    "--control-address",
    required=True,
    metavar="ADDRESS",
    help="Its address in the control tunnels.",
)
@with_client
def add_server(client: Client, name: str, **options: str | tuple[str, ...]) -> Report:
    """Add a running, empty server to the cluster."""
    client.progress.watch(lambda: describe_joining(client.path, name))
    return _report(client.change("POST", "/v1/servers", {"name": name, **options}))


@server.command("remove")
@name_argument
@with_client
def remove_server(client: Client, name: str) -> Report:
    """Remove a server from the cluster.

    Run this command on one of the remaining servers.
    """
    client.progress.say(f"waiting until {name} does not vote any more")
    return _report(client.change("DELETE", f"/v1/servers/{path_segment(name)}", {}))


@server.command("transfer-leader")
@click.argument("name", required=False, help="The new leader. Default: any up-to-date server.")
@with_client
def transfer_leader(client: Client, name: str | None) -> Report:
    """Transfer leadership to another server."""
    client.progress.say(f"waiting for {name or 'another server'} to lead")
    view = client.change("POST", "/v1/leader", given({"target": name}))
    return Report(view, f"{view['leader']} leads")


def describe_joining(socket: Path, name: str) -> str:
    """Return the progress line for a server that is being added.

    This runs in the progress thread, while the request that adds the server is still open.
    """
    try:
        view: ServerSetView = Client(socket).get("/v1/servers", timeout_s=PROGRESS_TIMEOUT_S)
    except WgmapError:
        return f"waiting for {name}"
    new_server = next((row for row in view["servers"] if row["name"] == name), None)
    if new_server is None or not new_server["connected"]:
        return f"waiting for {name}: no connection with it yet"
    if not new_server["member"]:
        return f"waiting for {name}: it is catching up"
    return f"{name} votes"


def _report(view: "ServerSetView") -> Report:
    return Report(view, format_table(view["servers"], COLUMNS))

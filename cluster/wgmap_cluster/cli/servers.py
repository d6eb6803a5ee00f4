"""``wgmap server``: list, invite and remove the servers of the cluster, and transfer leadership."""

from typing import TYPE_CHECKING

import click

from wgmap.cli.api_client import Client, path_segment
from wgmap_cluster.cli.command import Report, given, with_client
from wgmap_cluster.cli.invitations import valid_option
from wgmap_cluster.cli.tables import format_duration, format_table

if TYPE_CHECKING:
    from wgmap_cluster.admin.api.invitations import InvitedView
    from wgmap_cluster.admin.api.servers import ServerSetView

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
    """List, invite and remove servers, or move the leadership."""


@server.command("list")
@with_client
def list_servers(client: Client) -> Report:
    """List the servers."""
    return _report(client.get("/v1/servers"))


@server.command("invite")
@name_argument
@click.option("--replace", is_flag=True, help="First remove the lost server of this name.")
@valid_option
@with_client
def invite_server(client: Client, name: str, replace: bool, valid_s: int) -> Report:
    """Print an invitation with which a machine becomes a server.

    Only the invitation is printed on standard output, so it can be piped into `wgmap-server join`.
    Whoever has it gets all of the cluster's data and rights.
    """
    body = {"name": name, "replace": replace, "valid_s": valid_s}
    created: InvitedView = client.change("POST", "/v1/server-invitations", body)
    terms = f"server {name}, within {format_duration(created['valid_s'])}"
    notice = f"invitation {created['id']}: {terms}; on its machine: sudo wgmap-server join"
    return Report(created, created["invitation"], notice=notice)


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


def _report(view: "ServerSetView") -> Report:
    return Report(view, format_table(view["servers"], COLUMNS))

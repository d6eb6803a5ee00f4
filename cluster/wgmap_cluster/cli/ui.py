"""``wgmap ui``: serves the web UI to a browser on this host, through ``ui_proxy``."""

import click

from wgmap.cli.api_client import Client
from wgmap_cluster.cli.command import with_client


@click.command()
@click.option("--port", default=0, metavar="N", help="Local TCP port. Default: any free port.")
@click.option("--read-only", is_flag=True, help="Give the browser the role read, not operate.")
@click.option("--admin", is_flag=True, help="Give it the role admin, to make tenants and tokens.")
@with_client
def ui(client: Client, port: int, read_only: bool, admin: bool) -> None:
    """Serve the web UI to a browser on this host."""
    from wgmap_cluster.cli import ui_proxy  # noqa: PLC0415  # slow to import
    from wgmap_cluster.state.rows import Role  # noqa: PLC0415  # likewise

    if read_only and admin:
        raise click.UsageError("give either --read-only or --admin")
    role = Role.ADMIN if admin else Role.OPERATE
    socket = client.socket_path()
    client.get("/v1/status")  # Report an unreachable server here, rather than in the browser.
    client.progress.stop()
    ui_proxy.serve(socket, Role.READ if read_only else role, port)

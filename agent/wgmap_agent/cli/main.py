"""Entry point of ``wgmap-agent``, with all its commands.

The daemon's modules take long to import, so each command imports only the modules that it needs.
"""

import json
from collections.abc import Callable, Sequence
from pathlib import Path

import click
from click.core import ParameterSource

from wgmap.cli import checks
from wgmap.cli.output import echo
from wgmap.cli.program import (
    JSON_OPTION,
    PATH,
    finalize,
    global_option,
    global_value,
    print_result,
    run,
    wants_json,
)
from wgmap.cli.progress import Progress
from wgmap.errors import ExitCode
from wgmap_agent import paths
from wgmap_agent.cli import formatting
from wgmap_agent.host import control_client
from wgmap_agent.host.control_client import Json

SOCKET_OPTION = global_option(
    "--socket", type=PATH, help=f"Control socket of the agent. Default: {paths.SOCKET}."
)
config_option = click.option(
    "--config",
    type=PATH,
    default=paths.CONFIG,
    show_default=True,
    metavar="FILE",
    help="Configuration file (TOML).",
)
address_argument = click.argument("address", help="An overlay address, or the name of a peer.")


@click.group("wgmap-agent")
def program() -> None:
    """Run and query the wgmap agent, which sets up this host's tunnels on demand."""


@program.command("run")
@config_option
@click.option("--verbose", is_flag=True, help="Log debug messages.")
@click.option(
    "--max-log-bytes",
    default=0,
    metavar="N",
    help="If standard error is a file, truncate it when it reaches this size.",
)
def run_agent(config: Path, verbose: bool, max_log_bytes: int) -> None:
    """Run the agent in the foreground."""
    import asyncio  # noqa: PLC0415

    from wgmap.daemon import log  # noqa: PLC0415
    from wgmap_agent.host import daemon  # noqa: PLC0415

    log.setup("wgmap-agent", verbose=verbose, max_bytes=max_log_bytes)
    asyncio.run(daemon.run(config))


@program.command("join")
@click.option(
    "--new", is_flag=True, help="Discard this host's identity and keys, as a cloned machine must."
)
@click.option(
    "--control-port",
    type=int,
    metavar="PORT",
    help="Reach the servers on this UDP port, if the network blocks the usual port. It is saved as"
    " agent.control_port.",
)
@click.option(
    "--route",
    "routes",
    multiple=True,
    metavar="PREFIX",
    help="Offer a network behind this host, for an operator to approve. Repeatable. It is saved as"
    " agent.routes.",
)
@click.option(
    "--managed-routes",
    is_flag=True,
    help="Forward to any network that the servers give this host. It is saved as"
    " agent.managed_routes.",
)
@config_option
@click.option(
    "--state-dir",
    type=PATH,
    metavar="DIR",
    help="Keep the state, agent.toml and the socket in this directory. Excludes --config.",
)
def join_cluster(
    new: bool,
    control_port: int | None,
    routes: tuple[str, ...],
    managed_routes: bool,
    config: Path,
    state_dir: Path | None,
) -> None:
    """Join a cluster with an invitation from standard input."""
    from wgmap.cli import join_client  # noqa: PLC0415  # slow to import
    from wgmap_agent.cli import join  # noqa: PLC0415

    if state_dir is not None:
        if click.get_current_context().get_parameter_source("config") != ParameterSource.DEFAULT:
            raise click.UsageError("Give either --config or --state-dir, not both.")
        config = join.make_config(state_dir)
    invitation = join_client.read_invitation("wgmap invite")
    if control_port is not None:
        join.set_control_port(config, control_port)
    join.offer_routes(config, routes, is_managed=managed_routes)
    restart = bool(routes) or managed_routes
    with Progress("wgmap-agent") as progress:
        for message in join.join(invitation, config, new=new, progress=progress, restart=restart):
            if not wants_json():
                progress.stop()  # The message needs the line for itself.
                echo(message)
                progress.start()
    if wants_json():
        echo(json.dumps(join.read_identity(config)))


@program.command("keygen")
@click.option(
    "--dir", "state_dir", type=PATH, required=True, metavar="DIR", help="The state directory."
)
def generate_keys(state_dir: Path) -> None:
    """Create missing keys and print the public keys."""
    from wgmap_agent.host import store  # noqa: PLC0415

    public_keys = store.make_keys(state_dir)
    print_result(public_keys, formatting.format_keys(public_keys))


@program.command("status")
@click.option(
    "--all", "show_all", is_flag=True, help="List all problems, servers and peers in detail."
)
def show_status(show_all: bool) -> ExitCode:
    """Show this host's name, addresses, state, problems, servers and peers."""
    format_response = formatting.format_full_status if show_all else formatting.format_status
    return _query_agent({"op": "status"}, format_response)


@program.command("resolve")
@address_argument
def resolve_address(address: str) -> ExitCode:
    """Show the mapping of an address."""
    return _query_agent({"op": "resolve", "eid": address}, formatting.format_mapping)


@program.command("trace")
@address_argument
def trace_address(address: str) -> ExitCode:
    """Show why traffic to an address does or does not flow."""
    return _query_agent({"op": "trace", "eid": address}, formatting.format_trace)


@program.command("forget")
@address_argument
def forget_address(address: str) -> ExitCode:
    """Remove the tunnel to an address.

    The next packet sets it up again.
    """
    return _query_agent({"op": "forget", "eid": address}, formatting.format_forget)


@program.command("rotate-key")
def rotate_key() -> ExitCode:
    """Replace the data key without losing packets."""
    return _query_agent({"op": "rotate"}, formatting.format_rotation)


@program.command("doctor")
@config_option
def run_doctor(config: Path) -> ExitCode:
    """Check this host and suggest fixes."""
    from wgmap_agent.cli import doctor  # noqa: PLC0415

    with Progress("wgmap-agent") as progress:
        progress.say("asking the agent and the map servers")
        findings = doctor.check(config)
    print_result([finding._asdict() for finding in findings], checks.format_findings(findings))
    return checks.exit_code(findings)


@program.command("down")
@config_option
def take_down(config: Path) -> None:
    """Stop the agent and remove its interfaces, routes and rules."""
    import asyncio  # noqa: PLC0415

    from wgmap_agent.host import daemon  # noqa: PLC0415

    with Progress("wgmap-agent") as progress:
        progress.say("stopping the agent and removing its interfaces")
        asyncio.run(daemon.down(config))


def _query_agent(request: Json, format_response: Callable[[Json], str]) -> ExitCode:
    """Send a request to the running agent and print the response. "Not found" is a failure."""
    socket = global_value("--socket") or paths.SOCKET
    with Progress("wgmap-agent") as progress:
        progress.say(f"waiting for the agent at {socket}")
        response = control_client.request(socket, request)
    echo(json.dumps(response) if wants_json() else format_response(response))
    return ExitCode.OK if response.get("found", True) else ExitCode.FAILED


finalize(program, SOCKET_OPTION, JSON_OPTION)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code."""
    return run(program, arguments)

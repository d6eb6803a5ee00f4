"""Entry point of ``wgmap-agent``, with all its commands.

The daemon's modules take long to import, so each command imports only the modules that it needs.
"""

import json
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import click
from click.core import ParameterSource

from wgmap.addresses import IPAddress, parse_address
from wgmap.cli import checks
from wgmap.cli.output import echo
from wgmap.cli.program import (
    JSON_OPTION,
    PATH,
    Program,
    finalize,
    global_option,
    global_value,
    print_result,
    run,
    wants_json,
    wants_page,
)
from wgmap.cli.progress import Progress
from wgmap.errors import ExitCode
from wgmap.inputs import STANDARD_INPUT, read_first_line
from wgmap_agent import paths
from wgmap_agent.cli import formatting
from wgmap_agent.cli.help import EXAMPLES, SECTIONS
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
supervisor_config_option = click.option(
    "--config",
    type=PATH,
    default=paths.TENANTS_CONFIG,
    show_default=True,
    metavar="FILE",
    help="The supervisor's configuration file (TOML).",
)
supervisor_dir_option = click.option(
    "--dir",
    "directory",
    type=PATH,
    default=paths.TENANTS,
    show_default=True,
    metavar="DIR",
    help="The supervisor's directory.",
)
address_argument = click.argument("address", help="An overlay address, or the name of a peer.")
MAX_SECRET_BYTES = 1024


@click.group("wgmap-agent", cls=Program, sections=SECTIONS, examples=EXAMPLES)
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
@click.option(
    "--invitation",
    type=PATH,
    metavar="FILE",
    help="If this host has not joined, join first with the invitation in this file. If the file is"
    " missing, the variable WGMAP_INVITATION has the invitation.",
)
def run_agent(config: Path, verbose: bool, max_log_bytes: int, invitation: Path | None) -> None:
    """Run the agent in the foreground."""
    import asyncio  # noqa: PLC0415

    from wgmap.daemon import collector, log  # noqa: PLC0415

    with collector.importing():
        from wgmap_agent.daemon import process  # noqa: PLC0415

    log.setup("wgmap-agent", verbose=verbose, max_bytes=max_log_bytes)
    if invitation is not None:
        from wgmap_agent.cli import join  # noqa: PLC0415

        join.join_once(config, invitation)
    asyncio.run(process.run(config))


@program.command("check-config")
@click.argument("file", type=PATH, help="The file to check.")
@click.option("--tenants", is_flag=True, help="The file is a shared gateway's tenants.toml.")
def check_config(file: Path, tenants: bool) -> None:
    """Check a configuration file, and change nothing. The exit code is 2 if it is invalid.

    The host need not have joined, and the files that it names need not exist.
    """
    from wgmap.config import load  # noqa: PLC0415  # slow to import
    from wgmap_agent.config import validate  # noqa: PLC0415
    from wgmap_agent.shared_gateway.supervisor.config import SharedGatewayConfig  # noqa: PLC0415
    from wgmap_agent.shared_gateway.supervisor.handoff import Handoffs  # noqa: PLC0415

    if tenants:
        Handoffs(load(file, SharedGatewayConfig).handoff).check(str(file))
    else:
        validate(file)
    print_result({"valid": True}, f"{file} is valid")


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
    help="Offer a LAN (site-to-site), for an operator to approve. Repeatable. It is saved as"
    " agent.routes.",
)
@click.option(
    "--managed-routes",
    is_flag=True,
    help="Forward to any network that the servers give this host. It is saved as"
    " agent.managed_routes.",
)
@click.option(
    "--masquerade",
    is_flag=True,
    help="Use source NAT, for networks without a return route. It is saved as agent.masquerade.",
)
@click.option(
    "--exit",
    "offer_exit",
    is_flag=True,
    help="Offer to be an exit node, for an operator to approve. It is saved as agent.offer_exit.",
)
@click.option(
    "--local-network",
    "local_networks",
    multiple=True,
    metavar="PREFIX",
    help="Keep reaching this network without a tunnel, although it lies in the overlay. Repeatable."
    " It is saved as underlay.local_networks.",
)
@click.option(
    "--no-local-networks",
    is_flag=True,
    help="Let the overlay hide this host's networks that lie in it. It is saved as an empty"
    " underlay.local_networks.",
)
@click.option(
    "--force", is_flag=True, help="With --new, let a signed host take an unsigned invitation."
)
@config_option
@click.option(
    "--state-dir",
    type=PATH,
    metavar="DIR",
    help="Keep the state, agent.toml and the socket in this directory. Excludes --config.",
)
def join_cluster(  # noqa: PLR0913  # one argument for each option
    *,
    new: bool,
    control_port: int | None,
    routes: tuple[str, ...],
    managed_routes: bool,
    masquerade: bool,
    offer_exit: bool,
    local_networks: tuple[str, ...],
    no_local_networks: bool,
    force: bool,
    config: Path,
    state_dir: Path | None,
) -> None:
    """Join a cluster with an invitation from standard input."""
    from wgmap.cli import join_client  # noqa: PLC0415  # slow to import
    from wgmap_agent.cli import config_file, join  # noqa: PLC0415

    if state_dir is not None:
        if click.get_current_context().get_parameter_source("config") != ParameterSource.DEFAULT:
            raise click.UsageError("Give either --config or --state-dir, not both.")
        config = config_file.make_config(state_dir)
    invitation = join_client.read_invitation("wgmap invite")
    if control_port is not None:
        config_file.set_control_port(config, control_port)
    config_file.offer_routes(config, routes, is_managed=managed_routes)
    config_file.keep_local(config, local_networks, keeps_none=no_local_networks)
    config_file.set_flags(config, masquerade=masquerade, offer_exit=offer_exit)
    is_router = bool(routes) or managed_routes or offer_exit
    restart = is_router or masquerade or bool(local_networks) or no_local_networks
    with Progress("wgmap-agent") as progress:
        steps = join.join(
            invitation, config, new=new, progress=progress, restart=restart, force=force
        )
        for message in steps:
            if not wants_json():
                progress.stop()  # The message needs the line for itself.
                echo(message)
                progress.start()
    if is_router:  # A host whose invitation is refused stays as it was.
        message = join.enable_forwarding(config, routes, is_for_all=managed_routes or offer_exit)
        if not wants_json():
            echo(message)
    if wants_json():
        echo(json.dumps(join.read_identity(config)))


@program.command("enable-forwarding")
@click.option(
    "--ip-version",
    "versions",
    type=click.Choice(("4", "6")),
    multiple=True,
    help="Switch on only this version. Default: both.",
)
@click.option(
    "--dir",
    "directory",
    type=PATH,
    default=paths.SYSCTL,
    show_default=True,
    metavar="DIR",
    help="Save the settings in this directory.",
)
@config_option
def enable_forwarding(versions: tuple[str, ...], directory: Path, config: Path) -> None:
    """Enable IP forwarding, also after a reboot.

    If it was off, the host forwards only wgmap's packets, and none between its other networks.
    An uplink that accepts IPv6 router advertisements continues to accept them.
    """
    from wgmap_agent.cli import forwarding  # noqa: PLC0415

    is_changed = forwarding.enable(config, set(map(int, versions)) or {4, 6}, directory)
    print_result({"changed": is_changed}, f"forwarding is on, and saved in {directory}")


@program.command("enable-gateway")
@click.option(
    "--resolver",
    "resolvers",
    type=parse_address,
    multiple=True,
    metavar="ADDRESS",
    help="A DNS server for the Internet's names. Repeatable. It is saved as gateway.resolvers."
    " Default: those of this host.",
)
@click.option(
    "--preshared-keys",
    type=Path,
    metavar="FILE",
    help="The preshared keys of devices, as `wg show INTERFACE preshared-keys` prints them. A copy"
    " becomes gateway.preshared_keys_file. Default: that setting stays as it is.",
)
@config_option
def enable_gateway(
    resolvers: tuple[IPAddress, ...], preshared_keys: Path | None, config: Path
) -> None:
    """Serve the devices of this host's group, with the group's private key from standard input.

    This saves the key, switches IP forwarding on, restarts the agent, and starts a resolver. A
    repetition restarts nothing unless something differs.
    """
    from wgmap_agent.cli import gateway  # noqa: PLC0415  # slow to import

    key = _read_secret("The private key of the group")
    with Progress("wgmap-agent") as progress:
        progress.say("waiting until the gateway runs")
        status = gateway.enable(config, key, resolvers, preshared_keys)
    description = formatting.describe_gateway(status)
    print_result(status, f"The gateway runs, also after a reboot: {description}.")


@program.command("enable-shared-gateway")
@click.option("--gateway", metavar="NAME", help="The name of the shared gateway.")
@click.option("--seat", type=int, metavar="N", help="1 or 2, as in the machine's token.")
@click.option(
    "--server",
    "servers",
    multiple=True,
    metavar="URL",
    help="The admin API of a map server. Repeatable.",
)
@click.option("--ca", "ca_file", type=PATH, metavar="FILE", help="The API's certificates.")
@click.option("--token-file", type=PATH, metavar="FILE", help="The token of this seat.")
@click.option(
    "--resolver",
    "resolvers",
    multiple=True,
    metavar="ADDRESS",
    help="A DNS server for the Internet's names. Repeatable. Default: those of this machine.",
)
@click.option(
    "--client-network",
    "client_networks",
    multiple=True,
    metavar="PREFIX",
    help="A private or directly connected network with customers' hosts or devices. Repeatable.",
)
@click.option(
    "--tenants-per-worker",
    type=int,
    metavar="N",
    help="Tenants whose agents share one process, from 1 to 100. Default: 25.",
)
@supervisor_config_option
def enable_shared_gateway(config: Path, **options: object) -> None:
    """Serve all tenants of a shared gateway, with its private key from standard input.

    This checks the key and the token, saves the settings, and starts the supervisor. The first
    run needs --gateway, --seat, --server and --token-file. A later one changes only the settings
    that it is given.
    """
    from wgmap_agent.cli import shared_gateway, shared_gateway_doctor  # noqa: PLC0415

    key = _read_secret("The private key of the gateway")
    given = {name: value for name, value in options.items() if value not in (None, ())}
    with Progress("wgmap-agent") as progress:
        progress.say("asking the map servers, and waiting until the supervisor runs")
        settings = shared_gateway.enable(config.absolute(), given, key)
    click.echo(checks.format_findings(shared_gateway_doctor.check_reachability(settings)), err=True)
    is_running = settings.launcher == "systemd"
    if is_running:
        text = "This machine serves the gateway's tenants, also after a reboot."
    else:
        text = f"Saved. Now run: wgmap-agent supervise --config {config}"
    print_result({"running": is_running}, text)


@program.command("disable-shared-gateway")
@supervisor_config_option
def disable_shared_gateway(config: Path) -> None:
    """Stop serving a shared gateway's tenants, and remove their namespaces from this machine.

    This ends their sessions here, so move the floating address first. The settings and keys stay.
    """
    from wgmap_agent.cli import shared_gateway  # noqa: PLC0415  # slow to import

    with Progress("wgmap-agent") as progress:
        progress.say("removing the tenants")
        shared_gateway.disable(config)
    print_result({"running": False}, "This machine serves no tenants, also after a reboot.")


@program.command("supervise", hidden=True)
@supervisor_config_option
def supervise_tenants(config: Path) -> None:
    """Run the supervisor of a shared gateway's tenants in the foreground."""
    import asyncio  # noqa: PLC0415

    from wgmap.config import load  # noqa: PLC0415
    from wgmap.daemon import log  # noqa: PLC0415
    from wgmap_agent.shared_gateway.supervisor import supervisor  # noqa: PLC0415
    from wgmap_agent.shared_gateway.supervisor.config import SharedGatewayConfig  # noqa: PLC0415

    log.setup("wgmap-agent", verbose=False)
    asyncio.run(supervisor.run(load(config, SharedGatewayConfig)))


@program.command("tenants")
@click.option("--check", is_flag=True, help="Exit with 1 if the machine or a tenant has a problem.")
@supervisor_dir_option
def show_tenants(check: bool, directory: Path) -> ExitCode:
    """Show the tenants of this shared gateway's machine, why any is not served, and their notes."""
    return _show_tenants(directory, check=check)


def _show_tenants(directory: Path, *, check: bool) -> ExitCode:
    import msgspec  # noqa: PLC0415

    from wgmap_agent.shared_gateway.supervisor import status  # noqa: PLC0415

    machine = status.read(directory)
    result = msgspec.to_builtins(machine)
    print_result(result, formatting.format_tenants(result))
    return ExitCode.FAILED if check and not machine.is_healthy else ExitCode.OK


@program.command("run-worker", hidden=True)
@click.argument("name", help="The worker's first and last slot, such as 0-24, or its only one.")
@supervisor_dir_option
def run_worker(name: str, directory: Path) -> None:
    """Run the agents of some tenants of a shared gateway, in their worker's sandbox.

    The supervisor, `wgmap-agent supervise`, starts this command for each worker.
    """
    from wgmap_agent.shared_gateway.worker import worker  # noqa: PLC0415

    worker.main(directory, name)


@program.group("exit-node")
def exit_node() -> None:
    """Reach the Internet through a peer (full tunnel)."""


@exit_node.command("use")
@click.argument("name", help="The name of a peer or a group.")
def use_exit_node(name: str) -> ExitCode:
    """Route all Internet traffic through an exit node, also after a reboot.

    While the exit node does not work, this host has no Internet access. The exit code is 1 if it
    does not work now.
    """
    return _query_exit_node({"op": "exit-node use", "name": name})


@exit_node.command("off")
def leave_exit_node() -> ExitCode:
    """Stop using the exit node, and reach the Internet directly."""
    return _query_exit_node({"op": "exit-node off"})


@exit_node.command("show")
def show_exit_node() -> ExitCode:
    """Show the exit node that this host uses. The exit code is 1 if it does not work."""
    return _query_exit_node({"op": "exit-node"})


@exit_node.command("guard", hidden=True)
@config_option
def guard_exit_node(config: Path) -> None:
    """Block traffic that would bypass the exit node (kill switch), before the agent runs.

    The unit wgmap-agent-guard.service runs this during a boot. It also confines the forwarding
    that wgmap has switched on.
    """
    import asyncio  # noqa: PLC0415

    from wgmap_agent.cli import forwarding  # noqa: PLC0415
    from wgmap_agent.config import load  # noqa: PLC0415
    from wgmap_agent.host import exit_choice  # noqa: PLC0415

    settings = load(config)
    is_blocked = asyncio.run(exit_choice.guard(settings))
    forwarding.install_guard(settings)
    text = "only the exit leads to the Internet" if is_blocked else "this host uses no exit"
    print_result({"blocked": is_blocked}, text)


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
@click.option(
    "--check",
    is_flag=True,
    help="Exit with 1 unless this host is registered and has no problem of its own. Peers that"
    " cannot be reached do not count.",
)
def show_status(show_all: bool, check: bool) -> ExitCode:
    """Show this host's addresses, health and tunnels.

    On a shared gateway's machine without an agent of its own, this is `wgmap-agent tenants`.
    """
    if not global_value("--socket") and _serves_only_tenants():
        return _show_tenants(paths.TENANTS, check=check)
    status = _ask_agent({"op": "status"})
    if wants_json():
        echo(json.dumps(status))
    elif show_all:
        echo(formatting.format_full_status(status))
    else:
        echo(formatting.format_status(status, is_page=wants_page()))
    has_own_problem = any(problem["peer"] is None for problem in status["problems"])
    is_working = status["registered"] and not has_own_problem
    return ExitCode.FAILED if check and not is_working else ExitCode.OK


@program.command("ready")
def show_readiness() -> ExitCode:
    """Check that this host can serve its networks and its group, for keepalived.

    The exit code is 0 if the agent runs, IP forwarding is on, and every network that the host
    offers is routed over a link with a carrier. A member of a group also needs such a link to the
    map servers.
    """
    response = _ask_agent({"op": "ready"})
    print_result(response, "\n".join(response["obstacles"]) or "ready")
    return ExitCode.OK if response["ready"] else ExitCode.FAILED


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

    from wgmap_agent.daemon import process  # noqa: PLC0415

    with Progress("wgmap-agent") as progress:
        progress.say("stopping the agent and removing its interfaces")
        asyncio.run(process.down(config))


def _serves_only_tenants() -> bool:
    try:
        has_agent = paths.CONFIG.exists() or paths.SOCKET.exists()
        return paths.TENANTS_CONFIG.exists() and not has_agent
    except PermissionError:
        return False


def _read_secret(prompt: str) -> str:
    if sys.stdin.isatty():
        return str(click.prompt(prompt, hide_input=True, err=True))
    return read_first_line(STANDARD_INPUT, MAX_SECRET_BYTES)


def _query_agent(request: Json, format_response: Callable[[Json], str]) -> ExitCode:
    """Send a request to the running agent and print the response. "Not found" is a failure."""
    response = _ask_agent(request)
    echo(json.dumps(response) if wants_json() else format_response(response))
    return ExitCode.OK if response.get("found", True) else ExitCode.FAILED


def _query_exit_node(request: Json) -> ExitCode:
    response = _ask_agent(request)
    chosen = response["exit_node"]
    print_result(response, formatting.format_exit_node(chosen))
    return ExitCode.OK if chosen is None or chosen["state"] == "up" else ExitCode.FAILED


def _ask_agent(request: Json) -> Json:
    socket = global_value("--socket") or paths.SOCKET
    with Progress("wgmap-agent") as progress:
        progress.say(f"waiting for the agent at {socket}")
        return control_client.request(socket, request)


finalize(program, SOCKET_OPTION, JSON_OPTION)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code."""
    return run(program, arguments)

"""wgmap-agent: the daemon of a peer, and the commands to look at it."""

import argparse
import asyncio
import json
from collections.abc import Callable, Sequence
from pathlib import Path

from wgmap import __version__
from wgmap.cli import checks, completion
from wgmap.cli.exit import EPILOG, finish
from wgmap.cli.progress import Progress
from wgmap.daemon import log
from wgmap.errors import ExitCode
from wgmap_agent import paths
from wgmap_agent.cli import formatting
from wgmap_agent.host import control_client

CONFIG = "configuration file (%(default)s)"
MAX_LOG = "if standard error is a file, empty it at this size"
STATE = "in place of the usual paths: has state, agent.toml and socket"
CONTROL_PORT = "the only UDP port that this network allows; saved as agent.control_port"
# Of a running agent: a request is named as the function that writes its answer.
REQUESTS = (
    ("status", formatting.status, "Show the agent's state, problems, servers and peers."),
    ("resolve ADDRESS", formatting.resolve, "Show the mapping of an address."),
    ("trace ADDRESS", formatting.trace, "Show why traffic to an address does or does not flow."),
    ("forget ADDRESS", formatting.forget, "Remove a tunnel. The next packet sets it up again."),
    ("rotate-key", formatting.rotate, "Replace the data key. No packet is lost."),
)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the program; returns its exit code."""
    options = parser().parse_args(arguments)
    return finish("wgmap-agent", lambda: options.command(options))


def parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    # SUPPRESS: an option given before the subcommand is not reset by the subcommand's default.
    common = argparse.ArgumentParser(add_help=False, argument_default=argparse.SUPPRESS)
    common.add_argument("--socket", type=Path, help=f"the agent's socket ({paths.SOCKET})")
    common.add_argument("--json", action="store_true", help="answer in JSON")
    parser = argparse.ArgumentParser(
        prog="wgmap-agent", description="The agent of wgmap.", epilog=EPILOG, parents=[common]
    )
    parser.add_argument("--version", action="version", version=f"wgmap {__version__}")
    commands = parser.add_subparsers(required=True, metavar="COMMAND")

    def command(
        name: str, function: Callable[[argparse.Namespace], ExitCode], what: str
    ) -> argparse.ArgumentParser:
        one = commands.add_parser(name, parents=[common], help=what, description=what)
        one.set_defaults(command=function)
        return one

    run = command("run", _run, "Run the agent in the foreground.")
    run.add_argument("--verbose", action="store_true", help="log details")
    run.add_argument("--max-log-bytes", type=int, default=0, metavar="N", help=MAX_LOG)
    run.add_argument("--config", type=Path, default=paths.CONFIG, help=CONFIG)
    join = command("join", _join, "Join a cluster by an invitation, read from standard input.")
    join.add_argument("--new", action="store_true", help="forget who this host was, as on a clone")
    join.add_argument("--control-port", type=int, metavar="PORT", help=CONTROL_PORT)
    where = join.add_mutually_exclusive_group()
    where.add_argument("--config", type=Path, default=paths.CONFIG, help=CONFIG)
    where.add_argument("--state-dir", type=Path, metavar="DIR", help=STATE)
    keygen = command("keygen", _keygen, "Create missing keys and print the public keys.")
    keygen.add_argument("--dir", type=Path, required=True, help="the state directory")
    for usage, writer, what in REQUESTS:
        name, _, address = usage.partition(" ")
        asking = command(name, _ask, what)
        asking.set_defaults(writer=writer, op=writer.__name__)
        if address:
            asking.add_argument(
                "eid", metavar=address, help="an overlay address, or the name of a peer"
            )
    everything = "list all problems, servers and peers in detail"
    commands.choices["status"].add_argument(
        "--all", action="store_const", dest="writer", const=formatting.full_status, help=everything
    )
    names = command("use-names", _use_names, "Have systemd-resolved find peers by their names.")
    names.add_argument("--config", type=Path, default=paths.CONFIG, help=CONFIG)
    doctor = command("doctor", _doctor, "Check this host and suggest fixes.")
    doctor.add_argument("--config", type=Path, default=paths.CONFIG, help=CONFIG)
    down = command("down", _down, "Stop the agent and remove its interfaces, routes and rules.")
    down.add_argument("--config", type=Path, default=paths.CONFIG, help=CONFIG)
    completion.add_commands(commands, parser)
    return parser


def _run(options: argparse.Namespace) -> ExitCode:
    from wgmap_agent.host import daemon  # noqa: PLC0415  # slow to import: not for `status`

    log.setup("wgmap-agent", verbose=options.verbose, max_bytes=options.max_log_bytes)
    asyncio.run(daemon.run(options.config))
    return ExitCode.OK


def _join(options: argparse.Namespace) -> ExitCode:
    from wgmap_agent.cli import join  # noqa: PLC0415  # as above

    path = options.config
    if options.state_dir is not None:
        path = join.make_config(options.state_dir)
    invitation = join.read_invitation()
    if options.control_port is not None:
        join.set_control_port(path, options.control_port)
    with Progress("wgmap-agent") as progress:
        for line in join.join(invitation, path, new=options.new, progress=progress):
            if "json" not in options:
                print(line, flush=True)
    if "json" in options:
        print(json.dumps(join.identity(path)))
    return ExitCode.OK


def _down(options: argparse.Namespace) -> ExitCode:
    from wgmap_agent.host import daemon  # noqa: PLC0415  # as above

    with Progress("wgmap-agent") as progress:
        progress.say("stopping the agent and removing its interfaces")
        asyncio.run(daemon.down(options.config))
    return ExitCode.OK


def _use_names(options: argparse.Namespace) -> ExitCode:
    from wgmap_agent.cli import resolved  # noqa: PLC0415  # as above

    print(resolved.use(options.config))
    return ExitCode.OK


def _doctor(options: argparse.Namespace) -> ExitCode:
    from wgmap_agent.cli import doctor  # noqa: PLC0415  # as above

    with Progress("wgmap-agent") as progress:
        progress.say("asking the agent and the map servers")
        found = doctor.check(options.config)
    each = [one._asdict() for one in found]
    print(json.dumps(each) if "json" in options else checks.text(found))
    return checks.exit_code(found)


def _keygen(options: argparse.Namespace) -> ExitCode:
    from wgmap_agent.host import store  # noqa: PLC0415  # as above

    _print(options, store.make_keys(options.dir), formatting.keys)
    return ExitCode.OK


def _ask(options: argparse.Namespace) -> ExitCode:
    path = getattr(options, "socket", paths.SOCKET)
    request = {"op": options.op}
    if "eid" in options:
        request["eid"] = options.eid
    with Progress("wgmap-agent") as progress:
        progress.say(f"waiting for the agent at {path}")
        answer = control_client.request(path, request)
    _print(options, answer, options.writer)
    return ExitCode.OK if answer.get("found", True) else ExitCode.FAILED


def _print(
    options: argparse.Namespace, answer: control_client.Json, writer: formatting.Writer
) -> None:
    print(json.dumps(answer) if "json" in options else writer(answer))

"""wgmap-server: the daemon of a map server, its keys and its state."""

import argparse
import json
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import Any

from wgmap import __version__
from wgmap.cli import completion
from wgmap.cli.exit import EPILOG, finish
from wgmap.cli.progress import Progress
from wgmap.errors import ExitCode, NotFoundError, WgmapError
from wgmap_cluster.state_dir import make_keys

CONFIG = "configuration file (TOML)"


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the program; returns its exit code."""
    options = parser().parse_args(arguments)
    return finish("wgmap-server", lambda: options.command(options))


def parser() -> argparse.ArgumentParser:
    """Return the parser of the command line."""
    # SUPPRESS: an option given before the subcommand is not reset by the subcommand's default.
    common = argparse.ArgumentParser(add_help=False, argument_default=argparse.SUPPRESS)
    common.add_argument("--json", action="store_true", help="answer in JSON")
    parser = argparse.ArgumentParser(
        prog="wgmap-server", description="A map server of wgmap.", epilog=EPILOG, parents=[common]
    )
    parser.add_argument("--version", action="version", version=f"wgmap {__version__}")
    commands = parser.add_subparsers(required=True, metavar="COMMAND")

    def command(name: str, function: Any, text: str) -> argparse.ArgumentParser:
        one = commands.add_parser(name, parents=[common], help=text, description=text)
        one.set_defaults(command=function)
        return one

    run = command("run", _run, "Run the server in the foreground.")
    run.add_argument("--config", type=Path, required=True, help=CONFIG)
    run.add_argument("--verbose", action="store_true", help="log details")
    keygen = command("keygen", _keygen, "Create missing keys and print the public keys.")
    keygen.add_argument("--dir", type=Path, required=True, help="the state directory")
    reload = command("reload", _reload, "Reload the configuration of the running server.")
    reload.add_argument("--config", type=Path, required=True, help=CONFIG)
    check = command("check-state", _check_state, "Check a stopped server's state directory.")
    check.add_argument("dir", type=Path, metavar="DIR", help="the state directory")
    completion.add_commands(commands, parser)
    return parser


def _run(options: argparse.Namespace) -> ExitCode:
    from wgmap_cluster.supervisor import supervisor  # noqa: PLC0415  # slow to import

    supervisor.run(options.config, verbose=options.verbose)
    return ExitCode.OK


def _reload(options: argparse.Namespace) -> ExitCode:
    from wgmap_cluster.supervisor.supervisor import reload  # noqa: PLC0415  # as above

    with Progress("wgmap-server") as progress:
        progress.say("waiting until the server has reloaded it")
        reload(options.config)
    return ExitCode.OK


def _keygen(options: argparse.Namespace) -> ExitCode:
    names = make_keys(options.dir)
    lines = (f'{name} = "{key}"' for name, key in names.items())
    print(json.dumps(names) if "json" in options else "\n".join(lines))
    return ExitCode.OK


def _check_state(options: argparse.Namespace) -> ExitCode:
    from wgmap_cluster.log.interface import LogError  # noqa: PLC0415  # as above
    from wgmap_cluster.log.raft.directory import check_state  # noqa: PLC0415  # slow to import

    if not options.dir.is_dir():
        raise NotFoundError(f"{options.dir}: no such directory")
    with Progress("wgmap-server") as progress:
        progress.say(f"reading {options.dir}")
        try:
            report = asdict(check_state(options.dir))
        except LogError as error:
            raise WgmapError(str(error)) from error
    print(json.dumps(report) if "json" in options else "\n".join(_lines(**report)))
    return ExitCode.FAILED if report["problems"] else ExitCode.OK


def _lines(*, empty: bool, problems: Sequence[str], **values: object) -> Iterator[str]:
    """Write what is in a state directory."""
    if empty:
        yield "empty: a server would start from its bootstrap section or join"
    else:
        for name, value in values.items():
            text = ", ".join(value) if isinstance(value, tuple) else value
            yield f"{name.replace('_', ' ')}: {'none' if text in (None, '') else text}"
    yield from (f"PROBLEM: {problem}" for problem in problems)

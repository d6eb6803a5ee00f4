"""Entry point of ``wgmap-server``: runs a map server, and manages its keys and state directory."""

from collections.abc import Iterator, Sequence
from dataclasses import asdict
from pathlib import Path

import click

from wgmap.cli.program import JSON_OPTION, PATH, finalize, print_result, run
from wgmap.cli.progress import Progress
from wgmap.errors import ExitCode, NotFoundError, WgmapError
from wgmap_cluster.state_dir import make_keys

config_option = click.option(
    "--config", type=PATH, required=True, metavar="FILE", help="Configuration file (TOML)."
)


@click.group("wgmap-server")
def program() -> None:
    """Run a wgmap map server, and manage its keys and state."""


@program.command("run")
@config_option
@click.option("--verbose", is_flag=True, help="Log debug messages.")
def run_server(config: Path, verbose: bool) -> None:
    """Run the server in the foreground."""
    from wgmap_cluster.supervisor import supervisor  # noqa: PLC0415  # slow to import

    supervisor.run(config, verbose=verbose)


@program.command("keygen")
@click.option(
    "--dir", "state_dir", type=PATH, required=True, metavar="DIR", help="The state directory."
)
def generate_keys(state_dir: Path) -> None:
    """Create missing keys and print the public keys."""
    public_keys = make_keys(state_dir)
    print_result(public_keys, "\n".join(f'{name} = "{key}"' for name, key in public_keys.items()))


@program.command("reload")
@config_option
def reload_server(config: Path) -> None:
    """Reload the configuration of the running server."""
    from wgmap_cluster.supervisor.supervisor import reload  # noqa: PLC0415  # slow to import

    with Progress("wgmap-server") as progress:
        progress.say("waiting until the server has reloaded its configuration")
        has_changed = reload(config)
    if not has_changed:
        click.echo("wgmap-server: nothing has changed, so nothing was restarted", err=True)


@program.command("check-state")
@click.argument("state_dir", type=PATH, metavar="DIR", help="The state directory.")
def check_state_dir(state_dir: Path) -> ExitCode:
    """Check the state directory of a stopped server."""
    from wgmap_cluster.log.interface import LogError  # noqa: PLC0415  # slow to import
    from wgmap_cluster.log.raft.directory import check_state  # noqa: PLC0415  # slow to import

    if not state_dir.is_dir():
        raise NotFoundError(f"{state_dir}: no such directory")
    with Progress("wgmap-server") as progress:
        progress.say(f"reading {state_dir}")
        try:
            report = asdict(check_state(state_dir))
        except LogError as error:
            raise WgmapError(str(error)) from error
    print_result(report, "\n".join(_format_state_report(**report)))
    return ExitCode.FAILED if report["problems"] else ExitCode.OK


def _format_state_report(
    *, empty: bool, problems: Sequence[str], **fields: object
) -> Iterator[str]:
    if empty:
        yield "empty: a server would start from its bootstrap section or join"
    else:
        for name, value in fields.items():
            text = ", ".join(value) if isinstance(value, tuple) else value
            yield f"{name.replace('_', ' ')}: {'none' if text in (None, '') else text}"
    yield from (f"PROBLEM: {problem}" for problem in problems)


finalize(program, JSON_OPTION)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code."""
    return run(program, arguments)

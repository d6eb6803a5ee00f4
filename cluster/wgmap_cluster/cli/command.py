"""Building blocks of the ``wgmap`` commands: the client, the report and common options.

An option's parameter has the name of the API's field, so most commands send their options as they
are. The server validates the values.
"""

import functools
import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import click

from wgmap.cli.program import PATH, global_option, global_value, print_result
from wgmap.cli.progress import Progress
from wgmap.errors import ConfigError, ExitCode
from wgmap_cluster.cli.client import Client

SOCKET_VARIABLE = "WGMAP_SOCKET"
DEFAULT_SOCKET = Path("/run/wgmap/admin.sock")
SECONDS_PER_UNIT = {"s": 1, "min": 60, "h": 3600, "d": 86400}

SOCKET_OPTION = global_option(
    "--socket",
    type=PATH,
    help=f"Admin socket of a server. Default: ${SOCKET_VARIABLE} or {DEFAULT_SOCKET}.",
)
instance_option = click.option(
    "--instance", default=0, show_default=True, metavar="N", help="Number of the virtual network."
)


class Report(NamedTuple):
    """The result of a command."""

    value: object  # printed with --json
    text: str  # printed without --json
    exit_code: ExitCode = ExitCode.OK
    notice: str = ""  # printed on standard error in both cases


def with_client(command: Callable[..., Report | None]) -> Callable[..., ExitCode]:
    """Decorate a command: pass it a Client as first argument, and print the Report that it returns.

    A progress line is shown while the command runs. A command that prints its own output stops
    that line first, and returns None.
    """

    @functools.wraps(command)
    def run_command(**options: Any) -> ExitCode:
        socket = global_value("--socket") or Path(os.environ.get(SOCKET_VARIABLE) or DEFAULT_SOCKET)
        with Progress("wgmap") as progress:
            report = command(Client(socket, progress), **options)
        if report is None:
            return ExitCode.OK
        if report.notice:
            click.echo(f"wgmap: {report.notice}", err=True)
        print_result(report.value, report.text, indent=2)
        return report.exit_code

    return run_command


def given(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options that were given, as a query or request body.

    click passes None for an absent option, and an empty tuple for an absent repeatable option.
    """
    return {name: value for name, value in options.items() if value is not None and value != ()}


def clear_list(fields: dict[str, Any], name: str, flag: str) -> None:
    """Set a field to the empty list, as a ``--no-...`` flag asks.

    Raises ConfigError if values were given for the field as well.
    """
    if name in fields:
        raise ConfigError(f"{flag} clears the list, so it cannot be combined with new values")
    fields[name] = []


def require_change(fields: Mapping[str, Any]) -> None:
    """Raise ConfigError if the body of a PATCH request is empty."""
    if not fields:
        raise ConfigError("nothing to change")


def parse_duration(text: str) -> int:
    """Convert ``90s``, ``15min``, ``12h`` or ``2d`` to seconds. Raises ValueError."""
    unit = text.lstrip("0123456789")
    number = text.removesuffix(unit)
    if not number or unit not in SECONDS_PER_UNIT:
        raise ValueError(f"{text!r} is not a duration such as 90s, 15min, 12h or 2d")
    return int(number) * SECONDS_PER_UNIT[unit]

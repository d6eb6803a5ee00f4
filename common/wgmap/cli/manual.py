"""The manual page of a program, made from the parser of its command line."""

import argparse
from collections.abc import Iterator

from wgmap import __version__

PROGRAMS = ("wgmap", "wgmap-agent", "wgmap-server")
HELP = "Print the manual page of this program, for man(1)."


def page(parser: argparse.ArgumentParser) -> str:
    """Return the manual in the format of man(7), for section 8."""
    name, (common, _) = parser.prog, parts(parser)
    lines = [
        *(f'.TH {name.upper()} 8 "" "wgmap {__version__}"', ".nh", ".ad l"),
        *(".SH NAME", _escape(f"{name} - {parser.description}")),
        *(".SH SYNOPSIS", f".B {_escape(name)}", "[OPTIONS] COMMAND ..."),
        *(".SH OPTIONS", *_arguments(common)),
        *(".SH COMMANDS", *_commands(parser, {action.dest for action in common})),
        *(".SH EXIT STATUS", _escape(parser.epilog or "")),
        ".SH SEE ALSO",
        ", ".join(rf"\fB{_escape(other)}\fR(8)" for other in (*PROGRAMS, "wg") if other != name),
    ]
    return "\n".join(lines)


def parts(
    parser: argparse.ArgumentParser,
) -> tuple[list[argparse.Action], list[argparse.ArgumentParser]]:
    """Return a parser's own arguments, and its subcommands."""
    arguments, commands = [], list[argparse.ArgumentParser]()
    for action in parser._actions:  # noqa: SLF001  # argparse shows them nowhere else
        if isinstance(action.choices, dict):
            commands += action.choices.values()
        elif action.help != argparse.SUPPRESS:
            arguments.append(action)
    return arguments, commands


def _commands(parser: argparse.ArgumentParser, common: set[str]) -> Iterator[str]:
    arguments, commands = parts(parser)
    for command in commands:
        yield from _commands(command, common)
    if not commands:
        own = [action for action in arguments if action.dest not in common]
        needed = (usage(one) for one in own if one.required or not one.option_strings)
        yield f".SS {_escape(' '.join((parser.prog, *needed)))}"
        yield _escape(parser.description or "")
        yield from _arguments(own)


def _arguments(actions: list[argparse.Action]) -> Iterator[str]:
    for action in actions:
        text = (action.help or "") % vars(action)
        yield from (".TP", f".B {_escape(usage(action))}", _escape(text))


def usage(action: argparse.Action) -> str:
    """Write an argument as it is typed, such as ``--limit N``."""
    forms: dict[object, str] = {0: "", "?": "[{}]", "+": "{} ...", "*": "[{} ...]"}
    value = forms.get(action.nargs, "{}").format(action.metavar or action.dest.upper())
    return f"{', '.join(action.option_strings)} {value}".strip()


def _escape(text: str) -> str:
    """Keep roff from reading text as a request, and from turning hyphens into dashes."""
    text = " ".join(text.split()).replace("\\", r"\e").replace("-", r"\-")
    return rf"\&{text}" if text.startswith((".", "'")) else text

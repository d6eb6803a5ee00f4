"""The commands and options that the documents show exist."""

import re
import subprocess
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from support.documents.pages import PAGES, ROOT, steps
from wgmap_agent.cli import main as agent
from wgmap_chaos import main as chaos
from wgmap_cluster import main as server
from wgmap_cluster.cli import main as cli_main

PROGRAMS = {
    "wgmap": cli_main.program,
    "wgmap-server": server.program,
    "wgmap-agent": agent.program,
    "wgmap-chaos": chaos.program,
}
_PROGRAM = r"wgmap(?:-server|-agent|-chaos)?"
_COMMAND = re.compile(rf"(?:^|[\s`(]|bin/)(?<!-[uo] )({_PROGRAM}) ([a-z-][^`\n|;]*)")
_MAKE = re.compile(r"`make ([a-z-]+)|^(?:\$ )?make ([a-z-]+)", re.M)


def commands(path: Path) -> Iterator[tuple[str, list[str]]]:
    """Yield the program and arguments of each command that is formatted as code."""
    text = re.sub(r"\$\([^)]*\)", "VALUE", path.read_text().replace("\\\n", " "))
    fenced = re.findall(r"```(\w*)\n(.*?)```", text, re.S)
    blocks = "\n".join(code for language, code in fenced if language != "console")
    blocks += "\n".join(step.command for step in steps(text))
    inline = re.findall(r"`([^`\n]+)`", re.sub(r"```.*?```", "", text, flags=re.S))
    for code in (*blocks.splitlines(), *inline):
        for program, rest in _COMMAND.findall(code):
            yield program, re.split(r"[\s>]+", rest.strip())


def check(command: click.Command, words: list[str]) -> None:
    """Follow the subcommands; every option must belong to one of the commands on the way."""
    known = {"-h", "--help"}
    for word in words:
        for parameter in command.params:
            known.update(parameter.opts, parameter.secondary_opts)
        if word.startswith("-") and word != "-":
            option = word.partition("=")[0].rstrip(",.])")
            assert option in known, f"no option {option}"
        elif isinstance(command, click.Group) and re.fullmatch(r"[a-z][a-z-]*", word):
            subcommand = command.get_command(click.Context(command), word)
            assert subcommand is not None, f"no command {word}"
            command = subcommand


@pytest.mark.parametrize("path", PAGES, ids=lambda path: str(path.relative_to(ROOT)))
def test_every_documented_command_and_option_exists(path: Path) -> None:
    for program, words in commands(path):
        cleaned = [word.strip("[](),.") for word in words]
        try:
            check(PROGRAMS[program], [word for word in cleaned if word])
        except AssertionError as error:
            pytest.fail(f"{path.name}: {program} {' '.join(words)}: {error}")


def test_every_documented_make_target_exists() -> None:
    targets = set(re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.M))
    for path in PAGES:
        for inline, block in _MAKE.findall(path.read_text()):
            assert (inline or block) in targets, f"{path.name}: make {inline or block}"


def test_the_check_detects_an_unknown_command_or_option() -> None:
    assert sum(len(list(commands(path))) for path in PAGES) > 80
    for words in (["peer", "revok", "x"], ["peer", "list", "--all"], ["stats"]):
        with pytest.raises(AssertionError):
            check(cli_main.program, words)


def test_plain_make_describes_every_target() -> None:
    targets = re.findall(r"^([a-z-]+):", (ROOT / "Makefile").read_text(), re.M)
    printed = subprocess.check_output(["make", "--no-print-directory"], cwd=ROOT, text=True)
    described = [line.split()[0] for line in printed.splitlines()]
    assert described == targets, "end the target's line with `## What it does`"

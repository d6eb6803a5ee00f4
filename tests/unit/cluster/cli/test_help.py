"""`--help` of every program explains each command and argument, and loads no slow module."""

import subprocess
import sys

import click
import pytest

import wgmap_agent.cli.main
import wgmap_cluster.cli.main
import wgmap_cluster.main
from wgmap.cli.program import parameter_help, run, walk

PROGRAMS = [
    wgmap_cluster.cli.main.program,
    wgmap_agent.cli.main.program,
    wgmap_cluster.main.program,
]
each_program = pytest.mark.parametrize("program", PROGRAMS, ids=lambda program: program.name)


@each_program
def test_every_command_and_argument_is_explained(program: click.Group) -> None:
    for context in walk(program):
        assert context.command.help, context.command_path
        for usage, text in parameter_help(context):
            # click appends "[required]" and "[default: ...]" even to an empty text.
            assert text.partition("[")[0].strip(), f"{context.command_path} {usage}"


@each_program
def test_help_tells_the_exit_codes(
    program: click.Group, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(program, ["-h"]) == 0
    text = " ".join(capsys.readouterr().out.split())
    for code in ("0 success", "1 failure", "2 invalid usage", "3 applied", "74 disk"):
        assert code in text


@each_program
def test_every_program_tells_its_version(
    program: click.Group, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(program, ["--version"]) == 0
    assert capsys.readouterr().out.startswith("wgmap ")


@pytest.mark.parametrize("module", ["wgmap_cluster.cli.main", "wgmap_agent.cli.main"])
def test_start_up_imports_no_slow_library(module: str) -> None:
    script = f"import sys, {module}; print(*sys.modules)"
    imported = subprocess.check_output([sys.executable, "-c", script], text=True).split()
    assert not {"aiohttp", "pydantic", "pyroute2", "rich"} & set(imported)

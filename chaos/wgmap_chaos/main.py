"""The entry point of ``wgmap-chaos``."""

import sys
from collections.abc import Sequence

from wgmap.cli.program import JSON_OPTION, Program, finalize, run
from wgmap_chaos.lab.cli import lab
from wgmap_chaos.run.cli import COMMANDS

program = Program(
    "wgmap-chaos",
    commands=[lab, *COMMANDS],
    help="Run labs in network namespaces, inject faults, and check the results.",
)
finalize(program, JSON_OPTION)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command and return its exit code."""
    return run(program, arguments)


if __name__ == "__main__":
    sys.exit(main())

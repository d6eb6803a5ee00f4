"""``wgmap-chaos``: labs, faults and checkers."""

import argparse
import sys
from collections.abc import Sequence

from wgmap.cli.exit import finish
from wgmap.errors import ExitCode
from wgmap_chaos.lab import cli as lab


def parser(*, only_lab: bool = False) -> argparse.ArgumentParser:
    """Build the parser of the whole program.

    ``only_lab`` leaves out what takes per second to import: checkers, reports and load.
    """
    whole = argparse.ArgumentParser(prog="wgmap-chaos", description=__doc__)
    groups = whole.add_subparsers(required=True, metavar="GROUP")
    lab.add_commands(groups)
    if not only_lab:
        from wgmap_chaos.run import cli as whole_product  # noqa: PLC0415

        whole_product.add_commands(groups)
    return whole


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command; return its exit code."""
    given = sys.argv[1:] if arguments is None else arguments
    options = parser(only_lab=given[:1] == ["lab"]).parse_args(given)

    def work() -> int:
        options.run(options)
        return ExitCode.OK

    return finish("wgmap-chaos", work)


if __name__ == "__main__":
    sys.exit(main())

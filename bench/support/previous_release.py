"""The sources of the previous release, as the baseline of a benchmark."""

import os
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.runner import ROOT, Run
from wgmap_chaos.faults import portable_python
from wgmap_chaos.faults.releases import PACKAGES
from wgmap_chaos.lab.errors import LabError

sys.path.append(str(ROOT / "tests"))  # The tests of upgrades are not installed.

from rollout import previous_release
from rollout.commands import SiteError


@contextmanager
def checked_out(run: Run) -> Iterator[Path]:
    """Provide a temporary directory with the release's sources. Raises LabError."""
    with run.directory() as directory:
        sources = directory / "sources"
        try:
            previous_release.check_out(sources)
        except SiteError as error:
            raise LabError(f"this case needs the previous release's commit: {error}") from error
        portable_python.supplement(sources)
        yield sources


def environment(sources: Path) -> dict[str, str]:
    """Return the variables with which Python imports the product and the simulator from there."""
    folders = (*PACKAGES, "tests")
    return os.environ | {"PYTHONPATH": ":".join(str(sources / folder) for folder in folders)}

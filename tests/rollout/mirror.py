"""A local apt mirror with the extra packages that the offline test machines need."""

import shutil
import tempfile
from functools import cache
from pathlib import Path

from rollout import suites
from rollout.commands import run

PACKAGES = ("prometheus", "python3-apt", "sudo")
MIRROR = "srv/mirror"


@cache
def download() -> Path:
    """Return a flat apt repository with ``PACKAGES``, cached beside the root file system."""
    base = suites.CHOSEN.base
    mirror = base.with_name("+".join((base.name, *PACKAGES)))
    if mirror.exists():
        return mirror
    with tempfile.TemporaryDirectory(dir=base.parent) as work:
        script = (
            "apt-get -qq update && apt-get -qq install --download-only --no-install-recommends"
            f" {' '.join(PACKAGES)} && install -Dm 644 -t mirror /var/cache/apt/archives/*.deb"
        )
        run(suites.SCRIPT, "enter", base, work, "--", "sh", "-c", script, timeout_s=suites.BUILD_S)
        made = Path(work, "mirror")
        index = run("env", f"--chdir={made}", "apt-ftparchive", "packages", ".")
        (made / "Packages").write_text(index)
        made.rename(mirror)
    return mirror


def provide(root: Path) -> None:
    """Make the mirror the only source of packages in a machine's file system."""
    shutil.copytree(download(), root / MIRROR)
    (root / "etc/apt/sources.list").write_text(f"deb [trusted=yes] file:/{MIRROR} ./\n")

"""Local apt mirrors for the offline test machines: extra packages, and a distribution's upgrade."""

import shutil
import tempfile
from pathlib import Path

from rollout import suites
from rollout.commands import run

PACKAGES = ("prometheus", "python3-apt", "sudo")
MIRROR = "srv/mirror"
DOWNLOAD = "apt-get -qq update && apt-get -qq --download-only --no-install-recommends"


def download() -> Path:
    """Return a flat apt repository with ``PACKAGES``."""
    script = f"{DOWNLOAD} install {' '.join(PACKAGES)}"
    return _cached(suites.CHOSEN.base, "+".join(PACKAGES), script)


def download_upgrade(base: Path, old: str, new: str) -> Path:
    """Return a flat apt repository that upgrades the root ``base`` from one suite to another."""
    script = f"sed -i s/{old}/{new}/ /etc/apt/sources.list && {DOWNLOAD} full-upgrade"
    return _cached(base, new, script)


def provide(root: Path, mirror: Path | None = None) -> None:
    """Make a mirror, by default that of ``PACKAGES``, the only source in a machine's files."""
    shutil.copytree(mirror or download(), root / MIRROR)
    (root / "etc/apt/sources.list").write_text(f"deb [trusted=yes] file:/{MIRROR} ./\n")


def _cached(base: Path, name: str, script: str) -> Path:
    """Return a repository of what a script downloads in the root ``base``; it is kept beside it."""
    mirror = base.with_name(f"{base.name}+{name}")
    if mirror.exists():
        return mirror
    with tempfile.TemporaryDirectory(dir=base.parent) as work:
        script += " && install -Dm 644 -t mirror /var/cache/apt/archives/*.deb"
        run(suites.SCRIPT, "enter", base, work, "--", "sh", "-c", script, timeout_s=suites.BUILD_S)
        made = Path(work, "mirror")
        index = run("env", f"--chdir={made}", "apt-ftparchive", "packages", ".")
        (made / "Packages").write_text(index)
        made.rename(mirror)
    return mirror

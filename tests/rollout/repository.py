"""A signed apt repository, served by the control host of a site."""

import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

from rollout import suites
from rollout.commands import run
from rollout.fleet import Fleet
from rollout.site import CONTROL_HOST, NETWORK, REPOSITORY

PORT = 8000


@contextmanager
def serving(fleet: Fleet) -> Iterator[None]:
    """Serve both releases from an apt repository, and point the inventory at it."""
    site = fleet.site
    root = site.directory / "apt"
    shutil.copytree(fleet.packages, root / "pool" / suites.CHOSEN.name)
    own_key = "SIGNING_KEY=", f"XDG_DATA_HOME={site.directory}"
    run("env", *own_key, REPOSITORY / "scripts/repository.sh", root)
    for name in site.machines:  # The distribution's own mirrors are out of reach.
        fleet.on(name, "rm -f /etc/apt/sources.list /etc/apt/sources.list.d/*")
    fleet.source = {
        "common_repository": f"http://{NETWORK}.{CONTROL_HOST}:{PORT}",
        "common_repository_key": str(root / "wgmap.asc"),
    }
    inside = "ip", "netns", "exec", site.bridge
    command = [*inside, sys.executable, "-m", "http.server", str(PORT)]
    quiet = subprocess.DEVNULL
    with subprocess.Popen(command, cwd=root, stdout=quiet, stderr=quiet) as server:
        try:
            fleet.until(lambda: run(*inside, "ss", "-Hltn", f"sport = {PORT}"), "it listens")
            yield
        finally:
            server.kill()

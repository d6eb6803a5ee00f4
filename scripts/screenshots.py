"""Take the documentation's screenshots of the web UI from a running lab.

    sudo PYTHONPATH=tests .venv/bin/python scripts/screenshots.py

It needs Chromium (``scripts/setup.sh browser``). Everything in the pictures has happened: hosts
join by invitation and exchange packets, a peer is revoked, and a server is killed.
"""

import itertools
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from selenium.webdriver import Keys

from support.processes.browser import Browser, browser
from support.processes.ui_proxy import proxied
from wgmap_chaos.lab import inventory
from wgmap_chaos.lab.inventory import Inventory

PICTURES = Path(__file__).resolve().parents[1] / "docs/pictures"
PROGRAMS = Path(sys.executable).parent
CUSTOMERS = {
    "cpe-berlin-01": ["customer=acme", "site=berlin"],
    "cpe-hamburg-02": ["customer=acme", "site=hamburg"],
    "cpe-munich-03": ["customer=globex", "site=munich"],
}
PHONE = {"width": 390, "height": 844, "deviceScaleFactor": 1, "mobile": True}


def run(*argv: str | Path, stdin: str | None = None) -> str:
    """Run a program and return its output; raises CalledProcessError."""
    result = subprocess.run(argv, input=stdin, stdout=subprocess.PIPE, text=True, check=True)  # noqa: S603
    return result.stdout


@contextmanager
def running_lab() -> Iterator[Inventory]:
    """Run three servers and four agents, with a bare host for each customer."""
    with tempfile.TemporaryDirectory() as directory:
        lab = [PROGRAMS / "wgmap-chaos", "lab"]
        run(*lab, "up", "--dir", directory, "--agents=4", f"--hosts={len(CUSTOMERS)}", "--delay=20")
        try:
            yield inventory.read(Path(directory, "lab.json"))
        finally:
            run(*lab, "down", "--dir", directory)


def join_customers(lab: Inventory) -> None:
    """Invite each customer's host, and let it join."""
    wgmap = [PROGRAMS / "wgmap", "--socket", lab.servers[0].admin_socket]
    for host, (name, tags) in zip(lab.hosts, CUSTOMERS.items(), strict=True):
        invitation = run(*wgmap, "invite", name, *(f"--tag={tag}" for tag in tags))
        join = [PROGRAMS / "wgmap-agent", "join", "--state-dir", host.state_dir]
        run("ip", "netns", "exec", host.netns, *join, stdin=invitation)


def exchange_packets(lab: Inventory) -> None:
    """Let every customer reach two of the agents."""
    agents = itertools.cycle(lab.agents)
    for host in (*lab.hosts, *lab.hosts):
        run("ip", "netns", "exec", host.netns, "ping", "-c3", str(next(agents).eids[0]))


def photograph_healthy_cluster(window: Browser) -> None:
    """Take the cluster view, also as a phone shows it, and the contacts."""
    window.says("#health", "healthy")
    window.wait_for(".timeline [data-event]")
    window.shot(PICTURES / "cluster.png")
    window.devtools("Emulation.setDeviceMetricsOverride", PHONE)
    window.shot(PICTURES / "phone-cluster.png")
    window.devtools("Emulation.clearDeviceMetricsOverride", {})
    window.go("contacts")
    window.wait_for('.map [data-peer="cpe-berlin-01"]')
    window.shot(PICTURES / "contacts.png")


def photograph_revocation(window: Browser, name: str) -> None:
    """Take a peer's panel, its revocation, and the activity that results."""
    window.go("peers")
    window.click(f'tr[data-key="{name}"]')
    window.says("#panel h1", name)
    window.shot(PICTURES / "peer.png")
    window.click("#revoke")
    window.type("#sure", name)
    window.shot(PICTURES / "revoke.png")
    window.click("dialog button.sure")
    window.says("dialog .outcome", "confirmed by")
    window.click("dialog .actions button:last-child")
    window.keys(Keys.ESCAPE)
    window.go("activity")
    window.wait_for('.timeline [data-event="revoked"]')
    window.keys("t")
    window.wait_for('html[data-theme="dark"]')
    window.shot(PICTURES / "activity-dark.png")
    window.keys("t")


def photograph_dead_server(window: Browser, lab: Inventory) -> None:
    """Kill the last server, and take the cluster view."""
    victim = lab.servers[-1]
    for pid in filter(None, victim.pids.values()):
        os.kill(pid, signal.SIGKILL)
    window.go("cluster")
    window.wait_for(f".server.unreachable[data-server={victim.name}]")
    window.says("h1", f"{victim.name} is unreachable")
    window.shot(PICTURES / "degraded.png")


def main() -> None:
    """Replace the screenshots in docs/pictures."""
    with running_lab() as lab:
        join_customers(lab)
        exchange_packets(lab)
        with proxied(lab.servers[0].admin_socket) as ui, browser() as window:
            window.open(ui.address)
            photograph_healthy_cluster(window)
            photograph_revocation(window, "cpe-berlin-01")
            photograph_dead_server(window, lab)


if __name__ == "__main__":
    main()

"""Take the documentation's screenshots of the web UI from a running lab.

    sudo PYTHONPATH=tests .venv/bin/python scripts/screenshots.py

It needs Chromium (``scripts/setup.sh browser``). Everything in the pictures has happened: hosts
of two tenants join by invitation and exchange packets, a peer is suspended, and a server is killed.
"""

import os
import signal
from pathlib import Path

from selenium.webdriver import Keys

from support.processes.browser import Browser, browser
from support.processes.ui_proxy import proxied
from wgmap_chaos.demo.playground import COMPANIES, CUSTOMERS, FIRST_ADDRESS, join_customers
from wgmap_chaos.lab.inventory import Inventory
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.namespace import Namespace

PICTURES = Path(__file__).resolve().parents[1] / "docs/pictures"
POOLS = {"acme": "10.66.8.0/24", "globex": "10.66.8.0/30"}  # Two hosts exhaust the second.
PHONE = {"width": 390, "height": 844, "deviceScaleFactor": 1, "mobile": True}


def exchange_packets(lab: Inventory) -> None:
    """Ping all agents from the first, and each tenant's first host from its second."""
    pings = [(lab.agents[0].netns, str(agent.eids[0])) for agent in lab.agents[1:]]
    pings += [(host.netns, FIRST_ADDRESS) for host in lab.hosts[1::2]]
    for netns, address in pings:
        Namespace(netns).run("ping", "-c3", address)


def capture_fleet(window: Browser) -> None:
    """Capture the overview, the tenants, the contacts, and the dialog that invites a host."""
    window.says("#health", "healthy")
    window.says("h1", "8 of 8 peers online")
    window.wait_for(".timeline [data-event]")
    window.shot(PICTURES / "fleet.png")
    window.go("tenants")
    window.wait_for('tr[data-key="acme"]')
    window.shot(PICTURES / "tenants.png")
    window.click('tr[data-key="acme"]')
    window.says("#tenant-facts", COMPANIES["acme"])
    window.wait_for("#billable")
    window.run("document.getElementById('usage').scrollIntoView(false); scrollBy(0, 16)")
    window.shot(PICTURES / "tenant.png")
    window.go("contacts")
    window.wait_for('.map [data-peer="cpe-berlin-01"]')
    window.shot(PICTURES / "contacts.png")
    window.go("invitations")
    window.click("#invite")
    window.type("#into", "acme")
    window.type("#name", "cpe-bremen-03")
    window.type("#tags", "plan=gold")
    window.shot(PICTURES / "invite.png")
    window.keys(Keys.ESCAPE)


def capture_suspension(window: Browser, name: str) -> None:
    """Capture a peer's panel, and after its suspension the peers and the audit trail."""
    row = f'tr[data-key^="{name},"]'
    window.go("peers")
    window.click(row)
    window.says("#panel h1", name)
    window.shot(PICTURES / "peer.png")
    window.click("#suspend")
    window.click("#submit")
    window.click("#done")
    window.keys(Keys.ESCAPE)
    window.says(row, "suspended")
    window.run("document.activeElement.blur()")
    window.shot(PICTURES / "peers.png")
    window.devtools("Emulation.setDeviceMetricsOverride", PHONE)
    window.go("peers", tenant="acme")
    window.says("#count", "2 peers")
    window.shot(PICTURES / "phone-peers.png")
    window.devtools("Emulation.clearDeviceMetricsOverride", {})
    window.go("audit")
    window.says("tbody tr", "suspend")
    window.keys("t")
    window.wait_for('html[data-theme="dark"]')
    window.shot(PICTURES / "audit-dark.png")
    window.keys("t")


def capture_dead_server(window: Browser, lab: Inventory) -> None:
    """Kill the last server, and capture the cluster view."""
    victim = lab.servers[-1]
    for pid in filter(None, victim.pids.values()):
        os.kill(pid, signal.SIGKILL)
    window.go("cluster")
    window.wait_for(f".server.unreachable[data-server={victim.name}]")
    window.says("h1", f"{victim.name} is unreachable")
    window.shot(PICTURES / "degraded.png")


def main() -> None:
    """Replace the screenshots in docs/pictures."""
    with Lab(hosts=len(CUSTOMERS), delay_ms=20) as running:
        join_customers(running, POOLS)
        lab = running.file
        exchange_packets(lab)
        with proxied(lab.servers[0].admin_socket, "--admin") as ui, browser(1360) as window:
            window.open(ui.address)
            capture_fleet(window)
            capture_suspension(window, "cpe-hamburg-02")
            capture_dead_server(window, lab)


if __name__ == "__main__":
    main()

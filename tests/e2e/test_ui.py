"""The web UI of a lab shows a dead server, a revocation and a first contact, and its files work."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from support.lab import Lab, chaos, running_lab
from support.processes.browser import Browser, browser, needs_browser
from support.processes.ui_proxy import proxied
from support.signals import kill
from support.waiting import wait_until
from wgmap_chaos.lab.inventory import ServerEntry
from wgmap_chaos.lab.observation import admin_get

pytestmark = [pytest.mark.netns, needs_browser, pytest.mark.slow]


@pytest.fixture
def own_lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    with running_lab(tmp_path_factory.mktemp("lab")) as lab:
        yield lab


@pytest.mark.drill
def test_the_ui_shows_a_dead_server_a_revocation_and_a_new_contact(own_lab: Lab) -> None:
    first, _, last = own_lab.file.servers
    with browser() as window, proxied(first.admin_socket) as proxy:
        window.open(proxy.address)
        window.says("#health", "healthy")
        window.says("h1", "4 of 4 peers online")
        window.go("cluster")
        window.until(lambda: window.count(".server") == 3, "three servers")
        kill(*last.pids.values())
        window.wait_for(f".server.unreachable[data-server={last.name}]")
        window.says("#health", "degraded")
        _revoke(window, "a4")
        window.says("dialog .outcome", f"not yet confirmed by {last.name}")
        window.click("dialog .actions button:last-child")
        source = own_lab.file.agents[0]
        target = own_lab.file.agents[3]
        assert own_lab.ping(source, target) is None
        window.go("contacts")
        window.says("#sources", f"Incomplete: {last.name} did not respond")
        assert not window.count('.map [data-pair="a1 a2"]')
        window.go("cluster")
        contacts = '[data-chart="peer_notification_p99_s"]'
        window.says(f"{contacts} footer", "nothing yet")
        window.go("contacts")
        assert own_lab.ping(source, own_lab.file.agents[1]) is not None
        window.wait_for('.map [data-pair="a1 a2"].new.sent')
        # Each server charts only its own notifications, and a1 may ask any of them.
        # A responder always times its first one.
        notifier = wait_until(lambda: _notifier(own_lab), "a server has timed the notification")
        with proxied(notifier.admin_socket) as other:
            window.open(other.address)
            window.says("#health", "degraded")
            window.go("cluster")
            window.wait_for(f'{contacts} .dots[d^="M"], {contacts} .line[d*="L"]')
            window.says(f"{contacts} footer", "top")
            chaos(own_lab.directory, "start-servers", last.name)
            window.says("#health", "healthy")


def test_a_file_that_the_browser_has_made_carries_a_tunnel(tmp_path: Path) -> None:
    options = "--servers=1", "--agents=2", "--group=access=a1", "--devices=1"
    with running_lab(tmp_path, *options) as lab:
        phone = lab.devices[0]
        phone.down()
        with browser() as window, proxied(lab.file.servers[0].admin_socket) as proxy:
            window.open(proxy.address)
            window.go("peers")
            window.click("#add-device")
            window.type("#name", "made-here")
            window.click("#no-dns")  # resolvconf would change this machine
            window.click("#submit")
            window.wait_for("#file")
            phone.entry.file.write_text(window.text("#file"))
            window.click("#done")
            phone.up()
            assert phone.ping(lab.agent("a2").eids[0]) is not None
            window.click('tr[data-key="made-here,default"]')
            window.until(lambda: window.click("#inspect") or _measured(window), "it is measured")


def _measured(window: Browser) -> bool:
    window.says("#inspection", "reported it")
    return " of 20 lost" in window.text("#inspection")


def _notifier(lab: Lab) -> ServerEntry | None:
    for server in lab.file.servers[:-1]:  # the last one is dead
        samples: Any = admin_get(server.admin_socket, "/v1/history") or []
        if any(sample["peer_notification_p99_s"] for sample in samples):
            return server
    return None


def _revoke(window: Browser, name: str) -> None:
    window.go("peers")
    window.click(f'tr[data-key="{name},default"]')
    window.click("#revoke")
    window.type("#sure", f"{name}\ue007")

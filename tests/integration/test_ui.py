"""The web UI in a real browser, in front of an in-memory cluster."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from support.processes.api_server import serving
from support.processes.browser import Browser, browser, needs_browser
from support.processes.ui_proxy import proxied
from wgmap_cluster.admin.http.tokens import Role
from wgmap_cluster.cli.main import main as wgmap

MANY = 100_000
# Returns the sizes in bytes of all answers about peers that the page has loaded.
PEER_ANSWER_SIZES = """
return performance.getEntriesByType("resource")
  .filter((entry) => entry.name.includes("/v1/peers"))
  .map((entry) => entry.decodedBodySize);
"""
ESCAPE = "\ue00c"
INSECURE = "--ignore-certificate-errors"  # The certificate is self-signed.
SHUT_MEANWHILE = """
    const [how, name, done] = arguments;
    import("./panel.js").then((panel) => {
        const read = panel[how](name);
        panel.close();
        read.then(done);
    });
"""
ENROL = ("peer", "add", "a1", "--prefix", "10.66.1.0/24", "--control-address", "127.0.0.31")

pytestmark = [needs_browser, pytest.mark.slow, pytest.mark.timeout(240)]


class UiServer:
    """``support.processes.ui_server`` as a process."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def do(self, command: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(command + "\n")
        self._process.stdin.flush()
        self.hear("done")

    def hear(self, word: str) -> None:
        assert self._process.stdout is not None
        assert self._process.stdout.readline() == word + "\n"


def leave_search(window: Browser) -> None:
    """Empty the field and leave it, as Esc does."""
    window.keys(ESCAPE)
    window.driver.execute_script("document.activeElement.blur()")


@contextmanager
def ui_server(socket: Path, peers: int) -> Iterator[UiServer]:
    command = [sys.executable, "-m", "support.processes.ui_server", str(socket), str(peers)]
    environment = os.environ | {"PYTHONPATH": str(Path(__file__).parents[1])}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, text=True, env=environment, **pipes) as process:  # type: ignore[call-overload]
        try:
            server = UiServer(process)
            server.hear("serving")
            yield server
        finally:
            process.kill()


@pytest.fixture(scope="module")
def window() -> Iterator[Browser]:
    with browser() as window:
        yield window


@contextmanager
def opened(window: Browser, folder: Path, peers: int, *options: str) -> Iterator[UiServer]:
    """Open the web UI, and assert on exit that the browser's console has no errors."""
    socket = folder / "admin.sock"
    with ui_server(socket, peers) as server, proxied(socket, *options) as proxy:
        try:
            window.troubles()
            window.open(proxy.address)
            window.one(".server")
            yield server
            troubles = [each for each in window.troubles() if " 403 " not in each]
            assert not troubles
        finally:
            window.open("about:blank")  # Its polling would log errors in the next test.


def go(window: Browser, view: str) -> None:
    window.driver.execute_script("location.hash = arguments[0]", view)
    window.one(f'nav a[data-view="{view}"][aria-current]')


def search(window: Browser, text: str) -> None:
    window.keys("/")
    window.until(lambda: window.driver.switch_to.active_element.tag_name == "input", "search")
    window.driver.switch_to.active_element.clear()
    window.keys(text)


def test_a_hundred_thousand_peers(window: Browser, tmp_path: Path) -> None:
    with opened(window, tmp_path, MANY) as server:
        window.says('[data-chart="peer_notification_p99_s"] h3', "Peer notification, p99 and p50")
        go(window, "peers")
        window.says("#count", "100,005 peers")
        assert len(window.all("tbody tr")) <= 200
        sizes = window.driver.execute_script(PEER_ANSWER_SIZES)
        assert 0 < max(sizes) < MANY * 2, "the page loads some rows, and never the whole list"
        for text, count in (
            ("cpe-099999", "1 peer"),
            ("10.65.134.159", "1 peer"),
            ("xyz", "0 peers"),
        ):
            search(window, text)
            window.says("#count", count)
            leave_search(window)
        window.says(".empty", "No peers like that")
        go(window, "mappings")
        search(window, "192.0.2.22")
        window.says("#count", "1 mapping")
        window.says("tbody tr", "cpe-hamburg-02")
        server.do("enrol new-one 77")
        go(window, "peers")
        search(window, "new-")
        window.says("#count", "1 peer")


def test_rows_come_as_one_scrolls(window: Browser, tmp_path: Path) -> None:
    with opened(window, tmp_path, 1000):
        go(window, "peers")
        window.until(lambda: len(window.all("tbody tr")) >= 60, "a page")
        window.driver.execute_script("scrollTo(0, document.body.scrollHeight)")
        window.until(lambda: len(window.all("tbody tr")) >= 120, "the next page")
        names = [row.get_attribute("data-key") for row in window.all("tbody tr")[:120]]
        assert names == sorted(names, key=str)


def focus(window: Browser) -> str:
    """Return the key of the focused row, or the tag of any other focused element."""
    script = "return document.activeElement.dataset.key ?? document.activeElement.tagName"
    key: str = window.driver.execute_script(script)
    return key


def test_tags_are_shown_and_found(window: Browser, tmp_path: Path) -> None:
    with opened(window, tmp_path, 5) as server:
        go(window, "peers")
        window.says("#count", "10 peers")
        server.do("tag router-office site=berlin")
        window.one("input[type=search]").send_keys("site=ber")
        window.says("#count", "1 peer")
        window.says("tr[data-key=router-office]", "site=berlin")
        window.one("tr[data-key=router-office]").click()
        window.says("#panel .facts", "site=berlin")


def test_a_row_keeps_the_focus_while_the_list_changes(window: Browser, tmp_path: Path) -> None:
    with opened(window, tmp_path, 5) as server:
        go(window, "peers")
        window.says("#count", "10 peers")
        window.driver.execute_script("document.querySelector('tr[data-key=router-office]').focus()")
        server.do("enrol another-one 77")
        window.says("#count", "11 peers")
        assert focus(window) == "router-office"
        window.keys("\ue007")
        window.says("#panel h1", "router-office")
        server.do("enrol one-more 78")
        window.says("#count", "12 peers")
        window.keys(ESCAPE)
        window.until(lambda: not window.one("#panel").is_displayed() or None, "the panel shuts")
        assert focus(window) == "router-office"
        window.keys("k")
        assert focus(window) == "one-more"
        go(window, "contacts")
        pair = window.one("tr[data-key]").get_attribute("data-key")
        window.driver.execute_script("document.querySelector('tr[data-key]').focus()")
        server.do("tell one-more another-one acknowledged")
        window.one('tr[data-key="one-more another-one"]')
        assert focus(window) == pair
        window.keys("k")
        assert focus(window) == "one-more another-one", "the newest is above it"


def test_a_server_is_lost_and_found(window: Browser, tmp_path: Path) -> None:
    with opened(window, tmp_path, 50) as server:
        window.says("#health", "healthy")
        server.do("lose ms3")
        window.one(".server.unreachable[data-server=ms3]")
        window.says("h1", "ms3 is unreachable; cluster tolerates no further failure.")
        window.one('.timeline [data-event="unreachable"]')
        server.do("hear ms3")
        window.says("#health", "healthy")
        window.one('.timeline [data-event="reachable"]')


def test_the_hour_is_asked_for_once_and_then_what_is_new(window: Browser, tmp_path: Path) -> None:
    sizes = """
        const all = performance.getEntriesByType("resource");
        return all.filter((one) => one.name.includes("/v1/history?after=") && one.responseEnd)
            .map((one) => one.decodedBodySize);
    """
    line = '[data-chart="lookups_per_s"] .line'
    with opened(window, tmp_path, 5):
        window.until(lambda: window.driver.execute_script(sizes) or None, "one more look")
        assert max(window.driver.execute_script(sizes)) < 2000, "some samples, not 720"
        drawn = window.one(line).get_attribute("d")
        assert drawn is not None
        assert drawn.count("L") > 100, "the hour is still there"


def test_revoke_needs_the_name(window: Browser, tmp_path: Path) -> None:
    with opened(window, tmp_path, 50):
        go(window, "peers")
        search(window, "berlin")
        window.says("#count", "1 peer")
        window.keys("\ue015\ue007")  # down to the row, and open it
        window.says("#panel h1", "cpe-berlin-01")
        window.one("#revoke").click()
        button = window.one("dialog button.sure")
        assert not button.is_enabled()
        window.keys("cpe-berlin")
        assert not button.is_enabled()
        window.keys("-01")
        assert button.is_enabled()
        button.click()
        window.says("dialog .outcome", "confirmed by ms1, ms2, ms3")
        window.one("dialog .actions button:last-child").click()
        window.says("#panel .chip", "revoked")
        assert not window.all("#revoke")
        for how in ("changed", "open"):
            window.driver.execute_async_script(SHUT_MEANWHILE, how, "cpe-berlin-01")
            assert not window.one("#panel").is_displayed(), "what is read does not open it again"
        window.keys("\ue007")
        window.says("#panel .chip", "revoked")
        window.keys(ESCAPE)
        window.until(lambda: not window.one("#panel").is_displayed() or None, "the panel shuts")
        window.says("tbody tr .chip", "revoked")
        go(window, "activity")
        window.one('.timeline [data-event="revoked"]')
        window.keys("t")
        window.one('html[data-theme="dark"]')
        window.keys("t")


def test_contacts_are_a_live_map(window: Browser, tmp_path: Path) -> None:
    with opened(window, tmp_path, 50) as server:
        go(window, "contacts")
        window.one('.map [data-peer="router-office"]')
        window.says("#sources", "Incomplete: ms2, ms3 did not respond.")
        pair = '.map [data-pair="cpe-000044 cpe-berlin-01"]'
        assert not window.all(pair)
        server.do("tell cpe-berlin-01 cpe-000044 acknowledged")
        server.do("tell cpe-000044 cpe-berlin-01 pending")
        window.one(f"{pair}.new.pending")
        window.says('tr[data-key="cpe-000044 cpe-berlin-01"]', "not acknowledged yet")
        search(window, "cpe-berlin-01")
        window.until(lambda: not window.all('[data-peer="router-office"]') or None, "its own alone")
        window.one(pair)
        leave_search(window)
        search(window, "nobody")
        window.says(".map .empty", "No notifications to or about nobody")


def test_a_peers_contacts_from_its_panel_and_back(window: Browser, tmp_path: Path) -> None:
    with opened(window, tmp_path, 50):
        go(window, "peers")
        window.one('tr[data-key="router-office"]').click()
        window.one("#contacts").click()
        go(window, "contacts")
        window.one('.map [data-peer="router-office"]')
        assert window.one("input[type=search]").get_attribute("value") == "router-office"
        others = [node.get_attribute("data-peer") for node in window.all(".map .node")]
        assert "backup-vault" not in others
        window.keys(ESCAPE)
        window.driver.execute_script(
            "document.querySelector('[data-peer=router-office]').dispatchEvent(new Event('click'))"
        )
        window.says("#panel h1", "router-office")


def test_a_page_that_may_only_look(window: Browser, tmp_path: Path) -> None:
    with opened(window, tmp_path, 5, "--read-only"):
        go(window, "peers")
        search(window, "berlin")
        window.says("#count", "1 peer")
        window.keys("\ue015\ue007")
        window.one("#revoke").click()
        window.keys("cpe-berlin-01\ue007")
        window.says("dialog .outcome.bad", "needs the role operate")


def test_the_link_works_once_and_the_tab_survives_a_reload(window: Browser, tmp_path: Path) -> None:
    socket = tmp_path / "admin.sock"
    driver = window.driver
    with ui_server(socket, 5), proxied(socket) as proxy:
        first_tab = driver.current_window_handle
        try:
            window.open(proxy.address)
            window.says("#health", "healthy")
            assert proxy.code not in driver.current_url
            assert not driver.get_cookies(), "other ports of the host would get them"
            driver.refresh()
            window.says("#health", "healthy")
            driver.switch_to.new_window("tab")
            window.open(proxy.address)
            window.says("dialog[open]", "This link is no longer valid")
            assert not window.all(".server")
            driver.close()
        finally:
            driver.switch_to.window(first_tab)
            window.open("about:blank")


def test_a_new_link_for_the_same_port_works_in_the_old_tab(window: Browser, tmp_path: Path) -> None:
    socket = tmp_path / "admin.sock"
    with ui_server(socket, 5):
        try:
            with proxied(socket) as old:
                window.open(old.address)
                window.says("#health", "healthy")
            with proxied(socket, "--port", str(urlsplit(old.address).port)) as new:
                window.says("dialog[open]", "This link is no longer valid")
                window.open(new.address)
                window.says("#health", "healthy")
                assert not window.all("dialog[open]")
        finally:
            window.open("about:blank")


def test_on_a_phone(tmp_path: Path) -> None:
    with browser(500, 900) as window:
        size = {"width": 390, "height": 844, "deviceScaleFactor": 1, "mobile": True}
        window.driver.execute_cdp_cmd("Emulation.setDeviceMetricsOverride", size)
        with opened(window, tmp_path, 500):
            for view in ("cluster", "peers", "mappings", "contacts", "activity"):
                go(window, view)
                window.one("h1")
                wide = "return document.documentElement.scrollWidth"
                assert window.driver.execute_script(wide) <= 390, view


def test_over_tls_a_token_is_asked_for(tmp_path: Path) -> None:
    with serving(tmp_path, Role.READ) as api, browser(1280, 900, INSECURE) as window:
        assert wgmap(["--socket", str(tmp_path / "admin.sock"), *ENROL]) == 0
        window.open(api.url)
        window.one("dialog[open] #token").send_keys(ESCAPE)  # it is asked for again
        window.one("dialog[open] #token").send_keys("wrong\ue007")
        window.one("dialog[open] #token").send_keys(api.token + "\ue007")
        window.says("#health", "healthy")
        window.one(".server[data-server=ms1]")
        go(window, "peers")
        window.one("tbody tr").click()
        window.one("#revoke").click()
        window.keys("a1\ue007")
        window.says("dialog .outcome.bad", "needs the role operate")
        assert api.token not in window.driver.current_url
        assert api.token not in api.server.output()


# Holds back the answers to one request until the test calls release().
LATE = """
const real = fetch, held = new Promise((resolve) => (window.release = resolve));
window.fetch = async (path, options) => {
  const answer = await real(path, options);
  if (path === "/v1/status") await held;
  return answer;
};
"""


def test_a_lost_script_and_a_late_refusal_do_not_hinder_signing_in(tmp_path: Path) -> None:
    with serving(tmp_path, Role.READ) as api, browser(1280, 900, INSECURE) as window:
        assert wgmap(["--socket", str(tmp_path / "admin.sock"), *ENROL]) == 0
        command = window.driver.execute_cdp_cmd
        command("Page.addScriptToEvaluateOnNewDocument", {"source": LATE})
        command("Network.enable", {})
        command("Network.setBlockedURLs", {"urls": ["*/dom.js"]})
        window.open(api.url)
        command("Network.setBlockedURLs", {"urls": []})
        window.one("dialog[open] #token").send_keys(api.token + "\ue007")
        window.driver.execute_script("release()")
        window.says("#health", "healthy")
        assert not window.all("dialog[open]")

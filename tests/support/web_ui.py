"""Opens the web UI in front of an in-memory cluster, and takes the steps that its tests share."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from support.processes.browser import Browser
from support.processes.ui_cluster import UiServer, ui_server
from support.processes.ui_proxy import proxied
from wgmap.cli.api_client import Client

ESCAPE = "\ue00c"
SEARCH = "input[type=search]"
ENTER = "\ue007"


def leave_search(window: Browser) -> None:
    """Empty the field and leave it, as Esc does."""
    window.keys(ESCAPE)
    window.run("document.activeElement.blur()")


@contextmanager
def opened(
    window: Browser, folder: Path, peers: int, *options: str, refusals: tuple[int, ...] = ()
) -> Iterator[UiServer]:
    """Open the web UI, and assert on exit that the console's only errors are these statuses."""
    socket = folder / "admin.sock"
    with ui_server(socket, peers) as server, proxied(socket, *options) as proxy:
        try:
            window.troubles()
            window.open(proxy.address)
            # The page loads past events after it has subscribed, so it misses no later change.
            window.wait_for(".timeline [data-event]")
            yield server
            assert_only_refusals(window, refusals)
        finally:
            window.open("about:blank")  # Its polling would log errors in the next test.


def assert_only_refusals(window: Browser, statuses: tuple[int, ...]) -> None:
    """Assert that the browser's console has no errors but answers with these statuses."""
    expected = [f"status of {status} " for status in statuses]
    assert not [line for line in window.troubles() if not any(text in line for text in expected)]


def search(window: Browser, text: str) -> None:
    """Type into the empty search field."""
    window.keys("/")
    window.wait_for_focus(SEARCH)
    window.keys(text)


def wait_for_count(window: Browser, count: str) -> None:
    """Wait for exactly this count: "1 peer" is also a part of "11 peers"."""
    window.until(lambda: window.text("#count") == count, count)


def wait_for_value(window: Browser, selector: str, value: str) -> None:
    """Wait until an input field holds this value."""
    script = "return document.querySelector(arguments[0]).value"
    window.until(lambda: window.run(script, selector) == value, f"{selector}: {value}")


def row(name: str, tenant: str = "default") -> str:
    """Return the selector of a peer's row, or of a contact's if ``name`` has two names."""
    return f'tr[data-key="{name},{tenant}"]'


def wait_for_rows(window: Browser, *keys: str) -> None:
    """Wait until the table has exactly these rows, in this order."""
    window.until(lambda: tuple(window.attributes("tbody tr", "data-key")) == keys, f"rows {keys}")


def submit(window: Browser, title: str) -> None:
    """Submit the dialog, and close the one with this title that follows."""
    window.click("#submit")
    window.says("dialog h1", title)
    window.click("#done")


def open_berlin(window: Browser) -> None:
    """Find cpe-berlin-01 and open its panel, with the keyboard alone."""
    window.go("peers")
    search(window, "berlin")
    wait_for_count(window, "1 peer")
    window.keys("\ue015\ue007")  # down to the row, and open it
    window.says("#panel h1", "cpe-berlin-01")


def apply_policy(folder: Path, text: str, tenant: str = "default") -> None:
    """Apply a policy as another operator would."""
    Client(folder / "admin.sock").change("PUT", f"/v1/policy?tenant={tenant}", {"text": text})

"""The guide's owner signs in with TOTP on a phone's screen, and her laptop carries packets.

The provider, the proxy and the browser run in the namespace of the map server.
"""

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from support.builders import tls
from support.builders.oidc import guide_block
from support.documents import pages
from support.lab import Lab, program, running_lab
from support.ports import listens
from support.processes.browser import Browser, browser, needs_browser
from support.processes.glewlwyd import Glewlwyd, glewlwyd, needs_glewlwyd
from support.processes.nginx import needs_nginx, nginx
from support.waiting import TIME_SCALE, wait_until
from wgmap_chaos.lab.namespace import Namespace

pytestmark = [
    pytest.mark.netns,
    pytest.mark.slow,
    pytest.mark.timeout(600 * TIME_SCALE),
    needs_browser,
    needs_glewlwyd,
    needs_nginx,
]
GUIDE = "customers/mfa"
API_PORT = 8443
PROXY_PORT = 443
PAGE = "https://127.0.0.1/my/"
PHONE = {"width": 360, "height": 640, "deviceScaleFactor": 2, "mobile": True}
STATUS = "return fetch(arguments[0]).then((response) => response.status)"
FITS = "return document.documentElement.scrollWidth <= innerWidth"


def type_commands(lab: Lab, steps: list[pages.Step]) -> None:
    socket = lab.server("ms1").admin_socket
    for step in steps:
        command = step.command.replace("wgmap", f"{program('wgmap')} --socket={socket}", 1)
        printed = subprocess.check_output(
            ["sh", "-c", command], stderr=subprocess.STDOUT, text=True, cwd=lab.directory
        )
        assert pages.compare(step.shown, printed.strip()) is not None, f"{command}\n{printed}"


@contextmanager
def published(lab: Lab, directory: Path) -> Iterator[Glewlwyd]:
    """Set up the provider, the server and the proxy, as in the guide's first three steps."""
    server = lab.server("ms1")
    files = tls.make(directory)
    with glewlwyd(directory / "provider", "https://127.0.0.1/id") as provider:
        provider.set_up("wgmap-users", PAGE)
        provider.add_person("ada@acme.example", "acme-org")
        users = guide_block("toml", GUIDE).replace('acr = "mfa"  # or: ', "")
        users = users.replace("https://id.example.net/realms/customers", provider.issuer)
        users = users.replace("https://vpn.example.net/my/", PAGE).replace("scopes", "# scopes")
        own = f'name_claim = "account"\nca = {json.dumps(str(files.certificate))}\nscopes = []\n'
        with server.config.open("a") as config:
            config.write(f"\n{files.admin_section(API_PORT)}\n{users}{own}")
        locations = guide_block("nginx", GUIDE).replace("192.0.2.1", "127.0.0.1")
        locations += f"location /id/ {{ proxy_pass {provider.url}/; }}"
        with nginx(directory, PROXY_PORT, locations):
            os.kill(server.pids["supervisor"], signal.SIGHUP)
            wait_until(lambda: listens(API_PORT), "the server listens")
            lab.wait_until_healthy()
            yield provider


def press(page: Browser, action: str, state: str) -> None:
    page.click(f"[data-action={action}]")
    page.says("[data-device=laptop1] .chip", state)


def test_an_owner_gets_a_file_and_unlocks_it_with_a_second_factor(tmp_path: Path) -> None:
    options = "--servers=1", "--agents=2", "--group=access=a2", "--devices=1", "--patient"
    steps = list(pages.steps(pages.read(GUIDE)))
    with (
        running_lab(tmp_path / "lab", *options) as lab,
        Namespace(lab.netns("ms1")).entered(),
        published(lab, tmp_path) as provider,
        browser(800, 800, "--ignore-certificate-errors") as page,
    ):
        laptop = lab.devices[0]
        host = lab.agent("a1").eids[0]
        type_commands(lab, steps[:4])
        page.devtools("Emulation.setDeviceMetricsOverride", PHONE)
        page.open(PAGE.rstrip("/"))
        assert {page.run(STATUS, path) for path in ("/", "/v1/peers", "/my/..%2Fv1/peers")} == {404}
        page.click("#provider")
        provider.sign_in(page, "ada")
        page.says("#devices", "It is not connected")

        page.click("[data-action=key]")
        page.click("#submit")
        page.wait_for("#file")
        lines = page.text("#file").splitlines(keepends=True)
        page.click("#done")
        laptop.down()
        laptop.entry.file.write_text("".join(line for line in lines if not line.startswith("DNS")))
        laptop.up()
        page.says("#devices", "It is connecting from")
        assert laptop.ping(host, 1.0) is None
        assert page.run(FITS)
        if picture := os.environ.get("WGMAP_OWNER_PICTURE"):
            page.shot(Path(picture))

        for action, state in ("unlock", "unlocked"), ("lock", "locked"), ("unlock", "unlocked"):
            press(page, action, state)
            works = state == "unlocked"
            wait_until(lambda works=works: (laptop.ping(host, 1.0) is not None) == works, state)
        type_commands(lab, steps[4:])
        page.wait_for("[data-action=sign-in]")
        page.wait_for_no("[data-action=key]")

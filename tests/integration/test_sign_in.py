"""People sign in at a real OpenID Connect provider, in Chromium, with the guide's configuration."""

import asyncio
import os
import re
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

import pytest

from support.builders import tls
from support.builders.oidc import guide_section
from support.builders.tls_api import Opened, opening
from support.ports import free_port
from support.processes.browser import Browser, browser, needs_browser
from support.waiting import eventually
from wgmap.errors import WgmapError
from wgmap.limits.token_bucket import Rate
from wgmap_cluster.admin.http import auth
from wgmap_cluster.admin.oidc import provider
from wgmap_cluster.cli import sign_in

ROOT = Path(__file__).parents[2]
WGMAP = Path(sys.executable).with_name("wgmap")
# The provider's pages load external fonts.
ONLY_LOOPBACK = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
WHOAMI = "return import('./api.js').then((api) => api.get('/v1/whoami'))"
RENEWAL = "JSON.parse(sessionStorage['wgmap-renewal'])"
SIGNED_OUT = "body:not(:has(#sign-out)) #provider"  # only after the reload
needs_provider = pytest.mark.skipif(
    not (ROOT / ".venv/provider").exists(), reason="needs a provider (scripts/setup.sh browser)"
)
pytestmark = [needs_browser, needs_provider, pytest.mark.slow]


class Site(NamedTuple):
    server: Opened
    provider: subprocess.Popen[str]
    issuer: str


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    """Start the server before the OIDC provider, so it must recover from a provider outage."""
    (tmp_path / "provider").mkdir()
    files = tls.make(tmp_path / "provider")
    issuer = f"https://127.0.0.1:{free_port()}"
    monkeypatch.setattr(provider, "FETCH_TIMEOUT_S", 60)
    async with opening(tmp_path, guide_section(issuer, files.certificate)) as server:
        await server.cluster.set_tenant(7, name="acme")
        monkeypatch.setenv("WGMAP_SERVER", server.url)
        monkeypatch.setenv("WGMAP_CA", str(tmp_path / "tls.crt"))
        monkeypatch.setenv("SSL_CERT_FILE", str(files.certificate))
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
        script = ROOT / "tests/support/processes/oidc_provider.mjs"
        with running("node", script, issuer, f"{server.url}/", *files) as process:
            await asyncio.to_thread(read_until, process, "listening")
            yield Site(server, process, issuer)


@pytest.fixture
def page() -> Iterator[Browser]:
    with browser(1280, 900, "--ignore-certificate-errors", ONLY_LOOPBACK) as window:
        yield window


@contextmanager
def running(*command: str | Path) -> Iterator[subprocess.Popen[str]]:
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as process:
        try:
            yield process
        finally:
            process.kill()


def read_until(process: subprocess.Popen[str], pattern: str) -> str:
    output = ""
    for line in process.stdout or ():
        output += line
        if match := re.search(pattern, line):
            return match[0]
    raise AssertionError(output)


def wgmap(line: str, code: int = 0, **variables: str) -> str:
    command = [str(WGMAP), *line.split()]
    ended = subprocess.run(
        command, capture_output=True, text=True, check=False, env=os.environ | variables
    )
    assert ended.returncode == code, ended.stderr
    return ended.stdout + ended.stderr


def enter_account(page: Browser, account: str) -> None:
    page.fill("input[name=login]", account)
    page.type("input[name=password]", "any\n")
    page.click("input[value=consent] ~ button")


@pytest.mark.guarantee
async def test_the_web_ui_signs_in_renews_and_signs_out(site: Site, page: Browser) -> None:
    await asyncio.to_thread(use_the_web_ui, site, page)


def use_the_web_ui(site: Site, page: Browser) -> None:
    url = site.server.url
    page.open(url)
    page.click("#provider")
    page.wait_for("input[name=login]")
    page.open(f"{url}/?code=of-an-attacker&state=guessed")
    page.says("dialog", "this tab did not begin that sign-in")

    page.open(f"{url}/#peers")
    page.click("#provider")
    enter_account(page, "eve.canteen")
    page.says("dialog", "eve@example.net has no role here")

    page.click("#provider")
    enter_account(page, "bob.acme-support.400")
    page.says("dialog", "the ID token has over 16 KB")

    page.click("#provider")
    enter_account(page, "ada.acme-support")
    page.says("#own-tenant", "acme")
    assert page.address().startswith(f"{url}/#peers")

    first = page.run(f"return {RENEWAL}.token")
    page.run(f"sessionStorage['wgmap-renewal'] = JSON.stringify({{ ...{RENEWAL}, dueAt: 0 }})")
    assert page.run(WHOAMI)["name"] == "person ada@example.net"
    assert page.run(f"return {RENEWAL}.token") != first

    site.provider.kill()
    page.click("#sign-out")
    page.wait_for(SIGNED_OUT)
    assert (
        page.run("return sessionStorage['wgmap-token'] ?? sessionStorage['wgmap-renewal']") is None
    )
    page.type("#token", site.server.tokens["read"] + "\n")
    page.wait_for("nav a")
    assert page.run(WHOAMI)["name"] == "token read"


@pytest.fixture
def one_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(auth, "FAILURES", Rate(per_s=1e-6, burst=1))


@pytest.mark.guarantee
@pytest.mark.usefixtures("one_failure")
async def test_a_rate_limited_client_at_the_same_address_does_not_block_a_sign_in(
    site: Site, page: Browser
) -> None:
    statuses = [(await site.server.ask("GET", "/v1/whoami", "wrong"))[0] for _ in range(2)]
    assert statuses == [401, 429]
    await asyncio.to_thread(sign_in_as_ada, site, page)


def sign_in_as_ada(site: Site, page: Browser) -> None:
    page.open(site.server.url)
    page.click("#provider")
    enter_account(page, "ada.acme-support")
    page.says("#own-tenant", "acme")


@pytest.mark.guarantee
async def test_signing_out_also_ends_the_session_in_duplicated_browser_tabs(
    site: Site, page: Browser
) -> None:
    await asyncio.to_thread(renew_after_signing_out, site, page)


def renew_after_signing_out(site: Site, page: Browser) -> None:
    sign_in_as_ada(site, page)
    copy = page.run(f"return {RENEWAL}")
    page.click("#sign-out")
    page.wait_for(SIGNED_OUT)
    endpoint = copy["settings"]["token_endpoint"]
    with sign_in.locked():
        sign_in.save(sign_in.SignIn([], "wgmap", endpoint, "", refresh_token=copy["token"]))
    with pytest.raises(WgmapError, match="the provider refuses"):
        sign_in.current_token([])


async def test_another_website_loses_its_handle_to_a_web_ui_tab_that_it_opened(
    site: Site, page: Browser
) -> None:
    await asyncio.to_thread(page.open, f"{site.issuer}/unknown")
    await asyncio.to_thread(page.run, f"window.opened = window.open('{site.server.url}')")

    async def has_lost_the_tab() -> bool:
        return bool(await asyncio.to_thread(page.run, "return window.opened.closed"))

    await eventually(has_lost_the_tab, "the end of the opener's handle")


@pytest.mark.guarantee
async def test_the_command_line_signs_in_renews_and_signs_out(site: Site, page: Browser) -> None:
    await asyncio.to_thread(use_the_command_line, site, page)


def use_the_command_line(site: Site, page: Browser) -> None:
    assert "--client-id" in wgmap("login", 2)
    assert "--issuer" in wgmap("login --client-id=wgmap", 2)
    for issuer, client in ((site.issuer, "lab"), ("https://id.example.net", "wgmap")):
        refusal = wgmap("login", 1, WGMAP_ISSUER=issuer, WGMAP_CLIENT_ID=client)
        assert "asks for another client" in refusal
    with running(WGMAP, "login", f"--issuer={site.issuer}", "--client-id=wgmap") as login:
        page.open(read_until(login, r"https://\S+user_code\S+"))
        page.click("button[autofocus]")
        enter_account(page, "ada.network-admins")
        read_until(login, "person ada@example.net has the role admin in the whole cluster")
        assert login.wait() == 0
    assert sign_in.path().stat().st_mode & 0o777 == 0o600
    wgmap("invite router --valid 30d")
    elsewhere = f"https://localhost:{site.server.port}"
    assert "not signed in to these servers" in wgmap(f"audit --server {elsewhere}", 2)

    first = sign_in.load()
    assert first is not None
    sign_in.save(replace(first, id_token="expired", renew_at=0, expires_at=0))
    assert "person ada@example.net" in wgmap("audit")

    stolen = sign_in.load()
    assert stolen is not None
    assert wgmap("logout") == "signed out\n"
    assert not sign_in.path().exists()
    sign_in.save(replace(stolen, renew_at=0, expires_at=0))
    assert "the provider refuses" in wgmap("audit", 1)

    site.provider.kill()
    site.provider.wait()
    token = site.server.tokens["operate"]
    table = wgmap("invitation withdraw --person ada@example.net", WGMAP_TOKEN=token)
    assert re.search("router .* withdrawn .* ada@example.net", table)

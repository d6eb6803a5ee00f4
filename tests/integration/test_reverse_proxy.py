"""The API, CLI and web UI under a URL path of a real nginx, configured as in the guide."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from urllib.parse import urljoin

import pytest

from support.builders.admin_cluster import wgmap
from support.builders.state_machine import enrol
from support.builders.tls_api import Opened, opening
from support.documents import pages
from support.ports import free_port
from support.processes.browser import browser, needs_browser
from support.processes.nginx import needs_nginx, nginx
from support.waiting import TIMEOUT_S
from wgmap.cli.api_client import Client, url_targets
from wgmap.errors import ConfigError
from wgmap_cluster.admin.oidc.discovery import MAX_ID_TOKEN_BYTES

SECOND_PAGE = """
return import("./api.js").then(async (api) => {
  api.keep(arguments[0]);
  const first = await api.page("/v1/peers?limit=1");
  return (await api.page(first.next)).rows[0].name;
});
"""

pytestmark = [pytest.mark.slow, needs_nginx]


@pytest.fixture
async def proxy(tmp_path: Path) -> AsyncIterator[Opened]:
    async with opening(tmp_path) as opened:
        for number in (1, 2):
            await opened.cluster.apply(enrol(f"a{number}", number, f"10.66.1.{number}/32"))
        port = free_port()
        guide = pages.read("operate/servers").partition("```nginx\n")[2].partition("```")[0]
        guide = guide.replace("https://192.0.2.1:8443", opened.url)
        with nginx(tmp_path, port, guide):
            yield replace(opened, url=f"https://127.0.0.1:{port}")


async def test_the_proxy_forwards_a_single_streamed_event_without_buffering(proxy: Opened) -> None:
    async with (
        asyncio.timeout(TIMEOUT_S),
        proxy.session(proxy.tokens["read"]) as session,
        session.get("/wgmap/v1/events?follow=1") as stream,
    ):
        await proxy.cluster.apply(enrol("late", 3, "10.66.1.3/32"))
        assert (await stream.content.readuntil(b"late")).endswith(b"late")


@pytest.mark.guarantee
async def test_the_proxy_forwards_an_id_token_of_the_maximum_size(proxy: Opened) -> None:
    _, problem = await proxy.ask("GET", "/wgmap/v1/whoami", "x" * MAX_ID_TOKEN_BYTES)
    assert problem["detail"] == "needs a valid bearer token"


async def test_api_links_keep_the_proxys_path_prefix(proxy: Opened) -> None:
    async with proxy.session(proxy.tokens["read"]) as session:
        async with session.get("/wgmap/v1/peers?limit=1") as page:
            assert str(page.links["next"]["url"]).startswith(f"{proxy.url}/wgmap/v1/peers?")
        async with session.get("/wgmap/v1/openapi.json") as document:
            [server] = (await document.json())["servers"]
            assert urljoin(document.url.path, server["url"]) == "/wgmap/"


async def test_the_cli_fails_over_from_a_server_that_is_down(proxy: Opened, tmp_path: Path) -> None:
    options = f"--server={proxy.url}/down,{proxy.url}/wgmap/", f"--ca={tmp_path}/tls.crt"
    ended = await wgmap(None, *options, "peer", "list", WGMAP_TOKEN=proxy.tokens["read"])
    assert "a2" in ended.out, ended.err


async def test_a_request_too_large_for_the_proxy_names_the_nginx_setting(
    proxy: Opened, tmp_path: Path
) -> None:
    client = Client(url_targets([f"{proxy.url}/wgmap"], tmp_path / "tls.crt"))
    with pytest.raises(ConfigError, match="client_max_body_size"):
        await asyncio.to_thread(client.change, "PUT", "/v1/policy", {"text": "#" * (1 << 20)})


@needs_browser
async def test_the_web_ui_loads_and_paginates_behind_the_proxy(proxy: Opened) -> None:
    def second_peer() -> object:
        with browser(1280, 900, "--ignore-certificate-errors") as window:
            window.open(f"{proxy.url}/wgmap/")
            window.wait_for("#token")
            return window.run(SECOND_PAGE, proxy.tokens["read"])

    assert await asyncio.to_thread(second_peer) == "a2"

"""Every route answers invalid input with a problem document, and changes nothing."""

import re
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import patch

import aiohttp
import pytest

from support.builders import state_machine
from support.builders.admin_cluster import Cluster, serving
from wgmap_cluster.admin.api.caller import Caller
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.admin.http.server import LOGGED_LINES

BODIES = {
    "nothing": b"",
    "null": b"null",
    "a list": b"[]",
    "a number": b"1",
    "a text": b'"x"',
    "half of it": b'{"name": "b1"',
    "no UTF-8": b"\xff\xfe",
    "half a character": b'{"\\ud800": 1}',
    "deep": b"[" * 10_000,
    "a number of 5000 digits": b'{"name": ' + b"1" * 5000 + b"}",
    "no number": b'{"name": NaN}',
    "an unknown key": b'{"frobnicate": 1}',
    "too much": b" " * (1 << 17),
}
# Input that no route accepts; in a path, only the name is unknown.
WRONG_VALUES = ("x=1", "tenant=X", "limit=-1", "since=1e3", "follow=2", "encrypt_to=x")


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with serving(tmp_path / "admin.sock") as cluster:
        await cluster.apply(state_machine.enrol("a1", 1, "10.66.1.0/24"))
        yield cluster


@pytest.fixture
async def http(cluster: Cluster) -> AsyncIterator[aiohttp.ClientSession]:
    connector = aiohttp.UnixConnector(str(cluster.socket))
    async with aiohttp.ClientSession("http://localhost", connector=connector) as session:
        yield session


def path(route: Route) -> str:
    return re.sub(r"\{(\w+)\}", lambda at: "1" if at[1] == "tenant" else "a1", route.path)


async def assert_refused(
    cluster: Cluster, http: aiohttp.ClientSession, method: str, where: str, body: bytes | None
) -> None:
    before = cluster.machine.copies()
    async with http.request(method, where, data=body) as response:
        context = f"{method} {where} {body!r:.40}: {response.status}"
        assert 400 <= response.status < 500, context
        assert response.content_type == "application/problem+json", context
        assert (await response.json())["detail"], context
    assert cluster.machine.copies() == before, context


@pytest.mark.parametrize("body", BODIES.values(), ids=BODIES)
async def test_an_invalid_body_gets_4xx_on_every_route_and_changes_nothing(
    cluster: Cluster, http: aiohttp.ClientSession, body: bytes
) -> None:
    routes = cluster.api.routes()
    with_body = [route for route in routes if route.hints.keys() & {"body", "chunks"}]
    assert len(with_body) >= 6
    for route in with_body:
        # A restore is a line of JSON, and then the backup.
        data = body.replace(b"\n", b"") + b"\n" if "chunks" in route.hints else body
        await assert_refused(cluster, http, route.method, path(route), data)


@pytest.mark.parametrize("query", WRONG_VALUES)
async def test_an_invalid_query_gets_4xx_on_every_get_route(
    cluster: Cluster, http: aiohttp.ClientSession, query: str
) -> None:
    for route in cluster.api.routes():
        if route.method == "GET" and route.path != "/v1/openapi.json":
            await assert_refused(cluster, http, "GET", f"{path(route)}?{query}", None)


@pytest.mark.slow
async def test_an_internal_error_hides_its_cause_from_the_client_and_is_logged_rate_limited(
    http: aiohttp.ClientSession, caplog: pytest.LogCaptureFixture
) -> None:
    _, burst = LOGGED_LINES
    with patch.object(Caller, "find_peer", side_effect=RuntimeError("the cause")):
        for _ in range(2 * burst):
            async with http.get("/v1/peers/a1") as response:
                assert response.status == 500
                assert "the cause" not in await response.text()
    assert burst <= caplog.text.count("RuntimeError: the cause") < 2 * burst

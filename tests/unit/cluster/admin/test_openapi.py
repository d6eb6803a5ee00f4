"""The OpenAPI description is a valid document, has every route, and fits real responses."""

import json
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import jsonschema_rs
import pytest
from aiohttp import ClientResponse, web

from support.builders import state_machine
from support.builders.admin_cluster import found
from support.builders.tls_api import MACHINE_HEADERS, Opened, opening
from wgmap.limits.token_bucket import Rate
from wgmap.wg.keys import PublicKey
from wgmap_cluster.admin.api import openapi
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.admin.http import auth, ui_files
from wgmap_cluster.admin.http.server import make_app
from wgmap_cluster.state.rows import Role

# HTTP's own headers, and those that the description names once for all responses.
GENERAL_HEADERS = {
    *("Connection", "Content-Length", "Content-Type", "Date", "Server", "Transfer-Encoding"),
    *("Cache-Control", "X-Content-Type-Options"),
}
PARAMETERS = {
    "name": "a1",
    "tenant": "default",
    "address": "10.66.1.1",
    "length": 32,
    "gateway": "edge",
    "seat": 1,
}


@pytest.fixture
async def routes(tmp_path: Path) -> list[Route]:
    cluster = await found(tmp_path / "admin.sock")
    return cluster.api.routes()


async def test_the_document_describes_exactly_the_served_routes(tmp_path: Path) -> None:
    api = (await found(tmp_path / "admin.sock")).api
    routes = api.routes()
    served = {
        (route.method, route.resource.canonical)
        for route in make_app(routes, api).router.routes()
        if route.resource is not None and route.resource.canonical not in ui_files.FILES
    }
    document = openapi.document(routes)
    described = {
        (method.upper(), path) for path, item in document["paths"].items() for method in item
    }
    assert served == described
    make_app([*routes, Route("PUT", "/v1/new", _nothing, Role.READ)], api)
    assert len(described) > 20


async def _nothing(_request: web.Request) -> web.Response:
    """Do nothing."""
    return web.Response()


async def test_every_schema_reference_resolves(routes: list[Route]) -> None:
    document = openapi.document(routes)
    text = str(document)
    named = set(re.findall(r"#/components/schemas/(\w+)", text))
    assert named <= set(document["components"]["schemas"])
    assert {"PeerView", "Problem", "StatusView"} <= named
    for path, item in document["paths"].items():
        for operation in item.values():
            assert operation["summary"].endswith((".", ";")) or operation["summary"], path
            assert operation["x-role"] in {"read", "operate", "admin", "gateway", "owner"}


async def test_write_routes_and_backups_need_more_than_the_read_role(routes: list[Route]) -> None:
    for route in routes:
        if route.method != "GET":
            assert route.role is not Role.READ, route.path
    assert {route.role for route in routes if route.path == "/v1/backup"} == {Role.ADMIN}


class Checker:
    """Sends requests to a server, and compares each response with the description."""

    def __init__(self, opened: Opened) -> None:
        self.opened = opened
        self.document = openapi.document(opened.cluster.api.routes())
        self.seen_headers: set[str] = set()

    async def ask(self, method: str, path: str, token: str = "", **more: Any) -> ClientResponse:
        """``path`` is a route's own, with its placeholders. The default token is an admin's."""
        async with (
            self.opened.session(token or self.opened.tokens["admin"]) as session,
            session.request(method, path.format(**PARAMETERS), **more) as response,
        ):
            body = await response.read()
        described = self.document["paths"][path][method.lower()]["responses"][str(response.status)]
        self._check_headers(response, set(described.get("headers", ())))
        if body:
            schema = described["content"][response.content_type]["schema"]
            if response.content_type == "application/jsonl":
                self.validate([json.loads(line) for line in body.splitlines()], schema)
            elif response.content_type.endswith("json"):
                self.validate(json.loads(body), schema)
        return response

    def _check_headers(self, response: ClientResponse, described: set[str]) -> None:
        sent = set(response.headers) - GENERAL_HEADERS
        assert {name.lower() for name in sent} <= {name.lower() for name in described}, response
        for name in described:
            header = self.document["components"]["headers"][name]
            if value := response.headers.get(name):
                is_number = header["schema"]["type"] == "integer"
                self.validate(int(value) if is_number else value, header["schema"])
                self.seen_headers.add(name)
            else:
                assert not header.get("required"), (name, response)

    def validate(self, value: Any, schema: dict[str, Any]) -> None:
        jsonschema_rs.validate(schema | {"components": self.document["components"]}, value)


@pytest.fixture
async def checker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Checker]:
    monkeypatch.setattr(auth, "FAILURES", Rate(per_s=1e-6, burst=1))
    async with opening(tmp_path) as opened:
        for number in (1, 2):
            enrolment = state_machine.enrol(f"a{number}", number, f"10.66.1.{number}/32")
            await opened.cluster.apply(enrolment)
        yield Checker(opened)


async def test_real_responses_have_the_described_headers_and_bodies(checker: Checker) -> None:
    key = str(PublicKey(state_machine.key(5)))
    gateway = {"name": "edge", "address": "192.0.2.100", "key": key}
    assert (await checker.ask("POST", "/v1/gateways", json=gateway)).status == 201
    assert (await checker.ask("PATCH", "/v1/peers/{name}", json={"tags": ["a"]})).status == 200
    for path, item in checker.document["paths"].items():
        if "get" in item:
            await checker.ask("GET", path)
    await checker.ask("GET", "/v1/peers", params={"limit": 1})

    polled = "/v1/gateways/{gateway}/seats/{seat}/tenants"
    etag = (await checker.ask("GET", polled, headers=MACHINE_HEADERS)).headers["ETag"]
    assert (
        await checker.ask("GET", polled, headers=MACHINE_HEADERS | {"If-None-Match": etag})
    ).status == 304
    for status in (401, 429):
        assert (await checker.ask("GET", "/v1/peers", "wrong")).status == status
    assert checker.seen_headers == set(checker.document["components"]["headers"])


async def test_streamed_events_match_the_event_schema(checker: Checker) -> None:
    success = checker.document["paths"]["/v1/events"]["get"]["responses"]["200"]
    schema = success["content"]["application/jsonl"]["schema"]["items"]
    opened = checker.opened
    async with (
        opened.session(opened.tokens["read"]) as session,
        session.get("/v1/events?follow=1") as stream,
    ):
        await opened.cluster.apply(state_machine.enrol("late", 3, "10.66.1.3/32"))
        events = (json.loads(line) async for line in stream.content if line.strip())
        while (event := await anext(events))["subject"] != "late":
            checker.validate(event, schema)
        await events.aclose()
    checker.validate(event, schema)
    assert set(event) == set(checker.document["components"]["schemas"]["EventView"]["required"])

"""Authorization: every route, method and role is compared with a handwritten table.

A new route fails these tests until its permitted roles are added to the table.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import ExitStack, suppress
from http import HTTPMethod
from pathlib import Path
from urllib.parse import urljoin

import pytest
from aiohttp import ClientSession, TCPConnector, UnixConnector

from support.builders import state_machine
from support.builders.tls_api import Opened, opening
from support.processes.ui_proxy import proxied
from wgmap_cluster.admin.http import auth
from wgmap_cluster.admin.http.server import make_app
from wgmap_cluster.state.rows import Role

ANYBODY = (None, "read", "operate", "admin")  # None: no token
READERS = ("read", "operate", "admin")
OPERATORS = ("operate", "admin")
ADMINS = ("admin",)
FILES = (
    "/ /index.html /style.css /api.js /app.js /charts.js /cluster.js /contacts.js /dom.js"
    " /panel.js /retry.js /rows.js /tables.js /timeline.js"
)
# The permitted roles, and the status that they get. Requests have no body, so routes that need one
# answer 400; a1 is a peer, but neither a server nor an invitation.
ALLOWED: dict[tuple[str, str], tuple[tuple[str | None, ...], int]] = {
    **{("GET", path): (ANYBODY, 200) for path in FILES.split()},
    ("GET", "/v1/audit"): (READERS, 200),
    ("GET", "/v1/backup"): (ADMINS, 200),
    ("GET", "/v1/contacts"): (READERS, 200),
    ("GET", "/v1/counters"): (READERS, 200),
    ("GET", "/v1/digest"): (READERS, 200),
    ("GET", "/v1/events"): (READERS, 200),
    ("GET", "/v1/history"): (READERS, 200),
    ("POST", "/v1/imports"): (OPERATORS, 400),
    ("GET", "/v1/instances"): (READERS, 200),
    ("GET", "/v1/instances/{instance}"): (READERS, 200),
    ("PATCH", "/v1/instances/{instance}"): (ADMINS, 400),
    ("GET", "/v1/invitations"): (READERS, 200),
    ("POST", "/v1/invitations"): (OPERATORS, 400),
    ("DELETE", "/v1/invitations/{invitation}"): (OPERATORS, 404),
    ("POST", "/v1/leader"): (ADMINS, 400),
    ("GET", "/v1/mappings"): (READERS, 200),
    ("GET", "/v1/mappings/{instance}/{address}/{length}"): (READERS, 404),
    ("GET", "/v1/openapi.json"): (READERS, 200),
    ("GET", "/v1/peers"): (READERS, 200),
    ("POST", "/v1/peers"): (OPERATORS, 400),
    ("GET", "/v1/peers/{name}"): (READERS, 200),
    ("PATCH", "/v1/peers/{name}"): (OPERATORS, 400),
    ("POST", "/v1/peers/{name}/revoke"): (OPERATORS, 200),
    ("GET", "/v1/resolve"): (READERS, 400),
    ("POST", "/v1/restore"): (ADMINS, 400),
    ("GET", "/v1/revocations"): (READERS, 200),
    ("GET", "/v1/servers"): (READERS, 200),
    ("POST", "/v1/server-invitations"): (ADMINS, 400),
    ("DELETE", "/v1/servers/{name}"): (ADMINS, 404),
    ("GET", "/v1/status"): (READERS, 200),
    ("GET", "/v1/test-alert"): (READERS, 200),
    ("POST", "/v1/test-alert"): (OPERATORS, 409),  # this server has no metrics
}
UNKNOWN_PATH = "/v1/unknown"
# CONNECT names a host instead of a path (RFC 9110, 9.3.6), and has a test of its own.
METHODS = (*(method.value for method in HTTPMethod if method != "CONNECT"), "PROPFIND")
PARAMETERS = {"name": "a1", "invitation": "a1", "instance": 0, "address": "10.66.1.1", "length": 32}


@pytest.fixture
async def opened(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Opened]:
    monkeypatch.setattr(auth, "REQUESTS", (1.0, 10_000))
    monkeypatch.setattr(auth, "FAILURES", (1.0, 10_000))
    async with opening(tmp_path) as made:
        await made.cluster.apply(state_machine.enrol("a1", 1, "10.66.1.1/32"))
        yield made


def routed(opened: Opened) -> set[tuple[str, str]]:
    """Return the method and path of every route in the router."""
    router = make_app(opened.cluster.api.routes(), "ms1").router
    return {(route.method, route.resource.canonical) for route in router.routes() if route.resource}


def expected_status(method: str, path: str, role: str | None) -> int:
    allowed, status = ALLOWED.get((method, path), ((), 0))
    if role in allowed:
        return status
    if role is None:
        return 401
    if allowed:
        return 403
    return 404 if path == UNKNOWN_PATH else 405


async def raw_status(opened: Opened, method: str, target: str) -> int:
    """Send a reader's request as written: an HTTP library would refuse or change it."""
    reader, writer = await asyncio.open_connection("127.0.0.1", opened.port, ssl=opened.trusting)
    token = opened.tokens["read"]
    writer.write(f"{method} {target} HTTP/1.0\r\nAuthorization: Bearer {token}\r\n\r\n".encode())
    answer = await reader.read()
    writer.close()
    with suppress(OSError):
        await writer.wait_closed()
    return int(answer.split()[1])


async def wrong_answers(opened: Opened, session: ClientSession, role: str | None) -> list[str]:
    """Try every method on every path; describe each answer that differs from the table."""
    wrong = []
    for path in sorted({UNKNOWN_PATH, *(path for _, path in routed(opened))}):
        for method in METHODS:
            async with session.request(method, path.format(**PARAMETERS)) as response:
                await response.read()
            if response.status != expected_status(method, path, role):
                wrong.append(f"{method} {path}: {response.status}")
    return wrong


async def test_the_router_has_the_routes_of_the_table_and_no_others(opened: Opened) -> None:
    assert routed(opened) == set(ALLOWED)


@pytest.mark.parametrize("role", [None, *(role.name.lower() for role in Role)])
async def test_every_route_method_and_role_over_tcp(opened: Opened, role: str | None) -> None:
    headers = {"Wgmap-Role": "admin"}  # it must count on the socket only
    if role is not None:
        headers["Authorization"] = f"Bearer {opened.tokens[role]}"
    connector = TCPConnector(ssl=opened.trusting)
    async with ClientSession(opened.url, connector=connector, headers=headers) as session:
        assert await wrong_answers(opened, session, role) == []


async def test_every_route_and_method_on_the_socket(opened: Opened) -> None:
    connector = UnixConnector(str(opened.cluster.socket))
    async with ClientSession("http://localhost", connector=connector) as session:
        assert await wrong_answers(opened, session, "admin") == []
        for unknown in ("", "root"):
            async with session.get("/v1/status", headers={"Wgmap-Role": unknown}) as response:
                assert response.status == 400


@pytest.mark.parametrize(("options", "role"), [((), "operate"), (("--read-only",), "read")])
async def test_every_route_and_method_through_the_web_ui(
    opened: Opened, options: tuple[str, ...], role: str
) -> None:
    stack = ExitStack()
    try:
        # In threads, because the command talks to the server of this event loop.
        running = proxied(opened.cluster.socket, *options)
        proxy = await asyncio.to_thread(stack.enter_context, running)
        url = urljoin(proxy.address, "/")
        async with ClientSession(url, headers={"Wgmap-Role": "admin"}) as session:
            assert await wrong_answers(opened, session, None) == []
            session.headers["Authorization"] = f"Bearer {proxy.sign_in()}"
            assert await wrong_answers(opened, session, role) == []
    finally:
        await asyncio.to_thread(stack.close)


async def test_other_spellings_of_a_request_give_a_reader_no_backup(opened: Opened) -> None:
    for method, target in (
        ("GET", "/v1/%62ackup"),
        ("GET", "/v1/backup/"),
        ("GET", "//v1/backup"),
        ("GET", "/app.js/../v1/backup"),
        ("GET", "https://ms1/v1/backup"),
        ("get", "/v1/backup"),
        ("CONNECT", "/v1/backup"),
        ("CONNECT", "ms1:443"),
        ("OPTIONS", "*"),
    ):
        assert await raw_status(opened, method, target) in {400, 403, 404, 405}, target
    assert await raw_status(opened, "GET", "https://ms1/v1/%73tatus") == 200


async def test_no_answer_to_a_reader_holds_a_secret(opened: Opened) -> None:
    secret = "shared-with-a-router"
    router = {"name": "r1", "prefixes": ["10.66.2.0/24"], "control_address": "192.0.2.9"}
    operator = opened.tokens["operate"]
    await opened.ask("POST", "/v1/peers", operator, json={**router, "lisp_key": secret})
    _, invited = await opened.ask("POST", "/v1/invitations", operator, json={})
    answers = ""
    for method, path in routed(opened):
        if method == "GET":
            target = path.format(**{**PARAMETERS, "name": "r1"})
            answers += await opened.text(target, opened.tokens["read"])
    assert "192.0.2.9" in answers
    assert invited["id"] in answers
    for hidden in (secret, invited["invitation"], *opened.tokens.values()):
        assert hidden not in answers

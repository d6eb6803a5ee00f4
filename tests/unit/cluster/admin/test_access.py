"""Authorization: every route, method, role and scope is compared with handwritten tables.

A new route fails these tests until the tables say who may use it, what a tenant could try with it,
and, if it changes something, how a repetition is answered.
"""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import ExitStack, suppress
from http import HTTPMethod
from pathlib import Path
from typing import TypeAlias
from urllib.parse import quote, urljoin

import pytest
from aiohttp import ClientSession, TCPConnector, UnixConnector
from msgspec.structs import replace

from support.builders import groups, state_machine
from support.builders.state_machine import ORIGIN
from support.builders.tls_api import MACHINE_HEADERS, Opened, issue, opening
from support.processes.ui_proxy import proxied
from wgmap.identifiers import TenantId
from wgmap.limits.token_bucket import Rate
from wgmap.wg.keys import PublicKey
from wgmap_cluster.admin.api import policies
from wgmap_cluster.admin.api.bills import parse_month
from wgmap_cluster.admin.http import auth, ui_files
from wgmap_cluster.admin.http.server import make_app
from wgmap_cluster.admin.tokens import ROLES
from wgmap_cluster.state.commands import CloseMonth, DeletePeer, DeleteTenant, Join, Note, Revoke
from wgmap_cluster.state.rows import Audit, Role, Row, table_of

ANYBODY = (None, "gateway", "read", "operate", "admin")  # None: no token
READERS = ("read", "operate", "admin")
OPERATORS = ("operate", "admin")
ADMINS = ("admin",)
# The permitted roles, their status, and that of a tenant's token with such a role. Requests have no
# body, so routes that need one answer 400; a1 is a peer, but nothing else. The token with the role
# gateway is not for the gateway in the path; cli/test_gateways.py has one that is.
ALLOWED: dict[tuple[str, str], tuple[tuple[str | None, ...], int, int]] = {
    **{
        ("GET", path): (ANYBODY, 200, 200) if file.exists() else (ANYBODY, 404, 404)
        for path, file in ui_files.FILES.items()
    },
    ("GET", "/v1/audit/search"): (READERS, 200, 200),
    ("GET", "/v1/audit"): (READERS, 200, 200),
    ("GET", "/v1/backup"): (ADMINS, 200, 403),
    ("POST", "/v1/certificates"): (OPERATORS, 400, 400),
    ("POST", "/v1/confirm-upgrade"): (ADMINS, 200, 403),
    ("GET", "/v1/contacts"): (READERS, 200, 403),
    ("GET", "/v1/counters"): (READERS, 200, 403),
    ("POST", "/v1/devices"): (OPERATORS, 400, 400),
    ("GET", "/v1/devices/{name}"): (READERS, 404, 404),
    ("POST", "/v1/devices/{name}/lock"): (OPERATORS, 404, 404),
    ("POST", "/v1/devices/{name}/unlock"): (OPERATORS, 400, 400),
    ("GET", "/v1/my/devices"): ((), 403, 403),  # only for owners: test_owners.py
    ("POST", "/v1/my/devices/{name}/key"): ((), 403, 403),
    ("POST", "/v1/my/devices/{name}/lock"): ((), 403, 403),
    ("POST", "/v1/my/devices/{name}/unlock"): ((), 403, 403),
    ("GET", "/v1/digest"): (READERS, 200, 403),
    ("GET", "/v1/events"): (READERS, 200, 200),
    ("GET", "/v1/fleet"): (READERS, 200, 200),
    ("GET", "/v1/gateways"): (READERS, 200, 403),
    ("POST", "/v1/gateways"): (ADMINS, 400, 403),
    ("GET", "/v1/gateways/{gateway}"): (READERS, 404, 403),
    ("PATCH", "/v1/gateways/{gateway}"): (ADMINS, 400, 403),
    ("DELETE", "/v1/gateways/{gateway}"): (ADMINS, 404, 403),
    ("GET", "/v1/gateways/{gateway}/seats/{seat}/tenants"): (ADMINS, 404, 403),
    ("POST", "/v1/gateways/{gateway}/seats/{seat}"): (ADMINS, 400, 403),
    ("GET", "/v1/groups"): (READERS, 200, 200),
    ("POST", "/v1/groups"): (OPERATORS, 400, 400),
    ("GET", "/v1/groups/{name}"): (READERS, 404, 404),
    ("PATCH", "/v1/groups/{name}"): (OPERATORS, 400, 400),
    ("GET", "/v1/history"): (READERS, 200, 403),
    ("POST", "/v1/imports"): (OPERATORS, 400, 400),
    ("POST", "/v1/imports/rows"): (OPERATORS, 400, 400),
    ("GET", "/v1/tenants"): (READERS, 200, 200),
    ("POST", "/v1/tenants"): (ADMINS, 400, 403),
    ("GET", "/v1/tenants/{tenant}"): (READERS, 200, 200),
    ("PATCH", "/v1/tenants/{tenant}"): (ADMINS, 400, 403),
    ("DELETE", "/v1/tenants/{tenant}"): (ADMINS, 409, 403),  # it has a peer
    ("POST", "/v1/tenants/{tenant}/erase"): (ADMINS, 409, 403),  # it exists
    ("DELETE", "/v1/tenants/{tenant}/handoff"): (ADMINS, 200, 403),
    ("POST", "/v1/tenants/{tenant}/resume"): (OPERATORS, 200, 403),
    ("POST", "/v1/tenants/{tenant}/suspend"): (OPERATORS, 200, 403),
    ("GET", "/v1/invitations"): (READERS, 200, 200),
    ("DELETE", "/v1/invitations"): (OPERATORS, 400, 400),
    ("POST", "/v1/invitations"): (OPERATORS, 400, 400),
    ("DELETE", "/v1/invitations/{invitation}"): (OPERATORS, 404, 404),
    ("POST", "/v1/leader"): (ADMINS, 400, 403),
    ("GET", "/v1/mappings"): (READERS, 200, 200),
    ("GET", "/v1/mappings/{tenant}/{address}/{length}"): (READERS, 404, 404),
    ("GET", "/v1/openapi.json"): (READERS, 200, 200),
    ("GET", "/v1/peers"): (READERS, 200, 200),
    ("POST", "/v1/peers"): (OPERATORS, 400, 400),
    ("GET", "/v1/peers/{name}"): (READERS, 200, 200),
    ("PATCH", "/v1/peers/{name}"): (OPERATORS, 400, 400),
    ("DELETE", "/v1/peers/{name}"): (OPERATORS, 200, 200),
    ("POST", "/v1/peers/{name}/diff"): (OPERATORS, 400, 400),
    ("GET", "/v1/peers/{name}/inspection"): (READERS, 200, 200),
    ("POST", "/v1/peers/{name}/resume"): (OPERATORS, 200, 200),
    ("POST", "/v1/peers/{name}/revoke"): (OPERATORS, 200, 200),
    ("POST", "/v1/peers/{name}/suspend"): (OPERATORS, 200, 200),
    ("POST", "/v1/placements"): (OPERATORS, 400, 400),
    ("GET", "/v1/policy"): (READERS, 200, 200),
    ("PUT", "/v1/policy"): (OPERATORS, 400, 400),
    ("DELETE", "/v1/policy"): (OPERATORS, 200, 200),
    ("POST", "/v1/policy/diff"): (OPERATORS, 400, 400),
    ("GET", "/v1/policy/why"): (READERS, 400, 400),
    ("GET", "/v1/resolve"): (READERS, 400, 400),
    ("POST", "/v1/restore"): (ADMINS, 400, 403),
    ("GET", "/v1/revocations"): (READERS, 200, 200),
    ("GET", "/v1/servers"): (READERS, 200, 403),
    ("POST", "/v1/server-invitations"): (ADMINS, 400, 403),
    ("DELETE", "/v1/servers/{name}"): (ADMINS, 404, 403),
    ("GET", "/v1/status"): (READERS, 200, 403),
    ("GET", "/v1/tokens"): (ADMINS, 200, 403),
    ("POST", "/v1/tokens"): (ADMINS, 400, 403),
    ("POST", "/v1/resume-tokens"): (ADMINS, 400, 403),
    ("DELETE", "/v1/tokens/{name}"): (ADMINS, 404, 403),
    ("GET", "/v1/usage"): (READERS, 200, 200),
    ("GET", "/v1/usage/csv"): (READERS, 200, 200),
    ("GET", "/v1/usage/devices"): (READERS, 200, 200),
    ("GET", "/v1/usage/months"): (READERS, 200, 200),
    ("GET", "/v1/whoami"): (READERS, 200, 200),
}
OWN = TenantId(7)  # the tenant of a1, and of the tenants' tokens
OTHER = TenantId(8)
UNKNOWN_PATH = "/v1/unknown"
# CONNECT names a host instead of a path (RFC 9110, 9.3.6), and has a test of its own.
METHODS = (*(method.value for method in HTTPMethod if method != "CONNECT"), "PROPFIND")
PARAMETERS = {
    "name": "a1",
    "invitation": "a1",
    "tenant": "own",
    "address": "10.66.1.1",
    "length": 32,
    "gateway": "a1",
    "seat": 1,
}


@pytest.fixture
async def opened(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Opened]:
    monkeypatch.setattr(auth, "REQUESTS", Rate(per_s=1.0, burst=10_000))
    monkeypatch.setattr(auth, "TENANT_REQUESTS", Rate(per_s=1.0, burst=10_000))
    monkeypatch.setattr(policies, "TENANT_RATE", Rate(per_s=1.0, burst=10_000))
    monkeypatch.setattr(auth, "FAILURES", Rate(per_s=1.0, burst=10_000))
    async with opening(tmp_path) as made:
        await made.cluster.set_tenant(OWN, name="own")
        await enrol_a1(made)
        yield made


async def enrol_a1(opened: Opened) -> None:
    """Enrol a1 with a new key, unless it is enrolled and not revoked."""
    cluster = opened.cluster
    if not cluster.machine.state.peer_counts[OWN]:
        key_number = 1000 + cluster.log.index
        await cluster.apply(state_machine.enrol("a1", key_number, "10.66.1.1/32", tenant=OWN))


def routed(opened: Opened) -> set[tuple[str, str]]:
    """Return the method and path of every route in the router."""
    router = make_app(opened.cluster.api.routes(), opened.cluster.api).router
    return {(route.method, route.resource.canonical) for route in router.routes() if route.resource}


def expected_status(method: str, path: str, role: str | None, *, is_tenant: bool) -> int:
    allowed, status, status_of_tenant = ALLOWED.get((method, path), ((), 0, 0))
    if role in allowed:
        return status_of_tenant if is_tenant else status
    if role is None:
        return 401
    if (method, path) in ALLOWED:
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


async def wrong_statuses(
    opened: Opened, session: ClientSession, role: str | None, *, is_tenant: bool = False
) -> list[str]:
    """Try every method on every path; describe each answer that differs from the table."""
    wrong = []
    for path in sorted({UNKNOWN_PATH, *(path for _, path in routed(opened))}):
        for method in METHODS:
            await enrol_a1(opened)
            async with session.request(method, path.format(**PARAMETERS)) as response:
                await response.read()
            if response.status != expected_status(method, path, role, is_tenant=is_tenant):
                wrong.append(f"{method} {path}: {response.status}")
    return wrong


async def test_the_router_has_exactly_the_routes_of_the_authorization_table(opened: Opened) -> None:
    assert routed(opened) == set(ALLOWED)
    assert {file.suffix for file in ui_files.FILES.values()} == {".html", ".css", ".js"}


@pytest.mark.slow
@pytest.mark.parametrize("role", [None, *ROLES])
async def test_over_tcp_each_role_may_use_only_its_permitted_routes(
    opened: Opened, role: str | None
) -> None:
    headers = {"Wgmap-Role": "admin"}  # Only the unix socket may honour this header.
    if role is not None:
        headers["Authorization"] = f"Bearer {opened.tokens[role]}"
    connector = TCPConnector(ssl=opened.trusting)
    async with ClientSession(opened.url, connector=connector, headers=headers) as session:
        assert await wrong_statuses(opened, session, role) == []


async def test_without_a_token_every_route_but_the_ui_files_is_unauthorized(opened: Opened) -> None:
    async with ClientSession(opened.url, connector=TCPConnector(ssl=opened.trusting)) as session:
        for method, path in routed(opened):
            status, _, _ = await answer(session, (method, path.format(**PARAMETERS), None))
            assert status == expected_status(method, path, None, is_tenant=False), (method, path)


@pytest.mark.slow
@pytest.mark.parametrize("role", ROLES.values())
async def test_a_tenants_token_may_use_only_its_permitted_routes(
    opened: Opened, role: Role
) -> None:
    async with opened.session(await issue(opened.cluster, "tenant", role, OWN)) as session:
        assert await wrong_statuses(opened, session, role.name.lower(), is_tenant=True) == []


async def test_the_unix_socket_grants_admin_and_rejects_unknown_roles(opened: Opened) -> None:
    connector = UnixConnector(str(opened.cluster.socket))
    async with ClientSession("http://localhost", connector=connector) as session:
        assert await wrong_statuses(opened, session, "admin") == []
        for unknown in ("", "root"):
            async with session.get("/v1/status", headers={"Wgmap-Role": unknown}) as response:
                assert response.status == 400


@pytest.mark.slow
@pytest.mark.parametrize(("options", "role"), [((), "operate"), (("--read-only",), "read")])
async def test_the_ui_proxy_needs_a_sign_in_and_grants_only_its_configured_role(
    opened: Opened, options: tuple[str, ...], role: str
) -> None:
    stack = ExitStack()
    try:
        # In threads, because the command talks to the server of this event loop.
        running = proxied(opened.cluster.socket, *options)
        proxy = await asyncio.to_thread(stack.enter_context, running)
        url = urljoin(proxy.address, "/")
        async with ClientSession(url, headers={"Wgmap-Role": "admin"}) as session:
            assert await wrong_statuses(opened, session, None) == []
            session.headers["Authorization"] = f"Bearer {proxy.sign_in()}"
            assert await wrong_statuses(opened, session, role) == []
    finally:
        await asyncio.to_thread(stack.close)


async def test_url_and_method_tricks_do_not_let_the_read_role_fetch_a_backup(
    opened: Opened,
) -> None:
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


@pytest.mark.slow
async def test_no_response_to_the_read_role_contains_a_secret(opened: Opened) -> None:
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


# Tenants.

Request: TypeAlias = tuple[str, str, object]  # the method, the target and the body
OTHER_KEY = str(PublicKey(state_machine.key(2)))
NEW_KEY = str(PublicKey(state_machine.key(5)))
NEW_PEER = {"name": "b1", "prefixes": ["10.66.5.5/32"], "control_key": NEW_KEY}
NEW_GROUP = {
    "name": "gw",
    "prefixes": ["10.66.6.0/24"],
    "address": "192.0.2.6",
    "gateway_key": str(PublicKey(state_machine.key(6))),
}
NEW_GATEWAY = {"name": "edge", "address": "192.0.2.100", "key": NEW_KEY}
NEW_PLACEMENT = {
    **dict.fromkeys(("key", "signer", "salt", "group_key"), NEW_KEY),
    "certificates": [NEW_KEY] * 3,
}
NEW_DEVICE = {"name": "d1", "key": str(PublicKey(state_machine.key(7)))}
POLICY = 'rules.all = { from = ["secret"], to = ["*"], ports = ["*"] }'
OTHER_TENANTS = ("other", "default")
IN_OTHER = ("", *(f"?tenant={tenant}" for tenant in OTHER_TENANTS))
SEARCHES = ("secret", "10.66.2.1", "10.66.0.0/16", "192.0.2.11", quote(OTHER_KEY, safe=""))
FILTERS = (*IN_OTHER, *(f"?search={search}" for search in SEARCHES))
# For each route of tenants, the targets and bodies that aim at another tenant's objects. "~" stands
# for the route's path, and "{id}" for the other tenant's invitation.
PROBES: dict[tuple[str, str], list[tuple[str, object]]] = {
    **{
        ("GET", f"/v1/{name}"): [(f"~{query}", None) for query in IN_OTHER]
        for name in ("events", "fleet", "groups", "invitations", "usage/devices", "usage/months")
    },
    **{("GET", f"/v1/{name}"): [("~", None)] for name in ("openapi.json", "revocations", "whoami")},
    ("DELETE", "/v1/invitations"): [("~?person=ada", None)],
    ("GET", "/v1/tenants"): [("~", None), ("~?search=other", None)],
    ("GET", "/v1/audit/search"): [(f"~{query}", None) for query in (*IN_OTHER, "?search=e")],
    **{
        ("GET", f"/v1/usage{part}"): [
            (f"~{query}", None) for query in (*IN_OTHER, "?month=2026-12&tenant=other")
        ]
        for part in ("", "/csv")
    },
    ("GET", "/v1/audit"): [(f"~{query}", None) for query in (*IN_OTHER, "?since_time=0")],
    ("GET", "/v1/tenants/{tenant}"): [(f"/v1/tenants/{each}", None) for each in OTHER_TENANTS],
    ("GET", "/v1/mappings"): [(f"~{query}", None) for query in (*FILTERS, "?limit=0")],
    ("GET", "/v1/mappings/{tenant}/{address}/{length}"): [
        (f"/v1/mappings/{tenant}/10.66.2.1/32", None) for tenant in (*OTHER_TENANTS, "own")
    ],
    ("GET", "/v1/resolve"): [
        (f"~?eid=10.66.2.1&tenant={tenant}", None) for tenant in (*OTHER_TENANTS, "own")
    ],
    ("GET", "/v1/peers"): [
        (f"~{query}", None)
        for query in (
            *FILTERS,
            "?limit=1",
            "?tag=secret",
            "?online=1",
            "?state=revoked",
            "?kind=device",
            "?group=gate",
            "?search=10.66.8.2",
        )
    ],
    ("GET", "/v1/groups/{name}"): [(f"/v1/groups/gate{query}", None) for query in IN_OTHER],
    ("PATCH", "/v1/groups/{name}"): [
        (f"/v1/groups/gate{query}", {"exit": True}) for query in IN_OTHER
    ],
    ("POST", "/v1/placements"): [("~", NEW_PLACEMENT | {"tenant": each}) for each in OTHER_TENANTS],
    ("POST", "/v1/groups"): [("~", NEW_GROUP | {"tenant": each}) for each in OTHER_TENANTS],
    ("GET", "/v1/devices/{name}"): [(f"/v1/devices/phone{query}", None) for query in IN_OTHER],
    **{
        ("POST", f"/v1/devices/{{name}}/{action}"): [
            (f"/v1/devices/phone/{action}{query}", {}) for query in IN_OTHER
        ]
        for action in ("lock", "unlock")
    },
    ("POST", "/v1/devices"): [
        ("~", NEW_DEVICE | {"group": "gate"}),
        *(("~", NEW_DEVICE | {"tenant": each}) for each in OTHER_TENANTS),
    ],
    **{
        (method, f"/v1/peers/{{name}}{action}"): [
            (f"/v1/peers/{name}{action}{query}", {"limit": 1} if method == "PATCH" else None)
            for name in ("secret", "a1")
            for query in IN_OTHER
            if (name, query) != ("a1", "") or method == "GET"  # This one is its own.
        ]
        for method, action in (
            ("GET", ""),
            ("GET", "/inspection"),
            ("PATCH", ""),
            ("DELETE", ""),
            ("POST", "/suspend"),
            ("POST", "/resume"),
            ("POST", "/revoke"),
        )
    },
    ("POST", "/v1/peers/{name}/diff"): [
        (f"/v1/peers/secret/diff{query}", {"tags": []}) for query in IN_OTHER
    ],
    ("GET", "/v1/policy"): [(f"~{query}", None) for query in IN_OTHER],
    ("PUT", "/v1/policy"): [(f"~?tenant={each}", {"text": ""}) for each in OTHER_TENANTS],
    ("DELETE", "/v1/policy"): [(f"~?tenant={each}", None) for each in OTHER_TENANTS],
    ("POST", "/v1/policy/diff"): [(f"~{query}", {"text": POLICY}) for query in IN_OTHER],
    ("GET", "/v1/policy/why"): [
        (f"~?source={source}&destination={destination}{query.replace('?', '&')}", None)
        for source, destination in (("a1", "secret"), ("secret", "a1"), ("a1", "10.66.2.1"))
        for query in IN_OTHER
    ],
    ("POST", "/v1/peers"): [
        ("~", NEW_PEER | {"group": "gate"}),
        *(("~", NEW_PEER | {"tenant": each}) for each in OTHER_TENANTS),
    ],
    ("POST", "/v1/imports"): [
        ("~", {"peers": [NEW_PEER | {"tenant": each}]}) for each in OTHER_TENANTS
    ],
    ("POST", "/v1/imports/rows"): [
        ("~", {"rows": [row], "dry_run": is_dry})
        for is_dry in (True, False)
        for each in OTHER_TENANTS
        for row in (
            {"tenant": {"name": each}},
            {"peer": NEW_PEER | {"tenant": each}},
            {"group": NEW_GROUP | {"tenant": each}},
            {"device": NEW_DEVICE | {"name": "phone", "any_key": True, "tenant": each}},
            {"host": {"name": "secret", "tenant": each}},
        )
    ],
    ("POST", "/v1/certificates"): [
        ("~", {"peers": [{"name": "secret", "revision": 0, "certificate": NEW_KEY}], **tenant})
        for tenant in ({}, *({"tenant": each} for each in OTHER_TENANTS))
    ],
    ("POST", "/v1/invitations"): [
        ("~", {"name": "secret", "replace": True}),
        ("~", {"group": "gate"}),
        *(("~", {"tenant": each}) for each in OTHER_TENANTS),
        *(("~", {"name": "a1", "replace": True, "tenant": each}) for each in OTHER_TENANTS),
    ],
    ("DELETE", "/v1/invitations/{invitation}"): [("/v1/invitations/{id}", None)],
}


async def answer(session: ClientSession, request: Request) -> tuple[int, list[object], bytes]:
    """Return the status, all headers but the date, and the body."""
    method, target, body = request
    async with session.request(method, target, json=body, headers=MACHINE_HEADERS) as response:
        headers: list[object] = [item for item in response.headers.items() if item[0] != "Date"]
        return response.status, headers, await response.read()


async def populate_other_tenant(opened: Opened) -> str:
    """Give the other tenant one of everything, and return the ID of its invitation."""
    cluster = opened.cluster
    admin = opened.tokens["admin"]
    await cluster.apply(CloseMonth(parse_month("2026-12"), 0))
    await cluster.set_tenant(OTHER, name="other")
    for name, number in (("secret", 2), ("a1", 3), ("gone", 4)):
        own = f"10.66.{number}.1/32"
        await cluster.apply(state_machine.enrol(name, number, own, tenant=OTHER))
    await cluster.apply(replace(state_machine.register(2, 1, "10.66.2.1/32"), tenant=OTHER))
    await cluster.apply(groups.add(groups.group("gate", "10.66.8.0/24", tenant=OTHER)))
    phone = {"name": "phone", "key": str(PublicKey(state_machine.key(8))), "tenant": "other"}
    assert (await opened.ask("POST", "/v1/devices", admin, json=phone))[0] == 201
    await cluster.apply(Revoke("gone", ORIGIN, tenant=OTHER))
    await cluster.apply(Note("cloned", "a1", "two hosts have its keys", ORIGIN, OTHER))
    await opened.ask("PATCH", "/v1/peers/secret", admin, json={"tags": ["secret"]})
    await opened.ask("PUT", "/v1/policy?tenant=other", admin, json={"text": POLICY})
    _, invited = await opened.ask("POST", "/v1/invitations", admin, json={"tenant": "other"})
    assert len(cluster.machine.state.mappings) == len(cluster.machine.state.revocations) == 1
    return str(invited["id"])


def test_every_route_open_to_tenants_has_a_cross_tenant_probe() -> None:
    is_open = (route for route, (_, _, status) in ALLOWED.items() if status != 403)
    assert set(PROBES) == {route for route in is_open if route[1] not in ui_files.FILES}


async def test_cross_tenant_requests_do_not_reveal_whether_the_other_tenant_exists(
    opened: Opened,
) -> None:
    cluster = opened.cluster
    token = await issue(cluster, "tenant", Role.ADMIN, OWN)
    invitation = await populate_other_tenant(opened)
    requests = [
        (method, target.replace("~", path).replace("{id}", invitation), body)
        for (method, path), probes in PROBES.items()
        for target, body in probes
    ]
    before = cluster.machine.copies()
    async with opened.session(token) as session:
        with_other = [await answer(session, request) for request in requests]
        assert cluster.machine.copies() == before
        for name in ("secret", "a1", "phone", "gate"):
            await cluster.apply(DeletePeer(name, OTHER, ORIGIN))
        await cluster.apply(DeleteTenant(OTHER, ORIGIN))
        assert cluster.machine.state.tenant(OTHER) is None
        for request, earlier in zip(requests, with_other, strict=True):
            assert earlier[0] in (200, 404), request
            assert await answer(session, request) == earlier, request
            # The audit trail outlives a tenant, so equal answers would not show its leak.
            assert b"gone" not in earlier[2] or "openapi" in request[1], request


def rows_of(opened: Opened, tenant: int) -> list[Row]:
    rows = (row for table in opened.cluster.machine.copies() for row in table)
    return [row for row in rows if getattr(row, "tenant", None) == tenant]


async def test_reusing_another_tenants_names_and_addresses_leaves_that_tenant_unchanged(
    opened: Opened,
) -> None:
    token = await issue(opened.cluster, "tenant", Role.ADMIN, OWN)
    await populate_other_tenant(opened)
    before = rows_of(opened, OTHER)
    twin = {"name": "secret", "prefixes": ["10.66.2.1/32"], "control_key": NEW_KEY}
    by_address = {"name": "r1", "prefixes": ["10.66.9.0/24"], "control_address": "192.0.2.9"}
    requests: list[tuple[Request, int]] = [
        (("POST", "/v1/peers", twin), 201),
        (("POST", "/v1/devices", NEW_DEVICE), 400),  # It has no gateway of its own.
        (("PATCH", "/v1/peers/a1", {"group": "gate"}), 404),
        (("POST", "/v1/groups", NEW_GROUP | {"name": "gate", "prefixes": ["10.66.8.0/24"]}), 201),
        (("POST", "/v1/devices", NEW_DEVICE | {"name": "phone"}), 201),
        (("PATCH", "/v1/peers/secret", {"name": "gone"}), 200),
        (("POST", "/v1/invitations", {"name": "secret"}), 200),
        (("PATCH", "/v1/peers/a1", {"move_to": "other"}), 403),
        (("PATCH", "/v1/peers/a1", {"move_to": "missing"}), 403),
        (("PATCH", "/v1/peers/a1", {"allowed_endpoints": ["192.0.2.0/24"]}), 403),
        (("POST", "/v1/invitations", {"allowed_endpoints": ["192.0.2.0/24"]}), 403),
        (("POST", "/v1/peers", by_address), 403),
        (("POST", "/v1/imports", {"peers": [by_address]}), 403),
        (("POST", "/v1/peers/a1/suspend", None), 200),
        (("POST", "/v1/peers/gone/revoke", None), 200),
    ]
    async with opened.session(token) as session:
        for request, status in requests:
            assert (await answer(session, request))[0] == status, request
    # Keys are unique in the cluster, so this conflict is unavoidable. It names no peer.
    _, problem = await opened.ask("PATCH", "/v1/peers/a1", token, json={"control_key": OTHER_KEY})
    assert problem["detail"] == "the control key is taken"
    assert rows_of(opened, OTHER) == before


async def test_a_tenants_stream_has_only_its_own_events(opened: Opened) -> None:
    token = await issue(opened.cluster, "tenant", Role.READ, OWN)
    async with opened.session(token) as session, session.get("/v1/events?follow=1") as stream:
        assert b"started" in await stream.content.readline()
        await populate_other_tenant(opened)
        await opened.cluster.apply(DeletePeer("a1", OWN, ORIGIN))
        line = await anext(line async for line in stream.content if line.strip())
    event = json.loads(line)
    assert (event["event"], event["tenant"]) == ("deleted", "own")


# Idempotence.

# In order: a route, its parameter, its body, and the status of the request and of its repetition.
REPEATED: list[tuple[str, str, str, object, int, int]] = [
    ("POST", "/v1/tenants", "", {"name": "acme", "pool": ["10.66.5.0/24"]}, 201, 200),
    ("PATCH", "/v1/tenants/{tenant}", "acme", {"max_peers": 5}, 200, 200),
    ("POST", "/v1/tenants/{tenant}/suspend", "acme", None, 200, 200),
    ("POST", "/v1/tenants/{tenant}/resume", "acme", None, 200, 200),
    ("POST", "/v1/tokens", "", {"name": "crm", "role": "read", "tenant": "acme"}, 200, 409),
    ("POST", "/v1/peers", "", NEW_PEER | {"tenant": "acme"}, 201, 200),
    ("PATCH", "/v1/peers/{name}", "b1", {"tags": ["gold"]}, 200, 200),
    ("PATCH", "/v1/peers/{name}", "b1", {"add_tags": ["a"], "remove_tags": ["gold"]}, 200, 200),
    ("PATCH", "/v1/peers/{name}", "b1", {"move_to": "own"}, 200, 200),
    ("POST", "/v1/peers/{name}/suspend", "b1", None, 200, 200),
    ("POST", "/v1/peers/{name}/resume", "b1", None, 200, 200),
    ("DELETE", "/v1/peers/{name}", "b1", None, 200, 404),
    ("POST", "/v1/imports", "", {"peers": [NEW_PEER]}, 200, 200),
    ("PATCH", "/v1/peers/{name}", "b1", {"name": "b2"}, 200, 404),
    ("POST", "/v1/peers/{name}/revoke", "b2", None, 200, 200),
    ("POST", "/v1/groups", "", NEW_GROUP, 201, 200),
    ("PATCH", "/v1/groups/{name}", "gw", {"exit": True}, 200, 200),
    ("POST", "/v1/devices", "", NEW_DEVICE, 201, 200),
    ("POST", "/v1/gateways", "", NEW_GATEWAY, 201, 200),
    ("PATCH", "/v1/gateways/{gateway}", "edge", {"max_tenants": 5}, 200, 200),
    ("POST", "/v1/gateways/{gateway}/seats/{seat}", "edge", {}, 200, 200),
    ("DELETE", "/v1/gateways/{gateway}", "edge", None, 200, 404),
    ("PUT", "/v1/policy", "", {"text": POLICY}, 200, 200),
    ("DELETE", "/v1/policy", "", None, 200, 200),
    ("DELETE", "/v1/invitations/{invitation}", "ms4", None, 200, 200),
    ("DELETE", "/v1/tokens/{name}", "crm", None, 200, 404),
    ("DELETE", "/v1/tenants/{tenant}", "acme", None, 200, 404),
    ("POST", "/v1/tenants/{tenant}/erase", "acme", None, 200, 404),
    ("POST", "/v1/imports/rows", "", {"rows": [{"tenant": {"name": "10001"}}]}, 200, 200),
]
REPEATED_ELSEWHERE = {
    ("DELETE", "/v1/invitations"),
    ("POST", "/v1/invitations"),  # below
    ("POST", "/v1/server-invitations"),  # test_servers.py
    ("DELETE", "/v1/servers/{name}"),  # test_servers.py
    ("POST", "/v1/confirm-upgrade"),  # cli/test_confirm_upgrade.py
    ("POST", "/v1/certificates"),  # cli/test_signing.py
    ("POST", "/v1/placements"),  # cli/test_gateways.py
    ("POST", "/v1/resume-tokens"),  # cli/test_restored_rights.py
    ("DELETE", "/v1/tenants/{tenant}/handoff"),  # cli/test_gateways.py
    ("POST", "/v1/restore"),  # cli/test_changes_and_backups.py
    *(("POST", f"/v1/devices/{{name}}/{action}") for action in ("lock", "unlock")),
    *(("POST", f"/v1/my/devices/{{name}}/{action}") for action in ("key", "lock", "unlock")),
    ("POST", "/v1/leader"),  # These three change no table.
    ("POST", "/v1/peers/{name}/diff"),
    ("POST", "/v1/policy/diff"),
}


async def test_write_requests_are_idempotent(opened: Opened) -> None:
    changing = {route for route in ALLOWED if route[0] != "GET"}
    assert {step[:2] for step in REPEATED} | REPEATED_ELSEWHERE == changing
    machine = opened.cluster.machine
    await opened.cluster.apply(state_machine.invite_server("ms4"))
    async with opened.session(opened.tokens["admin"]) as session:
        for method, path, name, body, first, second in REPEATED:
            target = path.format(name=name, tenant=name, invitation=name, gateway=name, seat=1)
            request = method, target, body
            before = machine.copies()
            assert (await answer(session, request))[0] == first, request
            after = machine.copies()
            assert (await answer(session, request))[0] == second, request
            assert before != after, request
            # A repetition renews only the ETag, which stops a request that is under way.
            has_etag = not path.startswith("/v1/gateways") and (
                method == "PATCH" or path.endswith(("/suspend", "/resume", "/policy"))
            )
            assert (machine.copies() != after) == (has_etag and second == 200), request
            assert machine.copies()[table_of(Audit)] == after[table_of(Audit)], request


async def test_two_invitations_for_the_same_name_admit_only_one_host(opened: Opened) -> None:
    cluster = opened.cluster
    for _ in range(2):
        await opened.ask("POST", "/v1/invitations", opened.tokens["operate"], json={"name": "b1"})
    first, second = cluster.machine.state.invitations
    await cluster.apply(Join(first, state_machine.key(5), "host", ORIGIN))
    await cluster.apply(Join(second, state_machine.key(6), "host", ORIGIN))
    assert [row.joined for row in cluster.machine.state.invitations.values()] == [1, 0]

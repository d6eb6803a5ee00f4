"""The admin API over TCP: TLS, tokens, roles and limits. It is disabled by default."""

import asyncio
import json
import math
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import AbstractContextManager, AsyncExitStack
from datetime import datetime
from functools import partial
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from support.builders import state_machine, tls
from support.builders.admin_cluster import config, found, wgmap
from support.builders.tls_api import Opened, opening, section
from support.waiting import TIMEOUT_S, eventually
from wgmap.addresses import Endpoint
from wgmap.errors import ConfigError
from wgmap.wg.keys import PublicKey
from wgmap_cluster.admin import ports
from wgmap_cluster.admin.api.root import AdminApi
from wgmap_cluster.admin.http import server, ui_files
from wgmap_cluster.admin.http.auth import FAILURES, REQUESTS
from wgmap_cluster.admin.http.connections import Connections
from wgmap_cluster.admin.http.server import AdminServer
from wgmap_cluster.config import AdminSection
from wgmap_cluster.state.commands import RevokeToken
from wgmap_cluster.stream.notes import ClusterTime

A1 = {
    "name": "a1",
    "prefixes": ["10.66.1.1/32"],
    "control_key": str(PublicKey(state_machine.key(1))),
}


@pytest.fixture
async def opened(tmp_path: Path) -> AsyncIterator[Opened]:
    async with opening(tmp_path) as made:
        yield made


async def test_a_stream_of_events_ends_when_its_token_is_revoked(opened: Opened) -> None:
    connector = aiohttp.TCPConnector(ssl=opened.trusting)
    async with (
        aiohttp.ClientSession(opened.url, connector=connector) as session,
        AsyncExitStack() as responses,
    ):
        streams = {}
        for name, token in opened.tokens.items():
            headers = {"Authorization": f"Bearer {token}"}
            request = session.get("/v1/events?follow=true", headers=headers)
            streams[name] = await responses.enter_async_context(request)
        await opened.ask("DELETE", "/v1/tokens/read", opened.tokens["admin"])
        with pytest.raises(aiohttp.ClientPayloadError):
            await asyncio.wait_for(streams["read"].read(), TIMEOUT_S)
        await opened.ask("POST", "/v1/peers", opened.tokens["admin"], json=A1)
        async for line in streams["operate"].content:
            if b"a1" in line:
                return
        pytest.fail("the stream of another token has ended too")


async def test_unauthenticated_clients_get_401_even_for_unknown_paths(opened: Opened) -> None:
    good = opened.tokens["admin"]
    wrong = (None, "", "x", "admin.", good[:-1], good + "x", "nobody." + good, "é", "a" * 9000)
    for token in wrong[:8]:
        status, answer = await opened.ask("GET", "/v1/peers", token)
        assert (status, answer["title"]) == (401, "Unauthorized")
        assert opened.headers["WWW-Authenticate"].startswith("Bearer")
    # Routes are not revealed either.
    assert (await opened.ask("GET", "/no/such/path", None))[0] == 401
    assert (await opened.ask("GET", "/no/such/path", good))[0] == 404


async def test_the_audit_names_the_token(opened: Opened) -> None:
    assert (await opened.ask("POST", "/v1/peers", opened.tokens["operate"], json=A1))[0] == 201
    assert list(opened.cluster.machine.state.audit.values())[-1].operator == "token operate"


async def test_a_token_works_until_revoked_and_its_secret_is_not_in_the_log(opened: Opened) -> None:
    admin = opened.tokens["admin"]
    body = {"name": "crm", "role": "operate", "tenant": "default"}
    _, created = await opened.ask("POST", "/v1/tokens", admin, json=body)
    token = created["token"]
    assert token.partition(".")[2].encode() not in b"".join(opened.cluster.log.commands)
    rights = {"name": "token crm", "role": "operate", "tenant": "default"}
    assert await opened.ask("GET", "/v1/whoami", token) == (200, rights)
    await opened.ask("POST", "/v1/invitations", token, json={})
    _, revoked = await opened.ask("DELETE", "/v1/tokens/crm", admin)
    assert revoked["confirmed"] == ["ms1", "ms2", "ms3"]
    _, [invitation] = await opened.ask("GET", "/v1/invitations", admin)
    assert invitation["state"] == "withdrawn"
    assert (await opened.ask("GET", "/v1/whoami", token))[0] == 401
    assert (await opened.ask("POST", "/v1/tokens", admin, json=body))[0] == 200
    assert (await opened.ask("GET", "/v1/whoami", token))[0] == 401, "a new token has its name"


@pytest.mark.slow
async def test_an_expired_token_is_refused_and_its_stream_ends(
    opened: Opened, monkeypatch: pytest.MonkeyPatch
) -> None:
    admin = opened.tokens["admin"]
    body = {"name": "brief", "role": "read", "valid_s": 3600}
    _, created = await opened.ask("POST", "/v1/tokens", admin, json=body)
    async with (
        opened.session(created["token"]) as session,
        session.get("/v1/events?follow=true") as stream,
    ):
        assert stream.status == 200
        expiry = datetime.fromisoformat(created["expires"]).timestamp()
        monkeypatch.setattr(ClusterTime, "unix_time", lambda _: expiry)
        with pytest.raises(aiohttp.ClientPayloadError):
            await asyncio.wait_for(stream.read(), TIMEOUT_S)
    status, problem = await opened.ask("GET", "/v1/peers", created["token"])
    assert (status, "has expired" in problem["detail"]) == (401, True)
    _, listed = await opened.ask("GET", "/v1/tokens", admin)
    assert [token["name"] for token in listed if token["expired"]] == ["brief"]


async def test_a_body_that_is_delayed_past_the_revocation_changes_nothing(
    opened: Opened, monkeypatch: pytest.MonkeyPatch
) -> None:
    # The sweep would close the connection, but only after up to a second.
    monkeypatch.setattr(Connections, "expire", lambda *_: None)
    admitted = asyncio.Event()
    serving = Connections.serving

    def spy(self: Connections, request: web.Request) -> AbstractContextManager[None]:
        admitted.set()
        return serving(self, request)

    async def late_body() -> AsyncIterator[bytes]:
        yield b" "
        await admitted.wait()
        await opened.cluster.apply(RevokeToken("operate", state_machine.ORIGIN))
        yield json.dumps(A1).encode()

    monkeypatch.setattr(Connections, "serving", spy)
    status, _ = await opened.ask("POST", "/v1/peers", opened.tokens["operate"], data=late_body())
    assert (status, opened.cluster.machine.state.peers) == (403, {})


async def test_without_a_quorum_a_token_may_use_only_diagnostic_routes(opened: Opened) -> None:
    """The token may have been revoked on the other servers."""
    opened.cluster.fresh = False
    async with opened.session(opened.tokens["admin"]) as session:
        assert (await session.get("/v1/peers")).status == 200, "a quorum still answers"
        opened.cluster.log.quorum = False
        served = set()
        names = dict.fromkeys(("name", "invitation", "gateway"), "a")
        for route in opened.cluster.api.routes():
            if route.is_for_owners:
                continue
            path = route.path.format(**names, tenant=0, address="::", length=0, seat=1)
            async with session.request(route.method, path) as response:
                assert response.status in (200, 400, 503), path  # 400: a parameter is missing.
                if response.status == 200:
                    served.add(path.removeprefix("/v1/"))
    assert served == {"counters", "events", "history", "servers", "status", "whoami"}


async def test_a_hung_replicas_last_status_is_not_trusted_after_its_lease(tmp_path: Path) -> None:
    cluster = await found(tmp_path / "admin.sock")
    log = cluster.log
    log.quorum = False
    for lease_until, is_current in ((math.inf, True), (0.0, False)):
        lease = partial(float, lease_until)
        api = AdminApi(config("ms1", 1), cluster.machine, log, log, cluster.note, lease_until=lease)
        assert await api.is_current() == is_current


async def test_a_client_that_asks_too_often_is_rate_limited(
    opened: Opened, monkeypatch: pytest.MonkeyPatch
) -> None:
    # On a busy machine, the limits would refill faster than this test can ask.
    monkeypatch.setattr("wgmap_cluster.admin.http.auth.now", lambda: 0.0)

    async def many(token: str | None, count: int) -> list[int]:
        asked = (opened.ask("GET", "/v1/servers", token) for _ in range(count))
        return [status for status, _ in await asyncio.gather(*asked)]

    guesses = await many("guess", FAILURES.burst + 5)
    assert set(guesses) == {401, 429}
    assert (await opened.ask("GET", "/v1/status", "guess"))[0] == 429
    assert opened.headers["Retry-After"]
    assert (await opened.ask("GET", "/v1/status", opened.tokens["read"]))[0] == 200
    connector = aiohttp.TCPConnector(ssl=opened.trusting)
    headers = {"Authorization": f"Bearer {opened.tokens['read']}"}
    async with aiohttp.ClientSession(connector=connector, headers=headers) as session:
        statuses = set()
        for _ in range(3 * REQUESTS.burst):
            async with session.get(opened.url + "/v1/servers") as response:
                statuses.add(response.status)
            if 429 in statuses:
                break
    assert statuses == {200, 429}


async def test_plain_http_and_tls_before_1_2_are_refused(opened: Opened) -> None:
    port = int(opened.url.rpartition(":")[2])
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(b"GET /v1/status HTTP/1.1\r\nHost: x\r\n\r\n")
    assert await asyncio.wait_for(_ended(reader), 5)
    writer.close()
    with pytest.raises(aiohttp.ClientConnectorCertificateError):
        async with aiohttp.ClientSession() as session, session.get(opened.url):
            pass
    old = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    old.check_hostname = False
    old.verify_mode = ssl.CERT_NONE
    old.set_ciphers("ALL:@SECLEVEL=0")
    with pytest.warns(DeprecationWarning, match="TLS"):
        old.minimum_version = old.maximum_version = ssl.TLSVersion.TLSv1_1
    with pytest.raises((ssl.SSLError, ConnectionError)):
        await asyncio.open_connection("127.0.0.1", port, ssl=old)
    old.minimum_version = old.maximum_version = ssl.TLSVersion.TLSv1_2
    _, writer = await asyncio.open_connection("127.0.0.1", port, ssl=old)
    writer.close()


async def _ended(reader: asyncio.StreamReader) -> bool:
    try:
        return await reader.read() == b""
    except ConnectionError:
        return True


async def test_a_port_in_use_is_reported_on_the_unix_socket_and_bound_once_free(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ports, "RETRY_S", 0.01)
    cluster = await found(tmp_path / "admin.sock")
    files = tls.make(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as squatter:
        port = squatter.getsockname()[1]
        server = AdminServer(cluster.api, cluster.socket, section(files, port))
        await server.start()
        assert f"has taken admin.listen 127.0.0.1:{port}" in (await wgmap(cluster, "status")).out
    await eventually(lambda: not cluster.api.status.show_status()["problems"])
    opened = Opened(cluster, f"https://127.0.0.1:{port}", files.trusting(), {})
    assert (await opened.ask("GET", "/v1/status", None))[0] == 401
    await server.stop()


async def test_a_missing_or_invalid_certificate_file_is_a_config_error(tmp_path: Path) -> None:
    cluster = await found(tmp_path / "admin.sock")
    files = tls.make(tmp_path)
    for bad in (tls.Files(tmp_path / "none", files.key), tls.Files(files.key, files.key)):
        with pytest.raises(ConfigError, match="certificate"):
            AdminServer(cluster.api, cluster.socket, section(bad, 1))


async def test_the_server_starts_on_an_address_that_is_not_assigned_yet(tmp_path: Path) -> None:
    cluster = await found(tmp_path / "admin.sock")
    files = tls.make(tmp_path)
    later = section(files, 1).model_copy(update={"listen": Endpoint.parse("192.0.2.77:8443")})
    server = AdminServer(cluster.api, cluster.socket, later)
    await server.start()
    await server.stop()


async def test_without_admin_listen_no_tcp_port_is_opened(tmp_path: Path) -> None:
    cluster = await found(tmp_path / "admin.sock")
    server = AdminServer(cluster.api, cluster.socket, AdminSection())
    before = _listening()
    await server.start()
    await eventually(cluster.socket.exists)
    assert _listening() == before
    await server.stop()
    with pytest.raises(ValueError, match="go together"):
        AdminSection(listen=Endpoint.parse("127.0.0.1:1"))


def _listening() -> set[str]:
    """Return the inodes of this process's listening TCP sockets."""
    inodes = {
        line.split()[9]
        for table in ("tcp", "tcp6")
        for line in Path(f"/proc/self/net/{table}").read_text().splitlines()[1:]
        if line.split()[3] == "0A"
    }
    links = (str(link.readlink()) for link in Path("/proc/self/fd").iterdir() if link.is_symlink())
    own = {link[8:-1] for link in links if link.startswith("socket:[")}
    return inodes & own


async def test_a_file_of_the_ui_is_not_cut_off_after_its_headers(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A browser retries only if no part of the response has arrived."""

    async def time_is_up(request: web.Request, _: web.StreamResponse) -> None:
        assert request.transport is not None
        asyncio.get_running_loop().call_soon(request.transport.abort)  # as the guard does

    monkeypatch.setattr(server, "_harden", time_is_up)  # it runs just before the headers leave
    async with opening(tmp_path) as opened:
        connector = aiohttp.TCPConnector(ssl=opened.trusting)
        async with aiohttp.ClientSession(opened.url, connector=connector) as session:
            answer = await session.get("/app.js")
            assert await answer.read() == ui_files.FILES["/app.js"].read_bytes()


async def test_a_group_that_has_moved_shows_no_name_in_its_former_tenant(opened: Opened) -> None:
    token = opened.tokens["admin"]
    for method, path, body in (
        ("POST", "/v1/tenants", {"name": "other"}),
        ("POST", "/v1/groups", {"name": "g", "prefixes": ["10.66.9.0/24"]}),
        ("POST", "/v1/invitations", {"group": "g"}),
        ("PATCH", "/v1/peers/g", {"name": "secret", "move_to": "other"}),
    ):
        status, _ = await opened.ask(method, path, token, json=body)
        assert status in (200, 201)
    _, [invitation] = await opened.ask("GET", "/v1/invitations", token)
    assert invitation["group"] is None

"""The admin API over TCP: TLS, tokens, roles and limits. It is disabled by default."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from support.builders import state_machine, tls
from support.builders.admin_cluster import found
from support.builders.tls_api import Opened, opening, section
from support.waiting import TIMEOUT_S, eventually
from wgmap.addresses import Endpoint
from wgmap.errors import ConfigError, ConflictError
from wgmap.wg.keys import PublicKey
from wgmap_cluster.admin.http import server, tokens, ui_files
from wgmap_cluster.admin.http.auth import FAILURES, REQUESTS
from wgmap_cluster.admin.http.server import AdminServer
from wgmap_cluster.config import AdminSection
from wgmap_cluster.state.rows import Role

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
        lines = opened.file.read_text().splitlines(keepends=True)
        opened.file.write_text("".join(line for line in lines if not line.startswith("read")))
        with pytest.raises(aiohttp.ClientPayloadError):
            await asyncio.wait_for(streams["read"].read(), TIMEOUT_S)
        await opened.ask("POST", "/v1/peers", opened.tokens["admin"], json=A1)
        async for line in streams["operate"].content:
            if b"a1" in line:
                return
        pytest.fail("the stream of another token has ended too")


async def test_unauthenticated_clients_get_nothing(opened: Opened) -> None:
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


async def test_a_line_taken_out_shuts_its_token_out(opened: Opened) -> None:
    token = opened.tokens["read"]
    assert (await opened.ask("GET", "/v1/status", token))[0] == 200
    lines = opened.file.read_text().splitlines()
    opened.file.write_text("\n".join(line for line in lines if not line.startswith("read ")))
    assert (await opened.ask("GET", "/v1/status", token))[0] == 401
    opened.file.write_text("nonsense\n")  # an invalid file admits nobody
    assert (await opened.ask("GET", "/v1/status", opened.tokens["admin"]))[0] == 503


async def test_a_client_that_asks_too_often_is_rate_limited(opened: Opened) -> None:
    async def many(token: str | None, count: int) -> list[int]:
        asked = (opened.ask("GET", "/v1/servers", token) for _ in range(count))
        return [status for status, _ in await asyncio.gather(*asked)]

    guesses = await many("guess", FAILURES[1] + 5)
    assert set(guesses) == {401, 429}
    assert (await opened.ask("GET", "/v1/status", "guess"))[0] == 429
    assert opened.headers["Retry-After"]
    assert (await opened.ask("GET", "/v1/status", opened.tokens["read"]))[0] == 200
    connector = aiohttp.TCPConnector(ssl=opened.trusting)
    headers = {"Authorization": f"Bearer {opened.tokens['read']}"}
    async with aiohttp.ClientSession(connector=connector, headers=headers) as session:
        statuses = set()
        for _ in range(3 * REQUESTS[1]):
            async with session.get(opened.url + "/v1/servers") as response:
                statuses.add(response.status)
            if 429 in statuses:
                break
    assert statuses == {200, 429}


async def test_no_plain_text_and_no_old_tls(opened: Opened) -> None:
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


async def test_a_port_that_is_taken_and_files_that_are_not_there(tmp_path: Path) -> None:
    async with opening(tmp_path) as opened:
        port = int(opened.url.rpartition(":")[2])
        cluster = await found(tmp_path / "other.sock")
        files = tls.Files(tmp_path / "tls.crt", tmp_path / "tls.key")
        server = AdminServer(cluster.api, cluster.socket, section(tmp_path, files, port))
        with pytest.raises(ConfigError, match=str(port)):
            await server.start()
        assert not cluster.socket.exists()  # the socket was removed
        for bad in (tls.Files(tmp_path / "none", files.key), tls.Files(files.key, files.key)):
            server = AdminServer(cluster.api, cluster.socket, section(tmp_path, bad, 1))
            with pytest.raises(ConfigError, match="certificate"):
                await server.start()


async def test_it_listens_at_an_address_that_comes_later(tmp_path: Path) -> None:
    cluster = await found(tmp_path / "admin.sock")
    files = tls.make(tmp_path)
    (tmp_path / "tokens").touch(0o600)
    later = section(tmp_path, files, 1).model_copy(
        update={"listen": Endpoint.parse("192.0.2.77:8443")}
    )
    server = AdminServer(cluster.api, cluster.socket, later)
    await server.start()
    await server.stop()


async def test_without_the_section_nothing_but_the_socket_listens(tmp_path: Path) -> None:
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


def test_a_token_is_nowhere_but_on_the_terminal(tmp_path: Path) -> None:
    token, holder = tokens.make("ops", Role.OPERATE)
    path = tmp_path / "tokens"
    tokens.add(path, holder)
    assert path.stat().st_mode & 0o777 == 0o600
    assert token.partition(".")[2] not in path.read_text()
    assert tokens.TokenFile(path).check(token) == holder
    with pytest.raises(ConflictError, match="ops"):
        tokens.add(path, tokens.make("ops", Role.READ)[1])
    path.chmod(0o644)
    with pytest.raises(ConfigError, match="other users have access"):
        tokens.TokenFile(path)


def test_a_loaded_file_that_is_opened_to_others_lets_nobody_in(tmp_path: Path) -> None:
    token, holder = tokens.make("ops", Role.OPERATE)
    path = tmp_path / "tokens"
    tokens.add(path, holder)
    file = tokens.TokenFile(path)
    assert file.check(token) == holder
    path.chmod(0o666)
    with pytest.raises(ConfigError, match="other users have access"):
        file.check(token)


def test_while_the_file_cannot_be_read_nobody_is_let_in(tmp_path: Path) -> None:
    """A token may have been removed from the file in the meantime."""
    path = tmp_path / "tokens"
    with pytest.raises(ConfigError, match="tokens"):
        tokens.TokenFile(path)
    token, holder = tokens.make("ops", Role.OPERATE)
    tokens.add(path, holder)
    file = tokens.TokenFile(path)
    good = path.read_bytes()
    for spoil in (path.unlink, lambda: path.write_bytes(b"\xff")):
        assert file.check(token) == holder
        spoil()
        with pytest.raises(ConfigError, match="tokens"):
            file.check(token)
        path.write_bytes(good)
        path.chmod(0o600)
    assert file.check(token) == holder


@pytest.mark.parametrize("text", ["a read", "a king " + "0" * 64, "a read xyz", "a/b read 0"])
def test_a_bad_line_is_named_and_not_shown(text: str) -> None:
    with pytest.raises(ConfigError, match="line 2") as told:
        tokens.read(f"# tokens\n{text}\n", "tokens")
    assert text not in str(told.value)
    with pytest.raises(ConfigError):
        tokens.make("a b", Role.READ)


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

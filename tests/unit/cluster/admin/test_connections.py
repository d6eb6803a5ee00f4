"""Connection limits of the TCP API: anonymous clients or one token cannot starve a token."""

import asyncio
import gc
import itertools
import socket
import threading
from asyncio.sslproto import SSLProtocol
from collections.abc import AsyncIterator, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest.mock import Mock
from weakref import WeakSet

import pytest

from support.builders.state_machine import ORIGIN
from support.builders.tls_api import Opened, issue, opening
from support.waiting import TIMEOUT_S, eventually
from wgmap.addresses import Endpoint
from wgmap.identifiers import DEFAULT_TENANT
from wgmap.limits.token_bucket import Rate
from wgmap_cluster.admin.api import openapi
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.admin.http import connections
from wgmap_cluster.admin.http.connections import MAX_ANONYMOUS, MAX_PER_TOKEN
from wgmap_cluster.listeners import acceptor
from wgmap_cluster.runtime import rate_limit
from wgmap_cluster.state.commands import RevokeToken
from wgmap_cluster.state.rows import Role

OPERATOR = "127.0.0.1"
ATTACKER = "127.0.0.2"


@dataclass
class Client:
    """One connection."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    def send(self, token: str, path: str = "/v1/status") -> None:
        head = f"GET {path} HTTP/1.1\r\nHost: ms1\r\nAuthorization: Bearer {token}\r\n\r\n"
        self.writer.write(head.encode())

    async def get(self, token: str, path: str = "/v1/status") -> int:
        """Return the status of a request, and leave the connection open."""
        self.send(token, path)
        head = await asyncio.wait_for(self.reader.readuntil(b"\r\n\r\n"), TIMEOUT_S)
        await self.reader.readexactly(int(head.partition(b"Content-Length:")[2].split()[0]))
        return int(head.split()[1])

    async def read_to_eof(self) -> bytes:
        """Return the bytes that arrive until the server closes the connection."""
        return await asyncio.wait_for(self.reader.read(), TIMEOUT_S)

    def is_closed(self) -> bool:
        return self.reader.at_eof() or self.reader.exception() is not None


@dataclass
class Harness:
    """A server, and the connections that a test has made to it."""

    opened: Opened
    clients: list[Client] = field(default_factory=list)

    async def connect(self, source: str = OPERATOR, *, has_tls: bool = True) -> Client:
        tls = self.opened.trusting if has_tls else None
        streams = await asyncio.open_connection(
            "127.0.0.1", self.opened.port, ssl=tls, local_addr=(source, 0)
        )
        self.clients.append(Client(*streams))
        return self.clients[-1]

    async def status(self, role: str) -> int:
        """Return the status of a request on a new connection."""
        client = await self.connect()
        return await client.get(self.opened.tokens[role])


@pytest.fixture
async def harness(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Harness]:
    # Only the limits, and no timeout, may free a connection in these tests.
    monkeypatch.setattr(acceptor, "AUTH_TIMEOUT_S", 3600.0)
    monkeypatch.setattr("wgmap_cluster.admin.http.server.KEEPALIVE_S", 3600.0)
    async with opening(tmp_path) as opened:
        made = Harness(opened)
        yield made
        for client in made.clients:
            client.writer.transport.abort()
        for client in made.clients:
            with suppress(OSError):
                await client.writer.wait_closed()


async def stall(harness: Harness, source: str, phase: str) -> Client:
    """Open a connection that stalls in a given phase and never sends a token."""
    client = await harness.connect(source, has_tls=phase == "request")
    client.writer.write({"tcp": b"", "tls": b"\x16\x03\x01", "request": b"GET /v1/st"}[phase])
    return client


@pytest.mark.slow
@pytest.mark.parametrize("phase", ["tcp", "tls", "request"])
async def test_unauthenticated_connections_evict_only_each_other(
    harness: Harness, phase: str
) -> None:
    token = harness.opened.tokens["read"]
    authenticated = await harness.connect(ATTACKER)
    assert await authenticated.get(token) == 200
    slow = await harness.connect()  # the oldest anonymous connection: its token comes last
    excess = 20
    anonymous = [await stall(harness, ATTACKER, phase) for _ in range(MAX_ANONYMOUS - 1 + excess)]
    await eventually(lambda: all(client.is_closed() for client in anonymous[:excess]))
    assert not any(client.is_closed() for client in anonymous[excess:])
    assert await authenticated.get(token) == 200
    assert await slow.get(token) == 200
    same_address = await harness.connect(ATTACKER)
    assert await same_address.get(token) == 200


@pytest.mark.parametrize("role", ["anonymous", "tenant", "admin"])
async def test_only_an_operator_may_send_any_number_of_tls_records(
    harness: Harness, role: str
) -> None:
    tokens = harness.opened.tokens
    tokens["tenant"] = await issue(harness.opened.cluster, "tenant", Role.READ, DEFAULT_TENANT)
    client = await harness.connect()

    async def status_after(records: int) -> int:
        for _ in range(records):
            client.writer.write(b"\n")  # HTTP skips empty lines before a request.
        return await client.get(tokens.get(role, "none"), "/v1/whoami")

    if role != "anonymous":
        assert [await status_after(200) for _ in range(2)] == [200, 200]
    if role == "admin":
        assert await status_after(300) == 200
    else:
        with pytest.raises((EOFError, ConnectionError)):
            await status_after(300)


@pytest.mark.parametrize("read_bytes", [1, 7, 4096])
def test_tls_records_are_counted_whatever_the_read_size(
    read_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "MAX_READ_BYTES", read_bytes)
    data = b"".join(b"\x17\3\3" + size.to_bytes(2) + bytes(size) for size in (0, 22, 5000, 1))
    buffer = memoryview(bytearray(1 << 16))
    sender, accepted = socket.socketpair()
    remote = Endpoint.parse(f"{ATTACKER}:1024")
    with sender, connections.Connection(accepted, remote, 0.0) as client:
        sender.sendall(data + b"\x80\x2e\1\3\3")  # the start of a hello of SSL 2
        with pytest.raises(ConnectionAbortedError):
            list(iter(lambda: client.recv_into(buffer), 0))
        assert client.records == 5


async def test_unauthenticated_clients_on_many_addresses_lock_no_operator_out(
    harness: Harness,
) -> None:
    sources = (f"127.1.{number // 200}.{1 + number % 200}" for number in range(MAX_ANONYMOUS))
    anonymous = [await stall(harness, source, "tcp") for source in sources]
    assert await harness.status("admin") == 200
    await eventually(anonymous[0].is_closed)
    assert not any(client.is_closed() for client in anonymous[1:])


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> Mock:
    """Stop the clock, and allow four handshakes at once, and two of each source."""
    stopped = Mock(return_value=0.0)
    monkeypatch.setattr(connections, "now", stopped)
    monkeypatch.setattr(connections, "HANDSHAKES", Rate(per_s=128.0, burst=4))
    monkeypatch.setattr(connections, "SOURCE_HANDSHAKES", Rate(per_s=64.0, burst=2))
    return stopped


@pytest.fixture
def handshakes(monkeypatch: pytest.MonkeyPatch) -> Mock:
    started = Mock(wraps=acceptor.start_tls)
    monkeypatch.setattr(connections, "start_tls", started)
    return started


@pytest.mark.usefixtures("clock")
async def test_tls_handshakes_are_rate_limited_per_source_address(
    handshakes: Mock, harness: Harness
) -> None:
    for _ in range(10):
        await stall(harness, ATTACKER, "tls")
    assert await harness.status("admin") == 200
    assert handshakes.call_count == 2 + 1


@pytest.fixture
def small_pool(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "MAX_ANONYMOUS", 8)


@pytest.mark.usefixtures("small_pool")
async def test_an_operators_address_has_priority_under_the_global_handshake_rate_limit(
    clock: Mock, handshakes: Mock, harness: Harness
) -> None:
    assert await harness.status("admin") == 200
    for number in range(1, 6):
        await stall(harness, f"127.1.0.{number}", "tcp")
    await eventually(lambda: handshakes.call_count >= 4)
    operator = await harness.connect(has_tls=False)
    later = [await stall(harness, f"127.1.1.{number}", "tcp") for number in range(1, 20)]
    await eventually(later[-8].is_closed)
    clock.return_value = 1 / 128
    await operator.writer.start_tls(harness.opened.trusting, server_hostname="127.0.0.1")
    assert await operator.get(harness.opened.tokens["admin"]) == 200
    assert handshakes.call_count == 4 + 1


@pytest.mark.usefixtures("clock")
async def test_full_garbage_collections_have_a_cpu_budget(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    collector = Mock()
    monkeypatch.setattr(connections, "gc", collector)
    monkeypatch.setattr(connections, "COLLECT_EVERY", 1)
    monkeypatch.setattr(rate_limit, "thread_time", itertools.count().__next__)
    for _ in range(5):
        await stall(harness, ATTACKER, "tcp")
    await eventually(lambda: collector.collect.call_count == 5)
    assert collector.unfreeze.call_count == 1


@pytest.mark.slow
async def test_closed_connections_do_not_keep_their_buffers(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As in the admin process, the garbage collector is off and open connections get frozen."""
    monkeypatch.setattr(connections, "COLLECT_EVERY", 10)
    alive = WeakSet[SSLProtocol]()

    def tracked(*arguments: Any, **options: Any) -> SSLProtocol:
        protocol = SSLProtocol(*arguments, **options)
        alive.add(protocol)
        return protocol

    monkeypatch.setattr("asyncio.sslproto.SSLProtocol", tracked)
    gc.disable()
    try:
        clients = [await harness.connect(ATTACKER, has_tls=False) for _ in range(9)]
        await eventually(lambda: len(alive) == 9)
        gc.freeze()
        for client in clients:
            client.writer.write(b"GET / HTTP/1.1\r\n\r\n")
            await client.read_to_eof()
        await harness.connect(ATTACKER, has_tls=False)
        await eventually(lambda: len(alive) <= 1)
    finally:
        gc.enable()


async def test_an_unauthenticated_connection_is_closed_after_a_timeout(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    authenticated = await harness.connect()
    assert await authenticated.get(harness.opened.tokens["read"]) == 200
    anonymous = [await stall(harness, ATTACKER, phase) for phase in ("tcp", "tls", "request")]
    monkeypatch.setattr(acceptor, "AUTH_TIMEOUT_S", 0.0)
    await eventually(lambda: all(client.is_closed() for client in anonymous))
    assert await authenticated.get(harness.opened.tokens["read"]) == 200


@pytest.mark.parametrize(
    "start",
    [b"GET /app.js HTTP/1.1", b"GET /v1/status HTTP/1.1", b"GET / HTTP/1.1\r\nExpect: nonsense"],
)
async def test_an_unauthenticated_connection_gets_only_one_response(
    harness: Harness, start: bytes
) -> None:
    client = await harness.connect(ATTACKER)
    request = start + b"\r\nHost: ms1\r\n"
    client.writer.write((request + b"\r\n") * 5 + request + b"Connection: close\r\n\r\n")
    assert (await client.read_to_eof()).count(b"HTTP/1.1 ") == 1


async def test_a_token_over_its_connection_limit_gets_429_and_others_are_served(
    harness: Harness,
) -> None:
    statuses = [await harness.status("read") for _ in range(MAX_PER_TOKEN + 3)]
    assert statuses == [200] * MAX_PER_TOKEN + [429] * 3
    await eventually(harness.clients[-1].is_closed)
    assert await harness.status("admin") == 200
    first = harness.clients[0]
    assert await first.get(harness.opened.tokens["read"]) == 200
    first.writer.close()
    await first.writer.wait_closed()
    assert await harness.status("read") == 200


async def test_the_connections_of_a_revoked_token_are_closed(harness: Harness) -> None:
    assert await harness.status("read") == 200
    assert await harness.status("admin") == 200
    revoked, kept = harness.clients
    await harness.opened.cluster.apply(RevokeToken("read", ORIGIN))
    await eventually(revoked.is_closed)
    assert await kept.get(harness.opened.tokens["admin"]) == 200


async def test_abandoned_requests_count_against_the_tokens_connection_limit(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    release = threading.Event()
    started = []

    def slow_digest(tables: object) -> bytes:
        started.append(tables)
        release.wait(TIMEOUT_S)
        return bytes(32)

    monkeypatch.setattr("wgmap_cluster.admin.api.status.digest", slow_digest)
    other = await harness.connect()
    try:
        for _ in range(MAX_PER_TOKEN):
            client = await harness.connect()
            client.send(harness.opened.tokens["read"], "/v1/digest")
            assert (
                await other.get(harness.opened.tokens["admin"]) == 200
            )  # the server has read both
            client.writer.transport.abort()
        assert await harness.status("read") == 429
        await eventually(lambda: bool(started))
        assert len(started) == 1, "the others wait without a thread or a copy of the tables"
    finally:
        release.set()
    await eventually(lambda: len(started) == MAX_PER_TOKEN)
    assert await harness.status("read") == 200


async def test_the_openapi_document_is_generated_only_once(
    harness: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = []

    def describe(routes: Iterable[Route]) -> dict[str, object]:
        calls.append(routes)
        return {}

    monkeypatch.setattr(openapi, "document", describe)
    client = await harness.connect()
    for _ in range(2):
        assert await client.get(harness.opened.tokens["read"], "/v1/openapi.json") == 200
    assert len(calls) == 1


async def test_a_compressed_body_is_not_inflated(harness: Harness) -> None:
    request = "POST", "/v1/invitations", harness.opened.tokens["operate"]
    assert (await harness.opened.ask(*request, data=b"{}"))[0] == 200
    assert (await harness.opened.ask(*request, data=b"{}", compress="gzip"))[0] == 400


async def test_a_malformed_request_is_not_logged(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    """The parser's message quotes the line, here one with a token."""
    client = await harness.connect()
    assert await client.get(harness.opened.tokens["admin"] + "\x01") == 400
    assert caplog.text == ""


async def test_logging_of_errors_from_unauthenticated_clients_is_rate_limited(
    harness: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    attempts = 30
    for _ in range(attempts):
        client = await harness.connect(ATTACKER)
        client.writer.write(b"GET / HTTP/1.1\r\nHost: ms1\r\nExpect: \xff\r\n\r\n")
        await client.read_to_eof()
    assert len(caplog.records) < attempts


@pytest.mark.parametrize("role", ["anonymous", "tenant", "gateway"])
async def test_only_an_operator_may_send_large_headers(harness: Harness, role: str) -> None:
    tokens = harness.opened.tokens
    tokens["tenant"] = await issue(harness.opened.cluster, "tenant", Role.READ, DEFAULT_TENANT)
    line = "\r\nPadding: " + "x" * 8000
    operator = await harness.connect()
    assert [await operator.get(tokens["read"] + line * count) for count in (0, 5)] == [200, 200]
    client = await harness.connect()
    if role != "anonymous":
        assert [await client.get(tokens[role] + line) for _ in range(6)] == [403] * 6
    with pytest.raises((EOFError, ConnectionError)):
        await client.get(tokens.get(role, "none") + line * 5)


@pytest.mark.parametrize("is_chunked", [None, True])
async def test_a_body_does_not_count_against_the_header_size_limit(
    harness: Harness, is_chunked: bool | None
) -> None:
    token = await issue(harness.opened.cluster, "tenant", Role.OPERATE, DEFAULT_TENANT)
    body = b"{}".ljust(60_000)
    status, _ = await harness.opened.ask(
        "POST", "/v1/invitations", token, data=body, chunked=is_chunked
    )
    assert status == 200
    assert (harness.opened.headers.get("Connection") == "close") == bool(is_chunked)

"""The TLS listener and its client, on loopback. Plain UDP sockets stand for the two devices."""

import asyncio
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from ipaddress import ip_address
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import aiohttp
import pytest
from aiohttp import web

from support.builders import tls
from support.waiting import TIMEOUT_S, eventually
from wgmap.addresses import Endpoint
from wgmap.errors import ConfigError, UnavailableError
from wgmap.identifiers import TenantId
from wgmap.limits.token_bucket import Rate, RateLimiter
from wgmap.net import tls_link
from wgmap.net.wireguard_cookie import read_cookie, with_cookie
from wgmap.protocol import nat_probe, search
from wgmap.wg.keys import PublicKey
from wgmap_cluster.config import ControlSection
from wgmap_cluster.listeners import acceptor
from wgmap_cluster.stream import link_owners
from wgmap_cluster.tls import certificate, connections
from wgmap_cluster.tls.listener import Listener

# A busy wireguard-go with this key has sent this reply to a message with this first MAC.
KEY = PublicKey.parse("hWbaOGTawlPEMmWRGaLaP9K9K5Sp4aT2qHMw3I6ehzI=")
MAC1 = bytes.fromhex("6d6b17ec2117f5747c2add5075705c02")
COOKIE_REPLY = bytes.fromhex(
    "03000000429f1ba536f9524276ea8782e66042b560a33cfc99b5a266af03b902"
    "691517971262cc325fbf5aea24b92ff349dcf4339c15451c2f7c5cbb0c410515"
)
INITIATION = tls_link.INITIATION.ljust(116, b"i") + MAC1 + bytes(16)
RESPONSE = tls_link.RESPONSE.ljust(92, b"r")
DATA = tls_link.DATA.ljust(1452, b"d")


class Site:
    """A listener, and the socket of the control port behind it."""

    def __init__(self, stack: AsyncExitStack, directory: Path) -> None:
        self.stack = stack
        self.control = self.open_udp()
        listening = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.port: int = listening.getsockname()[1]
        context = certificate.make_context(ControlSection())
        owners = stack.enter_context(link_owners.listen(directory))
        self.listener = Listener(context, self.control.getsockname()[1], owners)
        self.start(self.listener.serve(listening))

    def open_udp(self) -> socket.socket:
        udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        udp.bind(("127.0.0.1", 0))
        return self.stack.enter_context(udp)

    def start(self, coroutine: Any) -> None:
        task = asyncio.create_task(coroutine)
        self.stack.push_async_callback(asyncio.wait, [task])
        self.stack.callback(task.cancel)

    async def connect(self, source: str = "127.0.0.1", path: str = tls_link.PATH) -> Any:
        connector = aiohttp.TCPConnector(ssl=False, local_addr=(source, 0))
        session = await self.stack.enter_async_context(aiohttp.ClientSession(connector=connector))
        url = f"https://127.0.0.1:{self.port}{path}"
        return await self.stack.enter_async_context(session.ws_connect(url))

    async def connect_and_get(self, answer: bytes) -> Any:
        """Open a link, and have the control port answer its initiation."""
        websocket = await self.connect()
        await websocket.send_bytes(INITIATION)
        _, sender = await receive(self.control)
        self.control.sendto(answer, sender)
        assert await websocket.receive_bytes(timeout=TIMEOUT_S) == answer
        return websocket

    async def count_passing(self, websocket: Any, count: int) -> int:
        """Send full-size messages one by one; return how many arrive before the link ends."""
        end = asyncio.create_task(websocket.receive())
        for passed in range(count):
            with suppress(OSError):
                await websocket.send_bytes(DATA)
            arrival = asyncio.create_task(receive(self.control))
            await asyncio.wait((arrival, end), return_when=asyncio.FIRST_COMPLETED)
            if end.done():
                arrival.cancel()
                return passed
        end.cancel()
        return count


async def receive(udp: socket.socket) -> tuple[bytes, Any]:
    async with asyncio.timeout(TIMEOUT_S):
        return await asyncio.get_running_loop().sock_recvfrom(udp, 65535)


async def has_ended(websocket: Any) -> bool:
    return (await websocket.receive(TIMEOUT_S)).type is not aiohttp.WSMsgType.BINARY


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setattr(acceptor, "AUTH_TIMEOUT_S", 10 * TIMEOUT_S)
    for name in ("https_proxy", "HTTPS_PROXY", "no_proxy", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
    accepted: list[socket.socket] = []

    class Recorded(connections.Connection):
        def __init__(self, *arguments: Any) -> None:
            super().__init__(*arguments)
            accepted.append(self)

    monkeypatch.setattr(connections, "Connection", Recorded)
    async with AsyncExitStack() as stack:
        yield Site(stack, tmp_path)
    # The listener's side of each connection closes in later iterations of the loop.
    await eventually(lambda: all(each.fileno() < 0 for each in accepted), "all sockets are closed")


async def assert_link_works(site: Site, host: str, address: Any) -> tuple[socket.socket, Any]:
    """Return the socket of the host's device, and the link's address at the control port."""
    device = site.open_udp()
    opened = asyncio.Queue[Endpoint]()
    site.start(
        tls_link.run(
            host, address, device.getsockname()[1], opened.put_nowait, port=site.port, key=KEY
        )
    )
    endpoint = await asyncio.wait_for(opened.get(), TIMEOUT_S)
    destination = str(endpoint.address), endpoint.port
    site.open_udp().sendto(DATA, destination)  # Another local program cannot use the link.
    device.sendto(INITIATION, destination)
    message, sender = await receive(site.control)
    assert message == INITIATION
    site.control.sendto(RESPONSE, sender)
    assert await receive(device) == (RESPONSE, destination)
    return device, sender


async def test_a_link_carries_wireguard_messages_in_both_directions(site: Site) -> None:
    await assert_link_works(site, "ms1.example", tls_link.LOOPBACK)


async def test_a_link_repeats_an_initiation_once_with_the_servers_cookie(site: Site) -> None:
    device, link = await assert_link_works(site, "ms1.example", tls_link.LOOPBACK)
    destination: Any = None
    for reply in (COOKIE_REPLY[:-1], COOKIE_REPLY[:-1] + b"?", COOKIE_REPLY, COOKIE_REPLY):
        site.control.sendto(reply, link)
        delivered, destination = await receive(device)
        assert delivered == reply
    device.sendto(DATA, destination)
    cookie = read_cookie(KEY, INITIATION, COOKIE_REPLY)
    assert cookie is not None
    assert await receive(site.control) == (with_cookie(INITIATION, cookie), link)
    assert await receive(site.control) == (DATA, link)


async def test_the_links_of_a_tenant_share_one_connection_quota_and_one_rate_limit(
    site: Site, tmp_path: Path
) -> None:
    site.listener._connections._max_admitted = 8
    websockets = [await site.connect(f"127.0.0.{host}") for host in (2, 3, 4)]
    owners: list[tuple[Endpoint, link_owners.Owner]] = []
    for websocket in websockets:
        await websocket.send_bytes(INITIATION)
        _, (address, port) = await receive(site.control)
        site.control.sendto(RESPONSE, (address, port))
        await websocket.receive_bytes(timeout=TIMEOUT_S)
        owners.append(
            (Endpoint(ip_address(address), port), link_owners.Owner(TenantId(7), len(owners)))
        )
    link_owners.send(tmp_path, owners)
    assert await has_ended(websockets.pop())
    limit = site.listener._message_limit = Mock(wraps=site.listener._message_limit)
    for websocket in websockets:
        assert await site.count_passing(websocket, 1) == 1
    assert [call.args[0] for call in limit.charge.call_args_list] == [7, 7]


async def test_a_proxy_gets_the_name_and_its_password_appears_in_no_error(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests = []

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while data := await reader.read(65536):
                writer.write(data)
        writer.close()

    async def proxy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = await reader.readuntil(b"\r\n\r\n")
        requests.append(head.split(b" HTTP")[0].decode())
        if b"dXNlcjpyaWdodA==" not in head:  # user:right
            writer.write(b"HTTP/1.1 407 Who\r\nContent-Length: 0\r\n\r\n")
            writer.close()
            return
        server_reader, server_writer = await asyncio.open_connection("127.0.0.1", site.port)
        writer.write(b"HTTP/1.1 200 OK\r\n\r\n")
        await asyncio.gather(copy(reader, server_writer), copy(server_reader, writer))

    server = await asyncio.start_server(proxy, "127.0.0.1", 0)
    site.stack.callback(server.close)
    place = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    monkeypatch.setenv("https_proxy", f"http://user:wrong@{place}")
    with pytest.raises(UnavailableError) as failure:
        await tls_link.run("ms1.example", None, 1, print, key=KEY)
    reason = "the proxy answers with HTTP status 407"
    assert str(failure.value) == f"ms1.example:443 through https_proxy: {reason}"
    monkeypatch.setenv("https_proxy", f"user:right@{place}")
    await assert_link_works(site, "ms1.example", None)
    assert requests == ["CONNECT ms1.example:443", f"CONNECT ms1.example:{site.port}"]


async def test_a_failed_link_reports_the_reason(site: Site) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        port = closed.getsockname()[1]
        with pytest.raises(UnavailableError, match=f"^127.0.0.1:{port}: Connection refused$"):
            await tls_link.run("ms1.example", tls_link.LOOPBACK, 1, print, port=port, key=KEY)
    with pytest.raises(UnavailableError, match=r"ms1\.example cannot be resolved"):
        await tls_link.run("ms1.example", None, 1, print, port=site.port, key=KEY)


async def test_the_redirect_of_a_captive_portal_is_not_followed(site: Site) -> None:
    async def redirect(_: web.BaseRequest) -> web.Response:
        raise web.HTTPFound(f"https://127.0.0.1:{site.port}{tls_link.PATH}")

    context = certificate.make_context(ControlSection())
    loop = asyncio.get_running_loop()
    portal = await loop.create_server(web.Server(redirect), "127.0.0.1", 0, ssl=context)
    site.stack.callback(portal.close)
    port = portal.sockets[0].getsockname()[1]
    async with asyncio.timeout(TIMEOUT_S):
        with pytest.raises(UnavailableError, match="another service answers, with HTTP status 302"):
            await tls_link.run("ms1.example", tls_link.LOOPBACK, 1, print, port=port, key=KEY)


@pytest.mark.parametrize(
    "message",
    [
        nat_probe.probe(bytes(32), bytes(nat_probe.NONCE_BYTES)),  # It would prove an endpoint.
        bytes([search.QUERY]).ljust(search.QUERY_BYTES, b"\0"),
        b"",
        tls_link.DATA.ljust(tls_link.MAX_MESSAGE_BYTES + 1, b"d"),
    ],
    ids=["probe", "search", "empty", "long"],
)
async def test_only_wireguard_reaches_the_control_port(site: Site, message: bytes) -> None:
    websocket = await site.connect_and_get(RESPONSE)
    await websocket.send_bytes(message)
    assert await has_ended(websocket)
    with pytest.raises(BlockingIOError):
        site.control.recv(65535)


async def test_other_http_paths_are_refused(site: Site) -> None:
    with pytest.raises(aiohttp.WSServerHandshakeError, match="404"):
        await site.connect(path="/v1/status")


async def test_each_link_has_its_own_address_at_the_control_port(site: Site) -> None:
    seen = []
    for source in ("127.0.0.2", "127.0.0.2", "127.0.0.3"):
        await (await site.connect(source)).send_bytes(INITIATION)
        _, (address, _) = await receive(site.control)
        assert Endpoint.parse(f"{address}:1").address in link_owners.SOURCE_NETWORK
        seen.append(address)
    assert len(set(seen)) == 3


async def test_only_an_authenticated_client_may_send_more_than_the_initial_credit(
    site: Site,
) -> None:
    """A client without a key can get a cookie reply. 1,000 messages are more than any credit."""
    assert await site.count_passing(await site.connect_and_get(COOKIE_REPLY), 1000) <= 12
    assert await site.count_passing(await site.connect_and_get(RESPONSE), 1000) == 1000


async def test_empty_frames_use_up_the_byte_credit_of_a_connection(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connections, "ADMITTED_CREDIT_BYTES", 20_000)
    websocket = await site.connect_and_get(RESPONSE)
    assert await site.count_passing(websocket, 100) == 100
    with suppress(OSError):
        for _ in range(1000):
            await websocket.pong(bytes(100))
            await asyncio.sleep(0)  # The listener runs in this loop too.
    assert await has_ended(websocket)


async def test_a_source_over_its_rate_limit_is_delayed_and_another_source_is_not(
    site: Site,
) -> None:
    site.listener._message_limit = RateLimiter(Rate(per_s=1.0, burst=2))
    site.listener._reserves = RateLimiter(Rate(per_s=1.0, burst=0))
    flooder = await site.connect("127.0.0.2")
    await flooder.send_bytes(INITIATION)  # This costs more than the burst.
    await (await site.connect("127.0.0.3")).send_bytes(DATA)
    first, _ = await receive(site.control)
    assert first == DATA
    flooder.get_extra_info("socket").shutdown(
        socket.SHUT_RDWR
    )  # Nobody would read its close frame.


async def test_a_cgnat_port_block_has_a_reserve_beyond_its_sources_message_rate(site: Site) -> None:
    site.listener._message_limit = Mock(**{"debt_s.return_value": 0.0})
    site.listener._reserves = RateLimiter(Rate(per_s=0.001, burst=3))
    assert await site.count_passing(await site.connect(), 5) == 5
    assert site.listener._message_limit.charge.call_count == 2


def test_an_operators_certificate_is_served_and_a_wrong_one_is_named(tmp_path: Path) -> None:
    files = tls.make(tmp_path)
    control = ControlSection(tls_port=443, tls_certificate=files.certificate, tls_key=files.key)
    to_server = ssl.MemoryBIO()
    to_client = ssl.MemoryBIO()
    server = certificate.make_context(control).wrap_bio(to_server, to_client, server_side=True)
    client = files.trusting().wrap_bio(to_client, to_server, server_hostname="localhost")
    for side in (client, server):
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()
    client.do_handshake()
    files.key.write_text("no key")
    with pytest.raises(ConfigError, match=r"control\.tls_certificate and control\.tls_key"):
        certificate.make_context(control)


async def test_a_rate_limited_link_is_not_read_ahead(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    delay = AsyncMock()
    monkeypatch.setattr(site.listener, "_on_client_message", lambda *_: delay())
    flooder = await site.connect_and_get(RESPONSE)
    [(_, connection)] = site.listener._connections._admitted
    release = asyncio.Event()
    site.stack.callback(release.set)
    delay.side_effect = release.wait
    for _ in range(70):
        await flooder.send_bytes(DATA)
        await asyncio.sleep(0)  # The listener runs in this loop too.
    assert connections.ADMITTED_CREDIT_BYTES - connection.credit_bytes < 50_000
    release.set()
    await eventually(lambda: delay.await_count == 1 + 70)

"""Connection limits and rate limits of the agent's DNS listener."""

import asyncio
import os
import socket
from collections import defaultdict
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, closing, suppress
from ipaddress import ip_network
from unittest.mock import AsyncMock, Mock

import dns.message
import pytest
from dns.message import Message

from support.connections import drain
from support.frozen_rates import freeze_rates
from support.netns import netbed
from support.waiting import eventually
from wgmap.addresses import Endpoint, IPAddress
from wgmap.net.errors import NetworkError
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap_agent.config import NamesSection
from wgmap_agent.gateway import resolver
from wgmap_agent.host.names import dns_listener
from wgmap_agent.host.names.dns import LISTEN
from wgmap_agent.host.names.dns_listener import MAX_CONNECTIONS, Listener

pytestmark = pytest.mark.netns
PORT = 342
UDP_SEGMENT = 103  # udp(7)
QUERY = dns.message.make_query("a1.wgmap", "A")
FRAMED = QUERY.to_wire(prepend_length=True)


@pytest.fixture(autouse=True)
def own_namespace() -> Iterator[None]:
    with netbed("dl") as bed, bed.namespace("n").entered():
        yield


@pytest.fixture
async def queries() -> AsyncIterator[list[Message]]:
    """The queries that a running listener has passed on."""
    received = []

    async def answer(query: Message) -> Message:
        received.append(query)
        return dns.message.make_response(query)

    listener = Listener(LISTEN, PORT, answer)
    await listener.open()
    yield received
    await listener.close()


async def exchange(data: bytes) -> bytes:
    """Send data over TCP, and return all that arrives until the agent closes the connection."""
    reader, writer = await asyncio.open_connection(str(LISTEN), PORT)
    with closing(writer), suppress(ConnectionResetError):
        writer.write(data)
        return await reader.read()
    return b""


@pytest.mark.parametrize("invalid", [b"\xff\xff", b"\0\3abc", b"\0\0"])
async def test_an_invalid_message_ends_its_connection(
    queries: list[Message], invalid: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dns_listener, "IDLE_TIMEOUT_S", None)
    assert len(await exchange(2 * FRAMED + invalid)) == 2 * len(FRAMED)
    assert len(queries) == 2


async def test_an_idle_connection_is_closed(
    queries: list[Message], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dns_listener, "IDLE_TIMEOUT_S", 0.05)
    assert await exchange(FRAMED[:-1]) == b""
    assert queries == []


async def test_a_client_that_never_reads_holds_little_of_the_kernel_s_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    taken = asyncio.get_running_loop().create_future()

    async def fill(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(bytes(1 << 20))
        taken.set_result((1 << 20) - writer.transport.get_write_buffer_size())

    listener = Listener(LISTEN, PORT, AsyncMock())
    monkeypatch.setattr(listener, "_serve_connection", fill)
    await listener.open()
    with socket.socket() as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1)
        client.connect((str(LISTEN), PORT))
        # Linux doubles the size, and may exceed it by one segment.
        assert await taken <= 3 * dns_listener.TCP_BUFFER_BYTES
    await listener.close()


async def test_a_further_connection_evicts_the_oldest_and_udp_goes_on(
    queries: list[Message], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dns_listener, "IDLE_TIMEOUT_S", None)
    clients = [await asyncio.open_connection(str(LISTEN), PORT) for _ in range(MAX_CONNECTIONS)]
    for reader, writer in clients:
        writer.write(FRAMED)
        await reader.readexactly(len(FRAMED))
    assert len(await exchange(FRAMED + b"\0\0")) == len(FRAMED)
    await eventually(clients[0][0].at_eof)
    assert not any(reader.at_eof() for reader, _ in clients[1:])
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.sendto(QUERY.to_wire(), (str(LISTEN), PORT))
        await eventually(lambda: len(queries) == MAX_CONNECTIONS + 2)
    for _, writer in clients:
        writer.close()


@pytest.mark.guarantee
async def test_one_udp_packet_yields_only_one_dns_query(queries: list[Message]) -> None:
    last = dns.message.make_query("a2.wgmap", "A")
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.setsockopt(socket.SOL_UDP, UDP_SEGMENT, len(QUERY.to_wire()))
        client.sendto(10 * QUERY.to_wire(), (str(LISTEN), PORT))
        client.sendto(last.to_wire(), (str(LISTEN), PORT))
        await eventually(lambda: last in queries)
    assert len(queries) <= 2


@pytest.fixture
def low_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dns_listener, "MAX_QUERIES_PER_S", 5)


@pytest.mark.guarantee
@pytest.mark.usefixtures("low_limit")
async def test_udp_and_tcp_share_a_rate_limit(
    queries: list[Message], monkeypatch: pytest.MonkeyPatch
) -> None:
    for second in (1, 2):
        monkeypatch.setattr(dns_listener, "now", lambda second=second: second)
        with socket.socket(type=socket.SOCK_DGRAM) as client:
            for _ in range(10):
                client.sendto(QUERY.to_wire(), (str(LISTEN), PORT))
        await exchange(10 * FRAMED)
        assert len(queries) == 5 * second


@pytest.mark.guarantee
async def test_pipelined_dns_queries_leave_a_reserve_for_other_clients(
    queries: list[Message], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(dns_listener, "now", lambda: 1)
    await exchange(dns_listener.MAX_QUERIES_PER_S * FRAMED + b"\0\0")
    assert len(queries) < dns_listener.MAX_QUERIES_PER_S
    assert len(await exchange(FRAMED + b"\0\0")) == len(FRAMED)


@pytest.mark.guarantee
@pytest.mark.parametrize("clients", ["users", "users at the socket's port", "containers"])
def test_each_dns_client_has_a_rate_limit_and_quiet_clients_have_a_reserve(
    clients: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    freeze_rates(monkeypatch)
    monkeypatch.setattr(dns_listener, "PACKETS_PER_CLIENT", 30)
    monkeypatch.setattr(dns_listener, "BUSY_PACKETS_PER_S", 45)
    own = "10.66.0.1"
    config = Mock(names=NamesSection(containers=".*"), agent=Mock(prefixes=[ip_network(own)]))
    address = own if clients == "containers" else str(LISTEN)
    port = PORT if clients == "users at the socket's port" else 53
    sources = {number: f"10.66.0.{number}" for number in range(2, 6)}
    with netbed("sh") as bed:
        host = bed.namespace("h")
        guests = bed.namespace("g")
        bridge, _ = bed.veth(host, guests, [f"{own}/24"], [f"{ip}/24" for ip in sources.values()])
        host.run("nft", f"table inet names {{\n{dns_listener.chains(config, [bridge])}}}")
        sender = guests if clients == "containers" else host

        def count_passing(number: int) -> int:
            with sender.entered(), socket_of_user(number) as client:
                if sender is guests:
                    client.bind((sources[number], 0))
                for _ in range(50):
                    with suppress(PermissionError):
                        client.sendto(b"query", (address, port))
            sender.run("ping", "-c1", "-W60", address)  # It follows the queries.
            return len(drain(server))

        with host.entered(), socket.socket(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as server:
            server.setsockopt(socket.IPPROTO_IP, socket.IP_TRANSPARENT, 1)
            server.bind((address, PORT))
            quiet = dns_listener.QUIET_PACKETS_PER_S
            assert list(map(count_passing, sources)) == [30, 30, quiet + 5, quiet]


def socket_of_user(uid: int) -> socket.socket:
    os.seteuid(uid)
    try:
        return socket.socket(type=socket.SOCK_DGRAM)
    finally:
        os.seteuid(0)


async def test_a_port_that_was_taken_is_bound_once_it_is_free() -> None:
    async def answer(query: Message) -> Message:
        return dns.message.make_response(query)

    listener = Listener(LISTEN, PORT, answer)
    with socket.create_server(("", PORT)), pytest.raises(NetworkError, match=r"TCP socket .*:342"):
        await listener.open()
    await listener.open()
    assert len(await exchange(FRAMED + b"\0\0")) == len(FRAMED)
    await listener.close()


@pytest.mark.guarantee
async def test_a_gateway_limits_dns_connections_per_device_and_still_accepts_another_device(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(dns_listener, "IDLE_TIMEOUT_S", None)
    forwarder = Mock(answer=AsyncMock(return_value=dns.message.make_response(QUERY)))
    keys = defaultdict[IPAddress, PublicKey](lambda: PrivateKey.generate().public)
    sockets = resolver.Resolver(
        Endpoint(LISTEN, PORT), "lo", forwarder, resolver.query_limit(), keys.__getitem__
    )

    async def is_served(device: int) -> bool:
        source = f"127.0.1.{device}", 0
        reader, writer = await asyncio.open_connection(str(LISTEN), PORT, local_addr=source)
        stack.callback(writer.close)
        writer.write(FRAMED)
        with suppress(ConnectionResetError):
            return bool(await reader.read(1))
        return False

    each = resolver.CONNECTIONS_PER_DEVICE
    async with AsyncExitStack() as stack:
        await sockets.open()
        stack.push_async_callback(sockets.close)
        for device in range(resolver.MAX_CONNECTIONS // each):
            assert [await is_served(device) for _ in range(each + 1)] == [*each * [True], False]
        assert await is_served(255)


async def test_a_device_keeps_its_connection_while_the_upstream_resolver_handles_its_query(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    key = PrivateKey.generate().public
    forwarder = Mock(is_ours=lambda _: False)
    sockets = resolver.Resolver(
        Endpoint(LISTEN, PORT), "lo", forwarder, resolver.query_limit(), lambda _: key
    )
    loop = asyncio.get_running_loop()
    clock = loop.time

    async def answer_late(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            query = await reader.readexactly(len(FRAMED))
            monkeypatch.setattr(loop, "time", lambda: clock() + 150)
            await asyncio.sleep(0.01)  # All earlier timers run first.
            writer.write(query)

    async with await asyncio.start_server(answer_late, str(LISTEN), 53), AsyncExitStack() as stack:
        await sockets.open()
        stack.push_async_callback(sockets.close)
        assert await exchange(FRAMED + b"\0\0") == FRAMED

"""The limits on the DNS queries of devices, and the separation of their cached answers."""

import socket
from collections.abc import AsyncIterator
from ipaddress import IPv6Address, ip_network

import dns.message
import pytest
from dns.rcode import NOERROR, SERVFAIL, Rcode

from support.core_control import SERVERS, Control
from wgmap.net import udp
from wgmap.protocol.dns import DNS_PORT
from wgmap.wg.keys import PrivateKey
from wgmap_agent.core.control.name_queries import NameQueries
from wgmap_agent.core.schedule import NEVER, Timers
from wgmap_agent.gateway.resolver import (
    ALL_QUERIES,
    DEVICE_BURST,
    QUERIES_PER_DEVICE,
    QUIET_BURST,
    query_limit,
)
from wgmap_agent.host.names.dns import MAX_CACHED_PER_DEVICE, Asker, Forwarder

OVERLAY = ip_network("10.66.0.0/16")
MAX_CACHED = 2 * MAX_CACHED_PER_DEVICE  # fewer than in the agent, so that a flood is short
PHONE = PrivateKey.generate().public
PRINTER = PrivateKey.generate().public


def test_a_dns_flood_from_one_device_does_not_block_other_devices() -> None:
    limit = query_limit()
    assert sum(limit.allows(PHONE, 1.0) for _ in range(10 * ALL_QUERIES)) == DEVICE_BURST
    assert limit.allows(PRINTER, 1.0)
    assert sum(limit.allows(PHONE, 2.0) for _ in range(ALL_QUERIES)) == QUERIES_PER_DEVICE


def test_the_dns_queries_of_all_devices_share_a_total_rate_limit() -> None:
    limit = query_limit()
    keys = [PrivateKey.generate().public for _ in range(2 * ALL_QUERIES)]
    assert sum(limit.allows(key, 1.0) for key in keys) == ALL_QUERIES


def test_many_busy_devices_leave_a_reserve_of_dns_queries_for_a_quiet_device() -> None:
    limit = query_limit()
    busy = [PrivateKey.generate().public for _ in range(100)]
    queries = QUERIES_PER_DEVICE * busy  # in each second
    end_s = 60
    admitted = [sum(limit.allows(key, second) for key in queries) for second in range(end_s + 1)]
    assert 0 < admitted[-1] <= ALL_QUERIES
    assert all(limit.allows(PHONE, end_s) for _ in range(QUIET_BURST))
    assert not limit.allows(PHONE, end_s)  # Now it is busy too.


@pytest.fixture
def servers() -> list[IPv6Address]:
    """The map servers that answer."""
    return [server.control_address for server in SERVERS]


@pytest.fixture
async def forwarder(
    servers: list[IPv6Address], monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[Forwarder]:
    def answer(_: udp.UdpEndpoint, data: bytes, server: udp.SocketAddress) -> None:
        response = dns.message.make_response(dns.message.from_wire(data))
        if IPv6Address(server[0]) in servers:
            made._on_response(response.to_wire(), (server[0], DNS_PORT))

    def flush() -> None:
        made.send_queries()
        while timers.deadline() != NEVER:
            timers.run_next(timers.deadline())
            made.send_queries()

    monkeypatch.setattr(udp, "open_socket", lambda *_: socket.socket(type=socket.SOCK_DGRAM))
    monkeypatch.setattr(udp.UdpEndpoint, "send", answer)
    monkeypatch.setattr("wgmap_agent.host.names.dns.MAX_CACHED", MAX_CACHED)
    monkeypatch.setattr("wgmap_agent.host.names.dns.MAX_CACHES", MAX_CACHED)
    timers = Timers()
    schedule = Control().schedule
    queries = NameQueries(timers, lambda: schedule)
    made = Forwarder("wgmap", [OVERLAY], [OVERLAY], "control", queries=queries, flush=flush)
    yield made
    made.close()


async def ask(forwarder: Forwarder, name: str, asker: Asker | None) -> Rcode:
    reply = await forwarder.answer(dns.message.make_query(f"{name}.wgmap", "A"), asker)
    return reply.rcode()


async def test_without_a_server_only_the_same_device_gets_a_cached_answer(
    forwarder: Forwarder, servers: list[IPv6Address]
) -> None:
    phone = Asker(PHONE, OVERLAY[2])
    assert await ask(forwarder, "a3", phone) == NOERROR
    servers.clear()
    askers = phone, Asker(PRINTER, phone.address), None
    assert [await ask(forwarder, "a3", asker) for asker in askers] == [NOERROR, SERVFAIL, SERVFAIL]


async def test_a_device_evicts_only_its_own_cached_answers(
    forwarder: Forwarder, servers: list[IPv6Address]
) -> None:
    """The printer asks from many addresses, as a router with a LAN can."""
    phone = Asker(PHONE, OVERLAY[0])
    await ask(forwarder, "a3", phone)
    for number in range(1, MAX_CACHED + 1):
        await ask(forwarder, f"n{number}", Asker(PRINTER, OVERLAY[number]))
    servers.clear()
    assert await ask(forwarder, "a3", phone) == NOERROR
    assert await ask(forwarder, "n1", Asker(PRINTER, OVERLAY[1])) == SERVFAIL

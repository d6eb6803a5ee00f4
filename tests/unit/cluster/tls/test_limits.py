"""The TLS listener's connection limits: eviction, timeouts and rate limits."""

import socket
from collections.abc import Iterator
from contextlib import ExitStack
from ipaddress import IPv4Address
from itertools import count
from zlib import crc32

import pytest

from wgmap.addresses import Endpoint
from wgmap.identifiers import TenantId
from wgmap_cluster.listeners.acceptor import AUTH_TIMEOUT_S
from wgmap_cluster.stream.link_owners import Owner
from wgmap_cluster.tls.connections import (
    CONNECTION_RATE,
    SILENCE_TIMEOUT_S,
    Connection,
    Connections,
)

POOL_SIZE = 4


class Clients:
    """Makes connections in two small pools."""

    def __init__(self, stack: ExitStack) -> None:
        self.limits = Connections(POOL_SIZE, POOL_SIZE)
        self._stack = stack
        self._ports = count(40000)

    def try_connect(self, source: bytes, now: float = 0.0, port: int = 1024) -> Connection | None:
        """Connect from an address that stands for the name ``source``."""
        remote = Endpoint(IPv4Address(crc32(source)), port)
        connection = self.limits.accept(now, socket.socket(), remote)
        return None if connection is None else self._stack.enter_context(connection)

    def anonymous(self, source: bytes) -> Connection:
        connection = self.try_connect(source)
        assert connection is not None
        return connection

    def with_key(self, source: bytes, tenant: int | None = 0, tunnel: int = 0) -> Connection:
        """Return a connection that WireGuard has authenticated, and that a tenant may claim."""
        connection = self.anonymous(source)
        self.limits.on_wireguard_answer(0.0, connection)
        if tenant is not None:
            port = next(self._ports)
            connection.endpoint = Endpoint.parse(f"127.128.0.1:{port}")
            self.limits.on_owners({connection.endpoint: Owner(TenantId(tenant), tunnel or port)})
        return connection


@pytest.fixture
def clients() -> Iterator[Clients]:
    with ExitStack() as stack:
        yield Clients(stack)


def are_open(*connections: Connection) -> list[bool]:
    return [not connection.has_ended for connection in connections]


def test_a_connection_flood_evicts_only_its_own_connections(clients: Clients) -> None:
    admitted = clients.with_key(b"flood")
    newcomer = clients.anonymous(b"other")
    flood = [clients.anonymous(b"flood") for _ in range(20)]
    assert are_open(admitted, newcomer) == [True, True]
    assert are_open(*flood) == [False] * 17 + [True] * 3


def test_a_second_connection_of_a_source_does_not_evict_the_only_one_of_another_source(
    clients: Clients,
) -> None:
    others = [clients.anonymous(source) for source in (b"a", b"b", b"c")]
    flood = [clients.anonymous(b"flood") for _ in range(2)]
    assert are_open(*others, *flood) == [True, True, True, False, True]


def test_a_peer_with_many_links_is_evicted_down_to_a_fair_share(clients: Clients) -> None:
    greedy = [clients.with_key(b"greedy") for _ in range(POOL_SIZE + 1)]
    assert are_open(*greedy) == [True, True, True, True, False]
    others = [clients.with_key(source) for source in (b"a", b"b", b"c", b"d")]
    assert are_open(*greedy) == [False, False, False, True, False]
    assert are_open(*others) == [True, True, True, False]


def test_a_tenant_with_many_sources_gets_a_quarter_of_the_connections(clients: Clients) -> None:
    greedy = [clients.with_key(bytes([number]), tenant=7) for number in range(POOL_SIZE)]
    assert are_open(*greedy) == [True, False, False, False]
    assert are_open(clients.with_key(b"a", tenant=8), clients.with_key(b"b")) == [True, True]


def test_one_key_counts_as_one_connection_in_its_tenants_quota(clients: Clients) -> None:
    clients.limits = Connections(max_admitted=8)  # two places for a tenant
    *_, newest = (clients.with_key(b"greedy", tenant=7, tunnel=1) for _ in range(10))
    assert are_open(newest, clients.with_key(b"neighbour", tenant=7)) == [True, True]


def test_unclaimed_links_evict_only_each_other(clients: Clients) -> None:
    office = [clients.with_key(b"office") for _ in range(2)]
    for number in range(10):
        clients.with_key(bytes([number]), tenant=None)
    assert are_open(*office, clients.with_key(b"late")) == [True, True, True]


def test_a_closed_connection_frees_its_place_in_the_pool(clients: Clients) -> None:
    first, *_ = (clients.with_key(bytes([number])) for number in range(POOL_SIZE))
    assert are_open(clients.with_key(b"late")) == [False]
    first.close()
    assert are_open(clients.with_key(b"late")) == [True]


def test_connections_time_out_unless_wireguard_answers_through_them(clients: Clients) -> None:
    connections = clients.anonymous(b"a"), clients.with_key(b"a"), clients.with_key(b"a")
    clients.limits.expire(AUTH_TIMEOUT_S - 1)
    assert are_open(*connections) == [True, True, True]
    clients.limits.expire(AUTH_TIMEOUT_S)
    assert are_open(*connections) == [False, True, True]
    for connection in (connections[0], connections[2]):
        clients.limits.on_wireguard_answer(100.0, connection)
    clients.limits.expire(SILENCE_TIMEOUT_S)
    assert are_open(*connections) == [False, False, True]


def test_a_source_that_connects_too_often_is_refused_before_tls(clients: Clients) -> None:
    _, burst = CONNECTION_RATE
    accepted = [clients.try_connect(b"flood") is not None for _ in range(burst + 10)]
    assert sum(accepted) == burst + 1  # with the reserve of its block
    assert clients.try_connect(b"other") is not None
    assert clients.try_connect(b"flood", now=1.0) is not None


def test_a_flood_behind_the_same_cgnat_leaves_another_port_block_its_reserve(
    clients: Clients,
) -> None:
    flood = [clients.try_connect(b"nat", port=port) for port in range(1024, 2048)]
    assert flood[-1] is None
    assert clients.try_connect(b"nat", port=2048) is not None
    assert clients.try_connect(b"nat", port=2049) is None


def test_one_key_cannot_fill_the_connection_pool(
    clients: Clients, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("wgmap_cluster.tls.connections.MAX_UNCLAIMED", 2)
    newcomer = clients.with_key(b"other", tenant=None)
    greedy = [clients.with_key(b"greedy", tenant=None) for _ in range(3)]
    assert are_open(newcomer, *greedy) == [True, False, False, True]

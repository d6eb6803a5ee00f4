"""A real server serves plain LISP clients that behave like Open Overlay Router."""

import ipaddress
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.fakes.xtr import Xtr, locator
from support.processes.supervisor import Server
from wgmap.addresses import IPAddress, IPNetwork
from wgmap.lisp.codec import decode, encode
from wgmap.lisp.messages import Eid, Locator, LocatorForm, MapNotify, MapRegister, Record
from wgmap_cluster.cli.main import main as wgmap

SECRET = b"correct horse"
SITE1, SITE2, AGENT = map(ipaddress.ip_network, ("10.66.1.0/24", "10.66.2.0/24", "10.66.9.9/32"))


def at(number: int) -> IPAddress:
    return ipaddress.ip_address(f"127.0.0.{number}")


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    server = Server(tmp_path, replica="wgmap_cluster.replica")
    try:
        server.ready()
        yield server
    finally:
        server.close()


def enrol(server: Server, name: str, prefix: object, address: IPAddress, *more: str) -> None:
    socket = str(server.config.parent / "admin.sock")
    command = ("peer", "add", name, "--prefix", str(prefix), "--control-address", str(address))
    assert wgmap(["--socket", socket, *command, *more]) == 0


def xtr(server: Server, number: int, prefix: IPNetwork, *, sha: str = "sha1") -> Xtr:
    enrol(
        server,
        f"site{number}",
        prefix,
        at(number),
        "--lisp-key",
        SECRET.decode(),
        "--lisp-auth",
        sha,
        "--allowed-endpoint",
        "192.0.2.0/24",
        "--allowed-endpoint",
        "2001:db8::/32",
    )
    return Xtr(at(number), prefix, SECRET, server.address)


def test_two_lisp_sites_resolve_each_other_also_after_a_locator_change(server: Server) -> None:
    with xtr(server, 41, SITE1) as site1, xtr(server, 42, SITE2) as site2:
        assert site1.register()
        assert site2.register()
        mapping = site1.look_up(SITE2[7])
        assert mapping is not None
        assert (mapping.eid.prefix, mapping.authoritative) == (SITE2, True)
        assert [each.address for each in mapping.locators] == [at(42)]
        assert mapping.ttl_minutes == 60, "it registered 1440 minutes, and would mis-time them"

        away = ipaddress.ip_address("192.0.2.42")
        assert site2.register(locator(away))
        assert site1.until_solicited()
        moved = site1.look_up(SITE2[7])
        assert moved is not None
        assert [each.address for each in moved.locators] == [away]
        assert site1.solicited == 1


@pytest.mark.slow
def test_a_plain_client_may_reregister_with_a_random_nonce_each_time(server: Server) -> None:
    """Unlike an agent's nonces, those of a plain client do not order its registrations."""
    with xtr(server, 41, SITE1) as site1, xtr(server, 42, SITE2) as site2:
        away = ipaddress.ip_address("192.0.2.41")
        for _ in range(5):
            assert site1.register(locator(away))
            assert site1.register()
        assert site2.register()
        mapping = site2.look_up(SITE1[1])
        assert mapping is not None
        assert [each.address for each in mapping.locators] == [at(41)]


@pytest.mark.slow
def test_a_map_reply_has_all_locators_in_order_with_priority_and_weight(server: Server) -> None:
    """A multihomed site keeps its locators' priorities and weights, for IPv4 and IPv6."""
    with xtr(server, 41, SITE1) as site1, xtr(server, 42, SITE2) as site2:
        wanted = (
            locator(ipaddress.ip_address("192.0.2.9"), 2, 30),
            locator(ipaddress.ip_address("2001:db8::9"), 1, 100),
            locator(at(41), 2, 70),
        )
        assert site1.register(*wanted)
        assert site2.register()
        mapping = site2.look_up(SITE1[1])
        assert mapping is not None
        values = [(each.address, each.priority, each.weight) for each in mapping.locators]
        assert values == [(each.address, each.priority, each.weight) for each in wanted]


@pytest.mark.guarantee
@pytest.mark.slow
def test_a_plain_client_gets_an_agents_locator_without_its_key(server: Server) -> None:
    """A locator with a key would crash the client. The agent is still notified of the lookup."""
    enrol(server, "agent", AGENT, at(49))
    with xtr(server, 41, SITE1) as site1, Xtr(at(49), AGENT, SECRET, server.address) as agent:
        assert site1.register()
        record = Record(Eid(AGENT), (Locator(at(49), 51820, b"k" * 32),), 1440)
        agent._send(encode(MapRegister(7, (record,))))
        notified = decode(agent._socket.recv(65535))
        assert isinstance(notified, MapNotify)
        mapping = site1.look_up(AGENT[0])
        assert mapping is not None
        assert [(each.address, each.form) for each in mapping.locators] == [
            (at(49), LocatorForm.PLAIN)
        ]
        told = decode(agent._socket.recv(65535))
        assert isinstance(told, MapNotify)
        assert [each.eid.prefix for each in told.records] == [SITE1]


@pytest.mark.slow
@pytest.mark.parametrize("wrong", ["secret", "algorithm", "prefix"])
def test_an_unauthenticated_registration_is_neither_acknowledged_nor_stored(
    server: Server, wrong: str
) -> None:
    sha = "sha256" if wrong == "algorithm" else "sha1"
    with xtr(server, 41, SITE1, sha=sha) as site1, xtr(server, 42, SITE2) as site2:
        if wrong == "secret":
            site1.secret = b"another"
        if wrong == "prefix":
            site1.eid = ipaddress.ip_network("10.66.3.0/24")
        assert not site1.register(wait_s=1.5)
        assert site2.register(), "the server answers a valid client"
        mapping = site2.look_up(SITE1[1])
        assert mapping is not None
        assert mapping.locators == ()


@pytest.mark.slow
def test_an_unknown_address_gets_a_negative_reply_with_a_short_ttl(server: Server) -> None:
    with xtr(server, 41, SITE1) as site1:
        assert site1.register()
        mapping = site1.look_up(ipaddress.ip_address("10.66.200.1"))
        assert mapping is not None
        assert (mapping.locators, mapping.ttl_minutes <= 15) == ((), True)

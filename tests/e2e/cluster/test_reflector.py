"""A map server drops unchanged quiet NAT probes, and rate-limits its answers to a flood."""

import asyncio
import socket
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack
from ipaddress import ip_address
from types import SimpleNamespace
from typing import Any

import pytest

from support.netns import netbed
from support.waiting import eventually
from wgmap.addresses import Endpoint
from wgmap.limits.token_bucket import Rate
from wgmap.net import rawport
from wgmap.protocol import nat_probe, search
from wgmap.wg.keys import PrivateKey
from wgmap_cluster.responder import reflector
from wgmap_cluster.responder.cookies import Cookies
from wgmap_cluster.responder.searches import Searches
from wgmap_cluster.responder.stream_consumer import StreamConsumer
from wgmap_cluster.supervisor.sockets import open_probe_sockets

pytestmark = pytest.mark.netns
RATE = 20
PROBES = 200
NO_SEARCHES = Searches(StreamConsumer(None), Counter())
CONTROL_PORT = 51822
DATA_PORT = 40001
TIMEOUT_S = 10.0
IP_OPTIONS = bytes(8 * [1])  # "no operation" (RFC 791)


@pytest.fixture
def raw_sockets() -> Iterator[list[socket.socket]]:
    """Run the test in a namespace, and return a server's raw sockets for IPv4 and IPv6."""
    control: Any = SimpleNamespace(port=CONTROL_PORT)
    with netbed("qp") as bed, bed.namespace("s").entered(), ExitStack() as stack:
        yield [stack.enter_context(raw) for raw in open_probe_sockets(control)]


def quiet_probe(expected: str | None, key: bytes = bytes(32)) -> bytes:
    endpoint = None if expected is None else Endpoint.parse(expected)
    return nat_probe.probe(key, bytes(nat_probe.NONCE_BYTES), endpoint)


@pytest.mark.parametrize("options", [b"", IP_OPTIONS], ids=["plain", "IP options"])
def test_the_kernel_drops_a_quiet_probe_only_if_it_has_the_expected_source(
    raw_sockets: list[socket.socket], options: bytes
) -> None:
    source = Endpoint(ip_address("127.0.0.2"), DATA_PORT)
    unchanged = quiet_probe(str(source))
    others = [
        quiet_probe(None),
        quiet_probe(f"127.0.0.2:{DATA_PORT + 1}"),
        quiet_probe(f"127.0.0.2:{CONTROL_PORT}"),
        quiet_probe(f"127.0.0.1:{DATA_PORT}"),
        quiet_probe(f"[::127.0.0.2]:{DATA_PORT}"),
        quiet_probe(f"[1::ffff:127.0.0.2]:{DATA_PORT}"),
        quiet_probe(f"[0:0:1::ffff:127.0.0.2]:{DATA_PORT}"),
        bytes((search.QUERY,)) + unchanged[1:],
    ]
    raw = raw_sockets[0]
    raw.settimeout(TIMEOUT_S)
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind((str(source.address), source.port))
        udp.setsockopt(socket.IPPROTO_IP, socket.IP_OPTIONS, options)
        for message in others:
            udp.sendto(unchanged, ("127.0.0.1", CONTROL_PORT))
            udp.sendto(message, ("127.0.0.1", CONTROL_PORT))
            header_words = raw.recv(1, socket.MSG_PEEK)[0] & 0x0F
            assert 4 * header_words == 20 + len(options)
            assert rawport.receive(raw).data == message
            assert not nat_probe.is_unchanged(message, source)


async def test_the_reflector_drops_an_unchanged_quiet_probe_over_ipv6(
    raw_sockets: list[socket.socket],
) -> None:
    key = PrivateKey.generate().public
    counters = Counter[str]()
    raw = raw_sockets[1]
    reflector.Reflector([raw], CONTROL_PORT, key, Cookies(bytes(32)), counters, NO_SEARCHES)
    with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as udp:
        udp.bind(("::1", DATA_PORT))
        for port in (DATA_PORT, DATA_PORT + 1):
            udp.sendto(quiet_probe(f"[::1]:{port}", nat_probe.mac_key(key)), ("::1", CONTROL_PORT))
        await eventually(counters.total, "a probe is answered")
        asyncio.get_running_loop().remove_reader(raw)
        udp.settimeout(TIMEOUT_S)
        reflection = nat_probe.read(udp.recv(100), bytes(nat_probe.NONCE_BYTES))
    assert counters == {"probe.answered": 1}
    assert reflection is not None
    assert reflection.endpoint == Endpoint(ip_address("::1"), DATA_PORT)


@pytest.mark.guarantee
async def test_answers_to_nat_probes_are_rate_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reflector, "now", lambda: 0.0)
    monkeypatch.setattr(reflector, "TOTAL_RATE", Rate(per_s=RATE, burst=RATE // 10))
    key = PrivateKey.generate().public
    counters = Counter[str]()
    probe = nat_probe.probe(nat_probe.mac_key(key), bytes(nat_probe.NONCE_BYTES))
    with socket.socket(type=socket.SOCK_DGRAM) as udp:
        udp.bind(("127.0.0.1", 0))
        address = udp.getsockname()
        with rawport.open_raw(socket.AF_INET, address[1], (nat_probe.PROBE,), 1 << 20) as raw:
            reflector.Reflector([raw], address[1], key, Cookies(bytes(32)), counters, NO_SEARCHES)
            for _ in range(PROBES):
                udp.sendto(probe, address)
            await eventually(lambda: counters.total() == PROBES, "all probes are read")
            asyncio.get_running_loop().remove_reader(raw)
    assert 0 < counters["probe.answered"] <= RATE / 10, "the burst is a tenth of the rate"


async def test_one_source_of_nat_probes_cannot_exhaust_the_rate_limit_for_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(reflector, "now", lambda: 0.0)
    monkeypatch.setattr(reflector, "TOTAL_RATE", Rate(per_s=1000, burst=100))
    monkeypatch.setattr(reflector, "SOURCE_RATE", Rate(per_s=1.0, burst=10), raising=False)
    key = PrivateKey.generate().public
    counters = Counter[str]()
    probe = nat_probe.probe(nat_probe.mac_key(key), bytes(nat_probe.NONCE_BYTES))
    with (
        socket.socket(type=socket.SOCK_DGRAM) as flood,
        socket.socket(type=socket.SOCK_DGRAM) as other,
    ):
        flood.bind(("127.0.0.1", 0))
        other.bind(("127.0.0.2", 0))
        address = flood.getsockname()
        with rawport.open_raw(socket.AF_INET, address[1], (nat_probe.PROBE,), 1 << 20) as raw:
            reflector.Reflector([raw], address[1], key, Cookies(bytes(32)), counters, NO_SEARCHES)
            for _ in range(PROBES):
                flood.sendto(probe, address)
            await eventually(lambda: counters.total() == PROBES, "the flood is read")
            answered = counters["probe.answered"]
            other.sendto(probe, address)
            await eventually(lambda: counters.total() > PROBES, "the other probe is read")
            asyncio.get_running_loop().remove_reader(raw)
    assert counters["probe.answered"] == answered + 1

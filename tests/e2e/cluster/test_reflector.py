"""A map server rate-limits its answers to a flood of NAT probes."""

import asyncio
import socket
from collections import Counter

import pytest

from support.waiting import eventually
from wgmap.limits.token_bucket import Rate
from wgmap.net import rawport
from wgmap.protocol import nat_probe
from wgmap.wg.keys import PrivateKey
from wgmap_cluster.responder import reflector
from wgmap_cluster.responder.cookies import Cookies
from wgmap_cluster.responder.searches import Searches
from wgmap_cluster.responder.stream_consumer import StreamConsumer

pytestmark = pytest.mark.netns
RATE = 20
PROBES = 200
NO_SEARCHES = Searches(StreamConsumer(None), Counter())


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

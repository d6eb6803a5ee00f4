"""More comes in than can be served: who waits, who is served, and what is counted.

The responder is stopped while datagrams pile up in its socket, and then continues: what it does
with them depends on no other load of the machine. Answers are in the order in which they came.
"""

from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from support.builders.tables import request
from support.fakes.loopback_agents import Sources, address, prefix, write_peers
from support.fakes.responder import map_register
from support.lab import execute, program
from support.netns import paused
from support.processes.supervisor import Server
from wgmap.lisp.codec import decode
from wgmap.lisp.messages import MapNotify, MapReply
from wgmap_chaos.lab.observation import admin_get

pytestmark = [pytest.mark.slow, pytest.mark.timeout(120)]
PEERS = 40
QUIET_S = 4.0  # a busy machine syncs a log for a second or two


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    made = Server(tmp_path, replica="wgmap_cluster.replica")
    try:
        made.ready()
        file = write_peers(tmp_path / "peers", PEERS)
        done = execute(
            program("wgmap"), "--socket", str(tmp_path / "admin.sock"), "peer", "import", str(file)
        )
        assert done.returncode == 0, done.stderr
        yield made
    finally:
        made.close()


@pytest.fixture
def sources(server: Server) -> Iterator[Sources]:
    with Sources(server.address) as opened:
        for number in range(PEERS):
            opened.send(address(number), register(number, 1))
        assert {to for to, _ in opened.heard(QUIET_S)} == set(map(address, range(PEERS)))
        yield opened


def register(number: int, nonce: int, ttl: int = 60) -> bytes:
    return map_register(nonce, prefix(number), at=address(number), ttl=ttl, data=number + 1)


def counted(server: Server) -> Counter[str]:
    """Return what the responder counted; it tells every second, and was quiet for longer."""
    view = admin_get(server.config.with_name("admin.sock"), "/v1/counters")
    assert view is not None
    (responder,) = view["responders"]
    return Counter(responder)


def test_who_asks_once_does_not_wait_for_a_flood_of_another(
    server: Server, sources: Sources
) -> None:
    flood, honest, sent = address(1), [address(n) for n in (2, 3, 4)], 4000
    with paused(server.pids()["responder"]):
        for _ in range(sent):
            sources.send(flood, request("10.0.0.7/32"))
        for one in honest:
            sources.send(one, request("10.0.0.7/32"))
    order = [to for to, data in sources.heard(QUIET_S) if isinstance(decode(data), MapReply)]
    places = [order.index(one) for one in honest]
    assert max(places) < sent / 10, f"served behind {max(places)} of a flood"
    counters = counted(server)
    answered = order.count(flood)
    shed = counters["shed.lookup"] + counters["shed.late"]
    assert shed == sent - answered, "each is answered or counted"
    assert counters["shed.lookup"] > sent / 2
    assert counters["shed.later"] == 0


def test_lookups_come_before_new_registers(server: Server, sources: Sources) -> None:
    """A refresh has a lookup's place once its barrier came, which may be at once.

    The order of all classes is shown where it is made, in
    tests/unit/cluster/responder/test_backlog.py.
    """
    # Those of the first turns are served before anything better is there.
    with paused(server.pids()["responder"]):
        for kind in ("refresh", "register", "lookup"):
            for number in range(PEERS):
                for again in range(10):
                    sources.send(address(number), datagram(kind, number, again))
    places: dict[str, list[int]] = {"lookup": [], "register": [], "refresh": []}
    heard = [decode(data) for _, data in sources.heard(QUIET_S)]
    for place, message in enumerate(heard):
        if isinstance(message, MapNotify):
            places["register"].append(place)
        elif isinstance(message, MapReply):
            places["refresh" if message.nonce & 1 << 62 else "lookup"].append(place)
    middle = {kind: sorted(found)[len(found) // 2] for kind, found in places.items()}
    assert middle["lookup"] < middle["register"], middle
    counters = counted(server)
    # On a machine that has much else to do; a refresh has a time limit of its own.
    late = counters["shed.late"] + counters["refresh.timed_out"]
    assert 20 * PEERS - len(places["lookup"]) - len(places["refresh"]) <= late
    assert len(places["register"]) >= PEERS - late, "of several of one peer the newest counts"
    assert not any(counters[f"shed.{kind}"] for kind in ("lookup", "later"))


def datagram(kind: str, number: int, again: int) -> bytes:
    if kind == "register":
        return register(number, 2 + again, ttl=60 + again)
    refresh = kind == "refresh"
    nonce = (1 << 62 if refresh else 0) | number << 8 | again
    return request("10.0.0.7/32", nonce=nonce, refresh=refresh)


def test_every_class_counts_what_it_sheds(server: Server, sources: Sources) -> None:
    flood, sent = address(5), 2000
    with paused(server.pids()["responder"]):
        for again in range(sent):
            sources.send(flood, datagram("refresh", 5, again % 256))
            sources.send(flood, register(5, 1))  # known: a repetition as well
            sources.send(flood, register(5, 2 + again))
        sources.send(address(6), request("10.0.0.7/32"))
    first = next(to for to, data in sources.heard(QUIET_S) if isinstance(decode(data), MapReply))
    refreshed = [to for to, _ in sources.heard(QUIET_S)]
    assert address(6) in (first, *refreshed)
    counters = counted(server)
    assert counters["shed.lookup"] == 0
    assert counters["shed.later"] > 0
    served = counters["refresh.received"] + counters["registration.received"] - PEERS
    shed = counters["shed.later"] + counters["shed.late"]  # the machine may have much else to do
    assert served + shed == 3 * sent

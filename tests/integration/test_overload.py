"""An overloaded responder serves requests in a fair order, and counts those that it sheds.

The responder is paused while datagrams queue up in its socket, so the result does not depend on the
machine's load.
"""

import statistics
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from support.builders.tables import request
from support.fakes.loopback_agents import Sources, address, prefix, write_peers
from support.fakes.responder import map_register
from support.lab import execute, program
from support.netns import paused
from support.processes.supervisor import Server
from support.waiting import wait_until
from wgmap.lisp.codec import decode
from wgmap.lisp.messages import MapNotify, MapReply, Message
from wgmap_chaos.lab.observation import admin_get

pytestmark = pytest.mark.slow
PEERS = 40
NEWEST_NONCE = 11
Answers = list[tuple[str, Message]]  # in order of arrival, each with the agent's address


@pytest.fixture
def server(tmp_path: Path) -> Iterator[Server]:
    running = Server(tmp_path, replica="wgmap_cluster.replica")
    try:
        running.ready()
        file = write_peers(tmp_path / "peers", PEERS)
        done = execute(
            program("wgmap"), "--socket", str(tmp_path / "admin.sock"), "peer", "import", str(file)
        )
        assert done.returncode == 0, done.stderr
        yield running
    finally:
        running.close()


@pytest.fixture
def sources(server: Server) -> Iterator[Sources]:
    wait_until(lambda: counted(server)["table.peers"] == PEERS, "the responder knows the peers")
    with Sources(server.address) as opened:
        for number in range(PEERS):
            opened.send(address(number), register(number, 1))
        receive(opened, lambda answers: len({agent for agent, _ in answers}) == PEERS)
        yield opened


def register(number: int, nonce: int, ttl: int = 60) -> bytes:
    return map_register(nonce, prefix(number), at=address(number), ttl=ttl, data=number + 1)


def counted(server: Server) -> Counter[str]:
    """Return the responder's counters, which it reports once a second."""
    view = admin_get(server.config.with_name("admin.sock"), "/v1/counters")
    assert view is not None
    return sum(map(Counter, view["responders"]), Counter[str]())


def receive(sources: Sources, is_complete: Callable[[Answers], bool]) -> Answers:
    """Collect the responder's replies until all expected ones have arrived."""
    answers: Answers = []

    def poll() -> bool:
        answers.extend((agent, decode(data)) for agent, data in sources.waiting())
        return is_complete(answers)

    wait_until(poll, lambda: f"all answers; {len(answers)} arrived")
    return answers


def test_a_single_lookup_is_not_queued_behind_another_peers_flood(
    server: Server, sources: Sources
) -> None:
    flood = address(1)
    honest = [address(n) for n in (2, 3, 4)]
    sent = 4000
    with paused(server.pids()["responder"]):
        for _ in range(sent):
            sources.send(flood, request(prefix(7)))
        for sender in honest:
            sources.send(sender, request(prefix(7)))

    def all_are_answered_or_counted(answers: Answers) -> bool:
        counters = counted(server)
        return len(answers) + counters["shed.lookup"] + counters["shed.late"] == sent + len(honest)

    order = [agent for agent, _ in receive(sources, all_are_answered_or_counted)]
    places = [order.index(agent) for agent in honest]
    assert max(places) < sent / 10, f"served behind {max(places)} of a flood"
    counters = counted(server)
    assert counters["shed.lookup"] > sent / 2
    assert counters["shed.later"] == 0


def test_lookups_have_priority_over_new_registrations(server: Server, sources: Sources) -> None:
    """Skip registration refreshes, which count as lookups once their read barrier is done.

    tests/unit/cluster/responder/test_backlog.py checks the order of all classes.
    """
    # The first batches are served before any request of a higher class has been read.
    with paused(server.pids()["responder"]):
        for kind in ("refresh", "register", "lookup"):
            for number in range(PEERS):
                for again in range(10):
                    sources.send(address(number), datagram(kind, number, again))
    places: dict[str, list[int]] = {"lookup": [], "register": [], "refresh": []}

    def all_are_answered_or_late(answers: Answers) -> bool:
        counters = counted(server)
        late = counters["shed.late"]  # on a busy machine
        replies = [message for _, message in answers if isinstance(message, MapReply)]
        # Of a peer's queued registrations, only the newest must be acknowledged.
        registered = {
            agent
            for agent, message in answers
            if isinstance(message, MapNotify) and message.nonce == NEWEST_NONCE
        }
        unanswered = late + counters["refresh.timed_out"]
        return len(replies) + unanswered >= 20 * PEERS and len(registered) + late >= PEERS

    for place, (_, message) in enumerate(receive(sources, all_are_answered_or_late)):
        if isinstance(message, MapNotify):
            places["register"].append(place)
        elif isinstance(message, MapReply):
            places["refresh" if message.nonce & 1 << 62 else "lookup"].append(place)
    middle = {kind: statistics.median(places[kind]) for kind in ("lookup", "register")}
    assert middle["lookup"] < middle["register"], middle
    counters = counted(server)
    assert not any(counters[f"shed.{kind}"] for kind in ("lookup", "later"))


def datagram(kind: str, number: int, again: int) -> bytes:
    if kind == "register":
        return register(number, 2 + again, ttl=60 + again)
    refresh = kind == "refresh"
    nonce = (1 << 62 if refresh else 0) | number << 8 | again
    return request(prefix(7), nonce=nonce, refresh=refresh)


@pytest.mark.drill
def test_each_priority_class_counts_its_own_dropped_requests(
    server: Server, sources: Sources
) -> None:
    flood = address(5)
    sent = 2000
    with paused(server.pids()["responder"]):
        for again in range(sent):
            sources.send(flood, datagram("refresh", 5, again % 256))
            sources.send(flood, register(5, 1))  # a renewal of a known registration
            sources.send(flood, register(5, 2 + again))
        sources.send(address(6), request(prefix(7)))

    def all_are_served_or_counted() -> bool:
        counters = counted(server)
        served = counters["refresh.received"] + counters["registration.received"] - PEERS
        dropped = counters["shed.later"] + counters["shed.late"] + counters["backlog.replaced"]
        return served + dropped == 3 * sent

    receive(sources, lambda answers: address(6) in dict(answers))
    wait_until(all_are_served_or_counted, lambda: str(counted(server)))
    counters = counted(server)
    assert counters["shed.lookup"] == 0
    assert counters["shed.later"] > 0

"""Replaced tables are compared and released in small steps, and their memory is freed."""

import gc
from collections.abc import Callable, Iterator
from weakref import WeakValueDictionary

import pytest
from msgspec.structs import replace

from support.builders.tables import CLUSTER, Network, enrolled, mapped, notifies, revocation
from wgmap.identifiers import DEFAULT_TENANT
from wgmap_cluster.responder.stream_consumer import CHUNK_SIZE, StreamConsumer
from wgmap_cluster.responder.tables import Tables
from wgmap_cluster.state.rows import Peer, Row
from wgmap_cluster.stream.messages import Frame

COUNT = 3 * CHUNK_SIZE


class Watched(str):  # noqa: SLOT000  # weak references need that
    """A row's name, used to detect whether the row has been freed."""


THERE = WeakValueDictionary[int, Watched]()


@pytest.fixture(autouse=True)
def _uncollected() -> Iterator[None]:
    """Disable garbage collection, as in a responder whose tables are frozen."""
    gc.collect()
    gc.disable()
    yield
    gc.enable()


def peers() -> int:
    return len(THERE)


def watched(peer: Peer) -> Peer:
    watched_name = Watched(peer.name)
    THERE[id(watched_name)] = watched_name
    return replace(peer, name=watched_name)


def name(number: int) -> str:
    return f"a{number}"


def host(number: int) -> str:
    return f"10.66.{number >> 8}.{number & 255}/32"


def network(version: int, wrap: Callable[[Peer], Peer] = watched) -> tuple[Row, ...]:
    hosts = [mapped(name(n), host(n), version=version, rloc="192.0.2.9") for n in range(1, COUNT)]
    return (*(wrap(enrolled(name(number))) for number in range(1, COUNT + 1)), *hosts)


def unwatched(version: int) -> tuple[Row, ...]:
    """Return rows that can be looked up: msgpack, and so a stamp, takes no subclass of ``str``."""
    return network(version, wrap=lambda peer: peer)


def test_a_snapshot_replaces_the_former_tables_which_are_freed() -> None:
    there = Network()
    before = peers()
    for index in range(2, 6):
        there.copy(index, CLUSTER, *network(index))
        there.tick(1.0)
        assert peers() == before + COUNT
    assert not there.service.counters["rejected.unknown_source"]


def test_an_aborted_or_restarted_snapshot_is_freed() -> None:
    there = Network(*network(1))
    before = peers()
    there.service.on_replica_message(Frame(8, (CLUSTER, *network(8)), begins=True), there.now)
    there.service.on_replica_message(Frame(9, (CLUSTER, *network(9)), begins=True), there.now)
    assert peers() == before + 2 * COUNT
    there.service.on_replica_detached()
    there.service.on_replica_attached(there.now)
    there.tick(1.0)
    assert peers() == before


def test_subscribers_are_notified_of_the_differences_in_a_snapshot_chunk_by_chunk() -> None:
    there = Network(*unwatched(1))
    for number in range(1, COUNT):
        there.ask(name(COUNT), host(number))
    first = there.copy(8, CLUSTER, *unwatched(8))
    assert len(notifies(first)) <= CHUNK_SIZE
    told: set[str] = set()
    pushed = first
    while pushed:
        there.acknowledge(pushed)
        told |= {
            str(record.eid.prefix) for _, notify in notifies(pushed) for record in notify.records
        }
        pushed = there.tick(0.05)
        assert all(
            record.version == 8 for _, notify in notifies(pushed) for record in notify.records
        )
    assert told == {host(number) for number in range(1, COUNT)}


def test_a_revocation_that_came_with_new_tables_is_notified_once() -> None:
    there = Network(*unwatched(1))
    for number in range(1, COUNT):
        there.ask(name(COUNT), host(number))
    pushed = there.copy(8, CLUSTER, *unwatched(1), revocation(1, "a9000", "10.67.0.0/32"))
    told: list[str] = []
    while pushed:
        told += [to for to, notify in notifies(pushed) if notify.xtr]
        there.acknowledge(pushed)
        pushed = there.tick(0.04)  # shorter than the retransmission interval
    assert len(told) == len(set(told)) == COUNT - 1, "of all that registered"
    there.tick(1.0)
    assert not there.service.consumer.has_retired


def tables() -> Tables:
    filled = Tables()
    for row in network(1):
        filled.put(row)
    return filled


def test_freeing_rows_in_chunks_empties_every_index() -> None:
    former = tables()
    while former.free_rows(CHUNK_SIZE):
        pass
    assert [
        *former.names[DEFAULT_TENANT],
        *former.keys,
        *former.addresses,
        *former.peer_mappings,
    ] == []
    assert len(former.space(DEFAULT_TENANT, 4)) == 0


def steps(count: int) -> int:
    """Return the number of steps needed to release this many tables."""
    consumer = StreamConsumer(relay=None)
    for _ in range(count):
        consumer.retire(tables())
    taken = 0
    while consumer.has_retired:
        consumer.step_retired()
        taken += 1
    return taken


def test_several_retired_tables_are_freed_in_as_few_steps_as_one() -> None:
    assert 1 < steps(3) == steps(1)

"""Recent changes are read by index: all in order, or with a report that some are gone."""

import tracemalloc
from collections.abc import Sequence

import pytest
from msgspec.structs import replace

from support.builders.state_machine import Driver, enrol, load_snapshot, register
from wgmap.identifiers import DEFAULT_TENANT, PackedPrefix, PeerNumber, TenantId
from wgmap_cluster.state.machine import Changes, ChangeSet, Machine
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.rows import (
    TABLES,
    Audit,
    Cluster,
    Event,
    Mapping,
    Peer,
    Registration,
    Row,
    Tenant,
    table_of,
)
from wgmap_cluster.state.state import State

ROWS = [Tenant(TenantId(number)) for number in range(10)]


def read(changes: Changes, index: int, most: int = 1) -> tuple[int, Sequence[Row]] | None:
    change = changes.since(index, most)
    return None if change is None else (change.index, change.rows)


def test_the_change_buffer_returns_one_log_entry_or_several_on_request() -> None:
    changes = Changes()
    changes.add(3, (ROWS[3],))
    changes.add(4, ())
    changes.add(7, (ROWS[7], ROWS[8]))
    assert read(changes, 0) == (3, [ROWS[3]])
    assert read(changes, 3) == (7, [ROWS[7], ROWS[8]])
    assert read(changes, 0, most=9) == (7, [ROWS[3], ROWS[7], ROWS[8]])
    assert read(changes, 7) == (7, [])
    assert read(changes, 9) == (9, []), "it knows more than we: we have just started"
    assert read(changes, -1) is None


def test_a_full_change_buffer_drops_the_oldest_rows_and_a_lagging_reader_gets_none(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("wgmap_cluster.state.machine.MAX_ROWS", 3)
    changes = Changes()
    for index in range(1, 6):
        changes.add(index, (ROWS[index],))
    assert read(changes, 1) is None
    assert read(changes, 2, most=9) == (5, ROWS[3:6])


def test_a_change_callback_is_called_only_for_the_next_log_entry() -> None:
    changes = Changes()
    called = []
    changes.once(lambda: called.append(changes.index))
    changes.add(1, ())
    changes.add(2, ())
    assert called == [1]


def test_the_state_machine_buffers_each_commands_rows_until_a_snapshot_is_loaded() -> None:
    driver = Driver()
    driver.done(enrol("a1", 1, "10.66.1.0/24"))
    driver.registered(register(1, 1, "10.66.1.0/24"))
    driver.apply_bytes(b"\x01 nonsense")
    changes = driver.machine.changes
    kinds = [
        list(map(type, (changes.since(index) or ChangeSet(0, ())).rows)) for index in (1, 2, 3)
    ]
    assert kinds == [[Peer, Audit, Cluster, Event], [Mapping, Registration, Event], []]
    assert driver.machine.index == 4

    other = Machine()
    load_snapshot(other, driver.machine.snapshot())
    assert other.changes.since(3) is None
    assert read(other.changes, 4) == (4, [])


def test_tables_are_in_the_order_of_their_numbers_on_the_wire() -> None:
    assert all(table_of(kind) == kind.__struct_config__.tag for kind in TABLES)


@pytest.mark.parametrize("peers", [0, 1])
def test_a_table_scan_during_a_restore_finds_the_mappings_of_peers_not_yet_restored(
    peers: int,
) -> None:
    state = State()
    rows: list[Row] = [replace(state.cluster, restoring=b"digest")]
    for number in (1, 2):
        address = number.to_bytes(4)
        rows += [
            Peer(PeerNumber(number), f"p{number}", b"", address, DEFAULT_TENANT, PeerSpec())
        ] * (number <= peers)
        rows.append(Registration(PeerNumber(number), 1, b"", 0.0, 1))
        rows.append(
            Mapping(
                DEFAULT_TENANT, PackedPrefix(b"\x20" + address), PeerNumber(number), b"", (), 1, 1
            )
        )
    for row in rows:
        state.put(row)
    walked = [row for chunk in state.walk(TABLES, 256) for row in chunk]
    assert [row for row in rows if row not in walked] == []


def test_a_paused_table_scan_holds_no_copy_of_a_large_table() -> None:
    state = State()
    count = 5000
    for number in range(1, count + 1):
        address = number.to_bytes(4)
        state.put(Peer(PeerNumber(number), f"p{number}", b"", address, DEFAULT_TENANT, PeerSpec()))
        state.put(Registration(PeerNumber(number), 1, b"", 0.0, 1))
        state.put(
            Mapping(
                DEFAULT_TENANT, PackedPrefix(b"\x20" + address), PeerNumber(number), b"", (), 1, 1
            )
        )
    walks = [state.walk([kind], 1) for kind in (Peer, Registration, Mapping)]
    tracemalloc.start()
    for walk in walks:
        next(walk)
    held, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert held < 4 * count, "a list of keys takes 8 bytes for each"
    assert [len(list(walk)) for walk in walks] == [count - 1] * 3

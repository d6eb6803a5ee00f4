"""The responder's copy of the tables: comparison with simple models, and replication."""

import ipaddress

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from support.builders.tables import (
    CLUSTER,
    SETTINGS,
    Network,
    control,
    enrolled,
    key,
    mapped,
    packed,
    prefix,
    replies,
    sent,
    told,
    unmapped,
)
from wgmap.addresses import prefix_from_bytes
from wgmap.identifiers import DEFAULT_TENANT, PackedPrefix, PeerNumber, TenantId
from wgmap_cluster.responder.actions import Action
from wgmap_cluster.responder.lookups import MAX_REFRESHES
from wgmap_cluster.responder.tables import Tables
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.prefixes import host
from wgmap_cluster.state.rows import Mapping, Tenant, tombstone
from wgmap_cluster.stream.messages import Attach, Barrier, Frame, ResponderNote

# A small corner of the address space, so that prefixes are often nested.
prefixes = st.builds(
    lambda address, length: prefix(
        str(ipaddress.ip_network((address << (32 - length) & 0xFFFFFFFF, length), strict=False))
    ),
    st.integers(0, 31),
    st.integers(27, 32),
)
owned = st.lists(st.tuples(prefixes, st.integers(1, 3)), max_size=12)


def _tables(rows: list[tuple[PackedPrefix, int]]) -> Tables:
    tables = Tables()
    owner = dict(rows)
    for peer in set(owner.values()):
        prefixes = tuple(where for where in owner if owner[where] == peer)
        tables.put(replace(enrolled(f"a{peer}"), spec=PeerSpec(prefixes)))
    for where, peer in rows:
        tables.put(Mapping(DEFAULT_TENANT, where, PeerNumber(peer), b"", (), 60, 1))
    return tables


def _prefix_of(mapping: Mapping | None) -> bytes | None:
    return None if mapping is None else mapping.prefix


def _covers(wide: bytes, address: bytes) -> bool:
    return ipaddress.ip_address(address) in prefix_from_bytes(wide)


@given(owned, st.integers(0, 31), st.booleans())
def test_longest_match_subprefixes_and_free_prefixes_agree_with_a_simple_model(
    rows: list[tuple[PackedPrefix, int]], last: int, high: bool
) -> None:
    tables = _tables(rows)
    space = tables.space(DEFAULT_TENANT, 4)
    owner = dict(rows)
    address = (last << 5 if high else last).to_bytes(4)
    holding = [p for p in owner if _covers(p, address)]
    best = max(holding, key=lambda p: p[0], default=None)
    found = tables.find_mapping((DEFAULT_TENANT, host(address)))
    assert _prefix_of(found) == best
    if found is None or best is None:
        empty = prefix_from_bytes(space.largest_free_prefix(address, 0))
        assert not any(empty.overlaps(prefix_from_bytes(p)) for p in owner)
        if empty.prefixlen:
            wider = empty.supernet()
            assert any(wider.overlaps(prefix_from_bytes(p)) for p in owner)
        return
    foreign = {p for p in owner if owner[p] != owner[best] and p[0] > best[0]}
    part = prefix_from_bytes(
        space.largest_free_prefix(address, best[0], (PeerNumber(owner[best]),))
    )
    assert ipaddress.ip_address(address) in part
    assert part.prefixlen >= best[0]
    inside = [p for p in foreign if prefix_from_bytes(p).subnet_of(prefix_from_bytes(best))]
    assert not any(part.overlaps(prefix_from_bytes(p)) for p in inside)
    if part.prefixlen > best[0]:
        assert any(part.supernet().overlaps(prefix_from_bytes(p)) for p in inside)
    subprefixes, are_all = space.split(found, (found.peer,), 64, 256)
    assert are_all
    left = {a for subprefix in subprefixes for a in prefix_from_bytes(subprefix)}
    taken = {a for p in inside for a in prefix_from_bytes(p)}
    assert left == set(prefix_from_bytes(best)) - taken
    assert len(subprefixes) == len(set(subprefixes))


@given(owned, st.lists(st.integers(0, 11), max_size=6))
def test_covering_mappings_come_narrowest_first_and_removal_leaves_no_trace(
    rows: list[tuple[PackedPrefix, int]], removed: list[int]
) -> None:
    tables = _tables(rows)
    owner = dict(rows)
    for where in {rows[n][0] for n in removed if n < len(rows)}:
        tables.put(tombstone(tables.mappings[DEFAULT_TENANT, where]))
        del owner[where]
    for where in owner:
        network = prefix_from_bytes(where)
        wider = [p for p in owner if p != where and network.subnet_of(prefix_from_bytes(p))]
        around = [
            _prefix_of(mapping) for mapping in tables.covering_mappings((DEFAULT_TENANT, where))
        ]
        assert around == sorted(wider, key=lambda p: -p[0])
    wide = [where for where in owner if where[0] < 32]
    assert len(tables.space(DEFAULT_TENANT, 4)) == len(dict(rows)) + len(wide), (
        "enrolled, and in the trie"
    )


def test_address_families_and_tenants_have_separate_address_spaces() -> None:
    tables = Tables()
    for row in (mapped("a1", "0.0.0.0/0"), mapped("a2", "::/0", tenant=TenantId(3))):
        tables.put(row)
    assert tables.find_mapping((DEFAULT_TENANT, host(bytes(16)))) is None
    assert tables.find_mapping((TenantId(3), host(bytes(4)))) is None
    found = tables.find_mapping((TenantId(3), host(bytes(16))))
    assert found is not None
    assert found.peer == 2


def test_a_mapping_that_changes_its_peer_leaves_the_former_one() -> None:
    tables = Tables()
    tables.put(mapped("a1", "10.66.1.0/24"))
    tables.put(mapped("a2", "10.66.1.0/24"))
    assert list(tables.mappings_of(PeerNumber(1))) == []
    assert [mapping.peer for mapping in tables.mappings_of(PeerNumber(2))] == [2]
    tables.put(unmapped("10.66.1.0/24"))
    tables.put(unmapped("10.66.1.0/24"))
    assert not tables.peer_mappings


def test_a_tenant_may_have_an_overlay_of_its_own() -> None:
    tables = Tables()
    own = Tenant(TenantId(7), (prefix("172.16.0.0/12"),))
    for row in (CLUSTER, own, Tenant(TenantId(8), (), 5)):
        tables.put(row)
    assert tables.overlay(TenantId(7)) == own.overlay
    assert tables.overlay(DEFAULT_TENANT) == tables.overlay(TenantId(8)) == CLUSTER.overlay
    tables.put(tombstone(own))
    assert tables.overlay(TenantId(7)) == CLUSTER.overlay


def test_an_address_that_was_enrolled_again_belongs_to_the_new_peer() -> None:
    tables = Tables()
    former = enrolled("a1", "10.66.1.0/24")
    moved = replace(former, control_key=key("new"), control_address=packed(control("a9")))
    again = replace(former, number=2, name="other", spec=PeerSpec())
    for row in (former, moved, again, replace(moved, revoked=True)):
        tables.put(row)
    assert tables.peer_at(control("a1")) == again
    assert tables.peer_at(control("a9")) is None


# ----------------------------------------------------------------------------- following

TWO = (
    enrolled("a1"),
    enrolled("a2"),
    mapped("a1", "10.66.1.1/32"),
    mapped("a2", "10.66.2.1/32"),
)


def version(network: Network) -> int:
    (reply,) = replies(network.ask("a1", "10.66.2.1/32"))
    return reply.records[0].version


def newer(version: int) -> Mapping:
    return mapped("a2", "10.66.2.1/32", version=version)


def test_the_current_tables_serve_until_a_snapshot_is_complete() -> None:
    network = Network(*TWO)
    network.service.on_replica_message(Frame(8, (CLUSTER, *TWO[:3]), begins=True), network.now)
    assert version(network) == 1
    network.service.on_replica_message(Frame(9, (newer(9),)), network.now)
    assert (version(network), network.index) == (1, 1)
    network.service.on_replica_message(Frame(9, ends=True), network.now)
    assert (version(network), network.index) == (9, 9)


def test_a_read_barrier_that_completes_during_a_snapshot_answers_no_refresh() -> None:
    network = Network(*TWO)
    number = barrier(network.ask("a1", "10.66.2.1/32", refresh=True))
    network.service.on_replica_message(
        Frame(8, (CLUSTER, *TWO[:3], newer(8)), begins=True), network.now
    )
    assert sent(network.barrier(number)) == []


def test_an_incomplete_snapshot_is_discarded() -> None:
    network = Network(*TWO)
    network.service.on_replica_message(Frame(8, begins=True), network.now)
    network.service.on_replica_detached()
    assert told(network.service.on_replica_attached(network.now)) == [Attach(1, CLUSTER.id)]
    network.change(newer(9), index=9)
    assert version(network) == 9


def test_an_older_snapshot_followed_by_later_changes_gives_the_current_state() -> None:
    network = Network(*TWO)
    network.change(newer(9), index=9)
    network.service.on_replica_detached()
    network.service.on_replica_attached(network.now)
    network.copy(5, CLUSTER, *TWO)
    network.change(newer(9), index=9)
    network.change(newer(10), index=10)
    network.lease(10)
    assert version(network) == 10
    assert network.service.consumer.is_authoritative(network.now)


def test_a_snapshot_of_another_cluster_is_accepted_whatever_its_index() -> None:
    network = Network(*TWO)
    network.change(newer(9), index=9)
    network.copy(3, replace(CLUSTER, id=b"another"), *TWO)
    assert (version(network), network.index) == (1, 3)


# ----------------------------------------------------------------------------- refreshes


def barrier(actions: list[Action]) -> int:
    (asked,) = told(actions)
    assert isinstance(asked, Barrier)
    return asked.number


def test_a_refresh_waits_for_its_read_barrier_and_sees_earlier_commits() -> None:
    network = Network(*TWO)
    network.lease(-1)
    actions = network.ask("a1", "10.66.2.1/32", refresh=True)
    assert sent(actions) == []
    number = barrier(actions)
    network.change(newer(2))
    done = network.barrier(number)
    (reply,) = replies(done)
    assert (reply.records[0].version, reply.records[0].authoritative) == (2, True)
    assert network.barrier(number) == []


def test_a_refresh_is_not_answered_without_its_barrier() -> None:
    network = Network(*TWO)
    number = barrier(network.ask("a1", "10.66.2.1/32", refresh=True))
    assert sent(network.barrier(number, ok=False)) == []
    assert network.service.counters["refresh.rejected"] == 1
    number = barrier(network.ask("a1", "10.66.2.1/32", refresh=True))
    assert replies(network.tick(5)) == []
    assert sent(network.barrier(number)) == []
    assert network.service.counters["refresh.timed_out"] == 1
    number = barrier(network.ask("a1", "10.66.2.1/32", refresh=True))
    network.service.on_replica_detached()
    assert sent(network.barrier(number)) == []
    assert network.service.counters["refresh.lost"] == 1
    assert network.ask("a1", "10.66.2.1/32", refresh=True) == []
    assert network.service.counters["rejected.refresh_no_replica"] == 1


def test_a_refresh_that_is_dequeued_after_its_deadline_is_not_answered() -> None:
    """Its answer would be authoritative about a state older than the staleness bound."""
    network = Network(*TWO)
    assert SETTINGS.refresh_timeout_s == 1.0
    for later, answers in ((0.9, 1), (1.0, 0)):
        number = barrier(network.ask("a1", "10.66.2.1/32", refresh=True))
        assert len(replies(network.barrier(number, later=later))) == answers
    assert network.service.counters["refresh.timed_out"] == 1


def test_refreshes_share_a_read_barrier_that_was_requested_after_their_arrival() -> None:
    network = Network(*TWO)
    first = [barrier(network.ask("a1", "10.66.2.1/32", refresh=True)) for _ in range(4)]
    for _ in range(3):
        assert network.ask("a1", "10.66.2.1/32", refresh=True) == []
    done = network.barrier(first[0])
    assert len(replies(done)) == 1
    shared = barrier(list(told(done)))
    assert shared not in first
    assert len(replies(network.barrier(shared))) == 3


def test_waiting_refreshes_are_bounded() -> None:
    network = Network(*(enrolled(f"a{n}") for n in range(1, 9)))
    for n in range(MAX_REFRESHES + 10):
        network.ask(f"a{1 + n % 8}", "10.66.2.1/32", refresh=True)
    assert network.service.counters["rejected.refresh_too_many"] == 10


def test_a_requester_that_is_revoked_while_it_waits_gets_nothing() -> None:
    network = Network(*TWO)
    number = barrier(network.ask("a1", "10.66.2.1/32", refresh=True))
    network.change(enrolled("a1", revoked=True))
    assert sent(network.barrier(number)) == []


# ----------------------------------------------------------------------------- bounds


def test_the_replica_gets_counters_and_sizes_every_second() -> None:
    network = Network(*TWO)
    network.ask("a1", "10.66.2.1/32")
    network.change(mapped("a2", "10.66.2.1/32", version=2))
    notes = [
        notification
        for notification in told(network.tick(3.0))
        if isinstance(notification, ResponderNote)
    ]
    assert 3 <= len(notes) <= 4
    counters = notes[-1].counters
    assert counters["answer.authoritative"] == 1
    assert counters["table.mappings"] == 2
    assert counters["reachable_agents"] == 1
    assert counters["notification.retried"] > 1


def test_agents_count_as_reachable_for_half_a_minute_to_a_minute() -> None:
    network = Network(*TWO)
    network.ask("a1", "10.66.2.1/32")
    counts = []
    for seconds in (25.0, 1.0, 34.0, 30.0):
        notes = [
            notification
            for notification in told(network.tick(seconds))
            if isinstance(notification, ResponderNote)
        ]
        counts.append(notes[-1].counters["reachable_agents"])
        if len(counts) == 1:
            network.ask("a2", "10.66.1.1/32")
    assert counts == [1, 2, 0, 0]

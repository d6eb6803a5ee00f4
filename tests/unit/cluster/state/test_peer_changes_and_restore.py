"""Commands that change peers, limits and tenants, singly or in batches, and restores."""

import ipaddress

import pytest
from msgspec.structs import replace

from support.builders.state_machine import (
    ORIGIN,
    Driver,
    address_of,
    enrol,
    key,
    new,
    prefix,
    register,
    revision,
    server,
    set_peer,
    set_tenant,
)
from wgmap.identifiers import DEFAULT_TENANT, PackedPrefix, PeerNumber, TenantId
from wgmap_cluster.state import audit
from wgmap_cluster.state.commands import (
    Enrol,
    Expire,
    NewPeer,
    Reason,
    Refused,
    RestoreBegin,
    RestoreEnd,
    RestoreRows,
    Revoke,
    SetTenant,
)
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.registration import sorted_mappings
from wgmap_cluster.state.rows import (
    DEFAULT_TENANT_ROW,
    Cluster,
    Mapping,
    Peer,
    Row,
    Server,
    Tenant,
    Tombstone,
    VersionFloor,
    filter_rows,
    pack,
    table_of,
)
from wgmap_cluster.state.tenants import etag, revised

DIGEST = b"d" * 32
CONTROL = prefix("fd77:676d:6170::/64")


@pytest.fixture
def driver() -> Driver:
    """Return a founded cluster with peer a1 enrolled."""
    made = Driver()
    made.done(enrol("a1", 1, "10.66.1.0/24", "fd66::1/128"))
    return made


# Changing a peer.


def test_a_conditional_peer_change_applies_only_at_the_matching_revision(driver: Driver) -> None:
    change = set_peer(driver.machine, "a1", prefixes=(prefix("fd66::1/128"),), if_match=revision(1))
    driver.done(change)
    assert driver.refused(change) is Reason.CHANGED
    assert not driver.done(replace(change, if_match=revision(2))).count
    assert driver.machine.state.peers[PeerNumber(1)].revision == revision(3)


def test_enrolling_a_peer_again_with_equal_values_is_a_no_op_at_any_revision(
    driver: Driver,
) -> None:
    for prefixes in (("fd66::1/128",), ("10.66.1.0/24", "fd66::1/128")):
        driver.done(set_peer(driver.machine, "a1", prefixes=tuple(map(prefix, prefixes))))
    assert not driver.done(enrol("a1", 1, "10.66.1.0/24", "fd66::1/128")).count


def test_a_renamed_peer_keeps_its_number_and_mappings_and_frees_its_old_name(
    driver: Driver,
) -> None:
    driver.registered(register(1, 7, "10.66.1.7/32", "fd66::1/128"))
    state = driver.machine.state
    before = sorted_mappings(state, PeerNumber(1))
    driver.done(set_peer(driver.machine, "a1", new_name="b1"))
    assert state.names == {0: {"b1": 1}}
    assert sorted_mappings(state, PeerNumber(1)) == before
    assert driver.registered(register(1, 7, "10.66.1.7/32", "fd66::1/128")).peer == 1
    driver.done(enrol("a1", 2, "10.66.2.0/24"))
    assert driver.refused(set_peer(driver.machine, "a1", new_name="b1")) is Reason.NAME_TAKEN


def test_a_rename_that_also_removes_a_prefix_drops_that_prefixs_mapping(driver: Driver) -> None:
    driver.registered(register(1, 7, "10.66.1.7/32", "fd66::1/128"))
    driver.done(set_peer(driver.machine, "a1", new_name="b1", prefixes=(prefix("fd66::1/128"),)))
    assert [k[1] for k in driver.machine.state.mappings] == [prefix("fd66::1/128")]


def test_a_mapping_stays_while_it_is_inside_the_prefixes_of_its_peer(driver: Driver) -> None:
    driver.done(enrol("b", 2, "10.66.0.0/20"))
    driver.registered(register(1, 7, "10.66.1.7/32"))
    before = sorted_mappings(driver.machine.state, PeerNumber(1))
    for narrower_and_wider in ("10.66.1.0/28", "10.66.1.0/24"):
        driver.done(set_peer(driver.machine, "a1", prefixes=(prefix(narrower_and_wider),)))
        assert sorted_mappings(driver.machine.state, PeerNumber(1)) == before
    driver.done(set_peer(driver.machine, "a1", prefixes=(prefix("10.66.0.0/16"),)))
    assert not driver.machine.state.mappings, "the prefix of b is longer"


def test_the_audit_row_of_a_peer_change_lists_the_changed_settings_but_no_secret(
    driver: Driver,
) -> None:
    driver.done(set_peer(driver.machine, "a1", new_name="b1", limit=3, lisp_key=b"hush!"))
    row = list(driver.machine.state.audit.values())[-1]
    assert (row.action, row.subject) == ("set", "a1")
    assert row.detail == "renamed to b1; LISP authentication; limit 3 (was default)"


# Batches.


def test_a_batch_enrolment_skips_existing_peers_and_is_idempotent(driver: Driver) -> None:
    batch = Enrol(
        (new("a1", 1, "10.66.1.0/24", "fd66::1/128"), new("b", 2, "10.66.2.0/24")), ORIGIN
    )
    assert driver.done(batch).count == 1
    assert not driver.done(batch).count
    rows = driver.machine.state.audit.values()
    assert [row.subject for row in rows if row.action == "enrol"] == ["a1", "b"]


@pytest.mark.parametrize(
    ("bad", "reason"),
    [
        (new("b", 9, "10.66.9.0/24"), Reason.NAME_TAKEN),
        (new("c", 2, "10.66.9.0/24"), Reason.KEY_TAKEN),
        (new("c", 9, "10.66.2.0/24"), Reason.PREFIX_TAKEN),
        (new("c", 9, "10.66.1.0/24"), Reason.PREFIX_TAKEN),  # of an existing peer
        (new("c", 9, "224.0.0.0/24"), Reason.PREFIX_RESERVED),
        (new("a1", 1, "10.66.9.0/24"), Reason.NAME_TAKEN),
    ],
)
def test_an_invalid_peer_fails_the_whole_batch_and_its_position_is_reported(
    driver: Driver, bad: NewPeer, reason: Reason
) -> None:
    before = driver.machine.copies()
    good = new("b", 2, "10.66.2.0/24")
    refused = driver.apply(Enrol((good, bad, new("d", 8, "10.66.8.0/24")), ORIGIN))
    assert isinstance(refused, Refused)
    assert (refused.reason, refused.position) == (reason, 1)
    assert driver.machine.copies() == before


def test_a_batch_with_nested_prefixes_removes_a_displaced_mapping_only_once(driver: Driver) -> None:
    driver.registered(register(1, 1, "10.66.1.64/32", "10.66.1.9/32"))
    batch = (new("b", 2, "10.66.1.64/26"), new("c", 3, "10.66.1.64/27"))
    driver.done(Enrol(batch, ORIGIN))
    (gone,) = filter_rows(driver.changed(), [Mapping])
    assert isinstance(gone, Tombstone)
    assert [k[1] for k in driver.machine.state.mappings] == [prefix("10.66.1.9/32")]


def test_the_audit_keeps_the_newest_rows(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(audit, "MAX_ROWS", 5)
    peers = tuple(new(f"p{n}", 100 + n, f"10.66.{n}.0/24") for n in range(10, 14))
    driver.done(Enrol(peers, ORIGIN))
    driver.done(Revoke("p10", ORIGIN))
    rows = driver.machine.state.audit
    assert driver.machine.state.cluster.last_audit == 7
    assert list(rows) == [1, 3, 4, 5, 6, 7], "row 1 is the cluster's own"


# Limits.


def test_a_peers_limit_holds_for_prefixes_and_mappings(driver: Driver) -> None:
    driver.done(set_peer(driver.machine, "a1", limit=2))
    driver.registered(register(1, 1, "10.66.1.1/32", "10.66.1.2/32"))
    three = register(1, 2, "10.66.1.1/32", "10.66.1.2/32", "10.66.1.3/32")
    assert driver.refused(three) is Reason.LIMIT
    more = tuple(map(prefix, ("10.66.1.0/24", "fd66::1/128", "fd66::2/128")))
    assert driver.refused(set_peer(driver.machine, "a1", prefixes=more)) is Reason.LIMIT
    driver.done(set_peer(driver.machine, "a1", limit=0, prefixes=more))
    driver.registered(three)
    driver.done(set_peer(driver.machine, "a1", limit=3))
    moved = register(1, 3, "10.66.1.1/32", "10.66.1.2/32", at="192.0.2.77")
    driver.registered(moved)  # as many or fewer are always accepted


def test_a_tenants_mapping_limit_does_not_affect_other_tenants(driver: Driver) -> None:
    driver.done(SetTenant(DEFAULT_TENANT, ORIGIN, max_mappings=1))
    driver.done(set_tenant(7))
    driver.done(enrol("b", 2, "10.66.1.0/24", tenant=7))
    driver.registered(register(1, 1, "10.66.1.1/32"))
    both = register(1, 2, "10.66.1.1/32", "10.66.1.2/32")
    assert driver.refused(both) is Reason.LIMIT
    driver.registered(replace(register(2, 1, "10.66.1.1/32", "10.66.1.2/32"), tenant=7))
    assert driver.machine.state.mapping_counts == {0: 1, 7: 2}
    driver.registered(register(1, 3, "10.66.1.9/32"))
    driver.done(SetTenant(DEFAULT_TENANT, ORIGIN, max_mappings=0))
    assert driver.machine.state.tenants[DEFAULT_TENANT] == revised(revised(DEFAULT_TENANT_ROW))
    driver.registered(replace(both, nonce=4))


# Tenants.


def test_two_tenants_can_register_the_same_prefix_independently(driver: Driver) -> None:
    driver.done(set_tenant(7))
    driver.done(enrol("b", 2, "10.66.1.0/24", "fd66::1/128", tenant=7))
    driver.registered(register(1, 1, "10.66.1.5/32"))
    driver.registered(replace(register(2, 1, "10.66.1.5/32", data=42), tenant=7))
    assert driver.refused(replace(register(2, 2, "10.66.1.5/32"), tenant=0)) is Reason.NOT_OWNER
    state = driver.machine.state
    address = prefix("10.66.1.5/32")
    found = [state.match((TenantId(tenant), address)) for tenant in (0, 7, 8)]
    assert [entry and entry.peer for entry in found] == [1, 2, None]
    driver.done(Revoke("b", ORIGIN, tenant=TenantId(7)))
    assert state.match((TenantId(7), address)) is None
    assert state.match((DEFAULT_TENANT, address)) is not None
    assert state.revocations[1].tenant == 7


def test_peers_and_mappings_are_counted_per_tenant(driver: Driver) -> None:
    driver.done(set_tenant(7))
    driver.done(enrol("b", 2, "10.66.1.0/24", tenant=7))
    driver.done(enrol("c", 3, "10.66.2.0/24", tenant=7))
    driver.registered(replace(register(2, 1, "10.66.1.5/32"), tenant=7))
    state = driver.machine.state
    assert (+state.peer_counts, +state.mapping_counts) == ({0: 1, 7: 2}, {7: 1})
    driver.done(Revoke("b", ORIGIN, tenant=TenantId(7)))
    assert (+state.peer_counts, +state.mapping_counts) == ({0: 1, 7: 1}, {})
    driver.done(Revoke("c", ORIGIN, tenant=TenantId(7)))
    assert +state.peer_counts == {0: 1}


def test_a_tenant_has_its_overlay_or_the_clusters(driver: Driver) -> None:
    driver.done(set_tenant(7, "172.16.0.0/12"))
    state = driver.machine.state
    assert state.overlay(TenantId(7)) == (prefix("172.16.0.0/12"),)
    assert state.overlay(TenantId(8)) == state.overlay(DEFAULT_TENANT) == state.cluster.overlay
    assert not driver.done(SetTenant(TenantId(7), ORIGIN)).count
    assert driver.refused(SetTenant(TenantId(7), ORIGIN, (CONTROL,))) is Reason.PREFIX_RESERVED
    here = etag(state.tenants[TenantId(7)])
    assert driver.refused(SetTenant(TenantId(7), ORIGIN, (), if_etag=here + 1)) is Reason.CHANGED
    driver.done(SetTenant(TenantId(7), ORIGIN, (), if_etag=here))
    assert (
        driver.refused(SetTenant(TenantId(7), ORIGIN, max_mappings=1, if_etag=here))
        is Reason.CHANGED
    )
    assert not driver.done(
        SetTenant(TenantId(7), ORIGIN, (), if_etag=etag(state.tenants[TenantId(7)]))
    ).count
    assert state.overlay(TenantId(7)) == state.cluster.overlay


# Revocations since a number.


def test_revocations_after_a_number_are_listed_oldest_first_up_to_a_limit(driver: Driver) -> None:
    for number in range(2, 6):
        driver.done(enrol(f"b{number}", number, f"10.66.{number}.0/24"))
        driver.done(Revoke(f"b{number}", ORIGIN))
    state = driver.machine.state
    assert [revocation.number for revocation in state.revoked_since(0, 10)] == [1, 2, 3, 4]
    assert [(revocation.number, revocation.peer) for revocation in state.revoked_since(1, 2)] == [
        (2, 3),
        (3, 4),
    ]
    assert [*state.revoked_since(4, 10), *state.revoked_since(99, 10)] == []


# Restore.


def chunk(*rows: Row) -> bytes:
    (data,) = pack(rows, 24_000)
    return data


def a_peer(name: str, number: int, *prefixes: str) -> Peer:
    its = tuple(map(prefix, prefixes))
    return Peer(
        PeerNumber(number),
        name,
        key(number),
        address_of(key(number)),
        DEFAULT_TENANT,
        PeerSpec(its),
    )


def restoring() -> Driver:
    driver = Driver()
    driver.done(RestoreBegin(DIGEST, CONTROL, ORIGIN))
    return driver


def test_backup_chunks_are_restored_exactly_once_and_in_order() -> None:
    driver = restoring()
    first = RestoreRows(DIGEST, 1, chunk(Cluster(last_audit=40)))
    assert driver.refused(replace(first, number=2)) is Reason.INVALID
    assert driver.done(first).count == 1
    assert driver.done(replace(first, rows=b"whatever")).count == 1, "it is in"
    assert driver.done(RestoreBegin(DIGEST, CONTROL, ORIGIN)).count == 1
    driver.done(RestoreRows(DIGEST, 2, chunk(a_peer("a1", 1, "10.66.1.0/24"))))
    assert driver.refused(RestoreEnd(DIGEST, 3, "", ORIGIN)) is Reason.INVALID
    end = RestoreEnd(DIGEST, 2, "from there", ORIGIN)
    assert driver.done(end).count
    assert driver.done(end).count
    row = driver.machine.state.audit[41]
    assert (row.action, row.detail) == ("restore", "from there")
    driver.registered(register(1, 1, "10.66.1.1/32"))
    assert driver.refused(RestoreBegin(DIGEST, CONTROL, ORIGIN)) is Reason.NOT_EMPTY


def test_registrations_and_operator_changes_are_refused_during_a_restore() -> None:
    driver = restoring()
    driver.done(RestoreRows(DIGEST, 1, chunk(a_peer("a1", 1, "10.66.1.0/24"))))
    for command in (
        register(1, 1, "10.66.1.1/32"),
        enrol("b", 2, "10.66.2.0/24"),
        Revoke("a1", ORIGIN),
        SetTenant(TenantId(3), ORIGIN, ()),
    ):
        assert driver.refused(command) is Reason.RESTORING
    driver.done(Expire(9.0))
    other = RestoreBegin(b"e" * 32, CONTROL, ORIGIN)
    assert driver.refused(other) is Reason.RESTORING
    assert driver.refused(RestoreRows(b"e" * 32, 2, b"")) is Reason.INVALID


def test_only_an_empty_cluster_with_the_same_control_prefix_takes_a_backup(
    driver: Driver,
) -> None:
    assert driver.refused(RestoreBegin(DIGEST, CONTROL, ORIGIN)) is Reason.NOT_EMPTY
    other = RestoreBegin(DIGEST, prefix("fd00::/64"), ORIGIN)
    assert Driver().refused(other) is Reason.INVALID
    assert Driver().refused(RestoreRows(DIGEST, 1, b"")) is Reason.INVALID


@pytest.mark.parametrize(
    "bad",
    [
        Cluster(overlay=(PackedPrefix(b"\x08\x0a\0\0\1"),)),
        server(9),
        Tombstone(table_of(Server), "ms9"),
        VersionFloor(DEFAULT_TENANT, prefix("10.0.0.0/8"), 4096),
        replace(a_peer("a", 1), name="a/b"),
        replace(a_peer("a", 1), control_key=b"short"),
        Tenant(TenantId(1), (PackedPrefix(b"no prefix"),)),
        a_peer("a1", 1, "fd77:6d65::/64"),
    ],
    ids=str,
)
def test_a_backup_chunk_with_an_invalid_row_is_refused_entirely(bad: Row) -> None:
    driver = restoring()
    data = chunk(Cluster(last_audit=40), bad)
    driver.refused(RestoreRows(DIGEST, 1, data))


def test_a_backup_chunk_with_two_peers_of_the_same_prefix_is_refused() -> None:
    data = chunk(a_peer("a1", 1, "10.66.1.0/24"), a_peer("a2", 2, "10.66.1.0/24"))
    assert restoring().refused(RestoreRows(DIGEST, 1, data)) is Reason.PREFIX_TAKEN


def test_after_a_restore_map_versions_start_above_the_prefixs_or_the_clusters_floor() -> None:
    driver = restoring()
    rows = (
        Cluster(version_floor=1024),
        VersionFloor(DEFAULT_TENANT, prefix("10.66.1.0/24"), 3500),
        a_peer("a1", 1, "10.66.1.0/24", "fd66::1/128"),
    )
    driver.done(RestoreRows(DIGEST, 1, chunk(*rows)))
    driver.done(RestoreEnd(DIGEST, 1, "", ORIGIN))
    done = driver.registered(register(1, 1, "10.66.1.1/32", "fd66::1/128"))
    assert [row.version for row in done.mappings] == [3501, 1025]


def test_the_mapping_limit_also_applies_to_a_plain_lisp_client(driver: Driver) -> None:
    address = ipaddress.ip_address("10.0.0.1").packed
    own = (prefix("10.66.5.0/24"),)
    client = NewPeer(
        "oor", DEFAULT_TENANT, PeerSpec(own, lisp_key=b"s", limit=1), control_address=address
    )
    driver.done(Enrol((client,), ORIGIN))
    registration = replace(register(1, 1, "10.66.5.1/32"), control_address=address, data_key=b"")
    driver.registered(registration)
    two = replace(register(1, 2, "10.66.5.2/32"), control_address=address, data_key=b"")
    assert driver.refused(two) is Reason.LIMIT

"""The backup format, its encryption, and the rows that a restore produces."""

from collections.abc import Iterator

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from support.builders.state_machine import ORIGIN, Driver, enrol, key, prefix, register
from wgmap.errors import ConfigError
from wgmap.identifiers import DEFAULT_TENANT, PeerNumber
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap_cluster.admin import backup
from wgmap_cluster.admin.backup import AHEAD, REVOCATION_GAP, RowConverter, ahead
from wgmap_cluster.state.commands import (
    RestoreBegin,
    RestoreEnd,
    RestoreRows,
    RetireServer,
    Revoke,
)
from wgmap_cluster.state.rows import (
    Audit,
    Cluster,
    Mapping,
    Peer,
    Registration,
    Revocation,
    Row,
    VersionFloor,
    is_newer,
    next_version,
    pack,
)

CLUSTER = b"c" * 16


def cluster() -> Driver:
    driver = Driver()
    driver.done(enrol("a1", 1, "10.66.1.0/24", "fd66::1/128"))
    driver.done(enrol("a2", 2, "10.66.2.0/24"))
    driver.done(enrol("a3", 3, "10.66.3.0/24"))
    driver.registered(register(1, 5, "10.66.1.1/32"))
    driver.registered(register(2, 6, "10.66.2.2/32", data=77))
    driver.done(Revoke("a3", ORIGIN))
    return driver


def chunks(driver: Driver, encryption: backup.Encryption | None = None) -> list[bytes]:
    return list(backup.write(driver.machine.state, driver.machine.index, "then", "ms1", encryption))


def rows(written: list[bytes]) -> Iterator[Row]:
    for frame in backup.read(written):
        if isinstance(frame, backup.Rows):
            yield from frame.rows()


def test_a_backup_round_trips_whatever_the_chunk_size() -> None:
    driver = cluster()
    written = chunks(driver)
    whole = list(backup.read(written))
    head = whole[0]
    assert isinstance(head, backup.Head)
    assert (head.cluster_id, head.index, head.wall) == (CLUSTER, driver.machine.index, "then")
    assert [name for name, _ in head.servers] == ["ms1", "ms2", "ms3"]
    data = b"".join(written)
    assert list(backup.read(data[n : n + 1] for n in range(len(data)))) == whole
    kinds = [type(row) for row in rows(written)]
    assert kinds == sorted(kinds, key=backup.KEPT.index)


def test_every_truncation_and_every_corrupted_byte_is_detected() -> None:
    data = b"".join(chunks(cluster()))
    for length in range(len(data)):
        with pytest.raises(backup.BackupError):
            list(backup.read([data[:length]]))
    for position in range(len(data)):
        damaged = bytearray(data)
        damaged[position] ^= 0x01
        with pytest.raises(backup.BackupError):
            list(backup.read([bytes(damaged)]))
    with pytest.raises(backup.BackupError, match="follows"):
        list(backup.read([data + b"x"]))


def test_a_missing_frame_is_detected() -> None:
    written = chunks(cluster())
    with pytest.raises(backup.BackupError, match="does not fit"):
        list(backup.read([*written[:-2], written[-1]]))


def test_a_backup_is_a_snapshot_that_ignores_changes_made_while_it_is_written() -> None:
    driver = cluster()
    writing = backup.write(driver.machine.state, 1, "then", "ms1", None)
    before = b"".join(chunks(driver))
    begun = [next(writing)]
    driver.done(Revoke("a1", ORIGIN))
    assert sum(isinstance(row, Mapping) for row in rows([*begun, *writing])) == 2
    assert before != b"".join(chunks(driver))


# Encryption.


def test_decryption_fails_with_a_wrong_key_or_a_tampered_backup() -> None:
    driver = cluster()
    operator = PrivateKey.generate()
    keys = backup.Keys("ms1", {"control.key": b"k" * 32})
    encryption = backup.Encryption(operator.public, keys)
    envelope, *frames = backup.read(chunks(driver, encryption))
    _, *again = backup.read(chunks(driver, encryption))
    head, *body = backup.read(chunks(driver))
    assert isinstance(envelope, backup.Envelope)
    assert list(backup.read(backup.decrypt(envelope, frames, operator))) == [head, keys, *body]
    for attempt in (
        (envelope, frames, PrivateKey.generate()),
        (envelope, frames[:-1], operator),
        (envelope, frames[::-1], operator),
        (envelope, [*frames[:-1], again[-1]], operator),
        (envelope, [*frames, *body], operator),
        (replace(envelope, summary=replace(envelope.summary, index=0)), frames, operator),
        (replace(envelope, ephemeral_key=b"short"), frames, operator),
    ):
        with pytest.raises(ConfigError):
            list(backup.read(backup.decrypt(*attempt)))
    with pytest.raises(ConfigError, match="not a public key"):
        chunks(driver, backup.Encryption(PublicKey(bytes(32)), keys))


# Numbers that must never decrease.


@settings(max_examples=500)
@example(version=1023, later=0, earlier=AHEAD - 2)
@example(version=3072, later=AHEAD - 1, earlier=0)
@given(st.integers(1, 4095), st.integers(0, AHEAD - 1), st.integers(0, AHEAD - 2))
def test_restored_mapping_versions_are_newer_than_any_that_agents_may_have_cached(
    version: int, later: int, earlier: int
) -> None:
    """The backup misses ``later`` changes; agents hold a version ``earlier`` than the backup's."""
    restored = ahead(version)
    assert 1 <= restored <= 4095
    served = version
    for _ in range(later):
        served = next_version(served)
    held = (version - 1 - earlier) % 4095 + 1
    assert is_newer(restored, served)
    assert is_newer(restored, held)


def restored(driver: Driver, *revoked: str) -> tuple[RowConverter, dict[tuple[type, object], Row]]:
    converter = RowConverter(123.0, revoked)
    first = list(converter.convert(rows(chunks(driver))))
    assert not any(isinstance(row, Peer) for row in first), "peers are restored last"
    return converter, {(type(row), row.key): row for row in (*first, *converter.finish())}


def test_a_restore_keeps_rows_and_advances_versions_and_revocation_numbers() -> None:
    driver = cluster()
    state = driver.machine.state
    (_, table) = restored(driver)
    place = DEFAULT_TENANT, prefix("10.66.1.1/32")
    assert table[Mapping, place] == replace(state.mappings[place], version=1025)
    registration = table[Registration, 1]
    assert isinstance(registration, Registration)
    assert (registration.nonce, registration.seen) == (5, 123.0)
    assert table[Revocation, 1] == state.revocations[1]
    assert table[Audit, 5] == replace(state.audit[5], clock=123.0), "it keeps its age"
    row = table[Cluster, 0]
    assert isinstance(row, Cluster)
    assert (row.version_floor, row.last_revocation) == (AHEAD, 1 + REVOCATION_GAP)
    assert (row.last_audit, row.last_peer) == (5, 3)


def test_the_target_cluster_of_a_restore_keeps_its_id_and_its_clock() -> None:
    old = cluster()
    new = Driver()
    own = replace(new.machine.state.cluster, id=b"n" * 16, clock=7.0)
    new.machine.state.put(own)
    (data,) = pack(restored(old)[1].values(), 1 << 20)
    digest = b"d" * 32
    new.done(RestoreBegin(digest, own.control_prefix, ORIGIN))
    new.done(RestoreRows(digest, 1, data))
    new.done(RestoreEnd(digest, 1, "", ORIGIN))
    restored_cluster = new.machine.state.cluster
    assert (restored_cluster.id, restored_cluster.clock, restored_cluster.last_peer) == (
        own.id,
        own.clock,
        3,
    )


def test_a_server_removal_during_a_restore_stays_in_the_audit_trail() -> None:
    converter = RowConverter(0.0, ())
    new = Driver()
    digest = b"d" * 32
    new.done(RestoreBegin(digest, new.machine.state.cluster.control_prefix, ORIGIN))
    first, *others = pack(converter.convert(rows(chunks(cluster()))), 100)
    new.done(RestoreRows(digest, 1, first))
    new.done(RetireServer("ms3", ORIGIN))
    others += pack(converter.finish(), 100)
    for number, data in enumerate(others, 2):
        new.done(RestoreRows(digest, number, data))
    new.done(RestoreEnd(digest, 1 + len(others), "", ORIGIN))
    actions = [row.action for _, row in sorted(new.machine.state.audit.items())]
    assert actions == ["bootstrap", "enrol", "enrol", "enrol", "revoke", "retire server", "restore"]


def test_peers_listed_as_revoked_since_the_backup_are_restored_as_revoked() -> None:
    driver = cluster()
    state = driver.machine.state
    (converter, table) = restored(driver, "a2", "a3", "a9")
    assert converter.revoked_names == {"a2", "a3"}
    assert table[Peer, 2] == replace(
        state.peers[PeerNumber(2)], revoked=True, revision=state.peers[PeerNumber(2)].revision + 1
    )
    assert (Mapping, (0, prefix("10.66.2.2/32"))) not in table
    assert (Registration, 2) not in table
    assert table[VersionFloor, (0, prefix("10.66.2.2/32"))] == VersionFloor(
        DEFAULT_TENANT, prefix("10.66.2.2/32"), 1025
    )
    number = 2 + REVOCATION_GAP
    row = table[Revocation, number]
    own = (prefix("10.66.2.0/24"),)
    assert row == Revocation(
        number,
        PeerNumber(2),
        DEFAULT_TENANT,
        own,
        key(77),
        state.peers[PeerNumber(2)].id,
        "a2",
        barred_key=key(2),
    )
    restored_cluster = table[Cluster, 0]
    assert isinstance(restored_cluster, Cluster)
    assert restored_cluster.last_revocation >= number
    assert table[Peer, 3] == state.peers[PeerNumber(3)], "it was already revoked in the backup"


def test_a_second_restore_raises_the_version_floor_again() -> None:
    driver = cluster()
    driver.machine.state.put(replace(driver.machine.state.cluster, version_floor=1024))
    restored_cluster = restored(driver)[1][Cluster, 0]
    assert isinstance(restored_cluster, Cluster)
    assert restored_cluster.version_floor == 2 * AHEAD

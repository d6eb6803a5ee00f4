"""The cluster's key is replaced after each removal, and never where a former server can see it."""

import pytest

from support.builders.state_machine import CONTROL, ORIGIN, Driver, prefix
from wgmap.protocol.cluster_key import ClusterKey, KeyLink
from wgmap_cluster.admin import backup
from wgmap_cluster.state.cluster_keys import usable_key
from wgmap_cluster.state.commands import (
    Reason,
    RemoveServer,
    RestoreBegin,
    RestoreEnd,
    RestoreRows,
    RetireServer,
    RotateKey,
)
from wgmap_cluster.state.rows import pack
from wgmap_cluster.stream.key_rotation import due_rotation

DIGEST = b"d" * 32


def rotation(driver: Driver) -> RotateKey:
    command = due_rotation(driver.machine.state, ())
    assert command is not None
    return command


def remove(driver: Driver, name: str) -> None:
    driver.done(RetireServer(name, ORIGIN))
    driver.done(RemoveServer(name, ORIGIN))


def assert_is_chain(driver: Driver, *numbers: int) -> None:
    """Assert that each key signs the next, and that only the last has its private key."""
    rows = list(driver.machine.state.cluster_keys.values())
    keys = [ClusterKey(row.number, row.public) for row in rows]
    assert tuple(key.number for key in keys) == numbers
    for predecessor, key, row in zip(keys, keys[1:], rows[1:], strict=False):
        assert KeyLink(key, row.signature).follows(predecessor)
    assert [row for row in rows if row.secret] == [usable_key(driver.machine.state)]


@pytest.fixture
def driver() -> Driver:
    """A cluster of three servers, with its first key."""
    driver = Driver()
    driver.done(rotation(driver))
    return driver


def test_the_key_is_replaced_once_a_removed_server_has_left_the_log(driver: Driver) -> None:
    state = driver.machine.state
    members = list(state.servers)
    assert due_rotation(state, members) is None
    remove(driver, "ms3")
    assert usable_key(state) is None
    assert due_rotation(state, members) is None
    assert due_rotation(state, members[:2]) is not None
    first = rotation(driver)
    second = rotation(driver)
    assert (driver.done(first).count, driver.done(second).count) == (1, 0)
    assert_is_chain(driver, 1, 2)


def test_a_key_that_was_proposed_before_another_removal_is_refused(driver: Driver) -> None:
    remove(driver, "ms3")
    command = rotation(driver)
    remove(driver, "ms2")
    assert driver.refused(command) is Reason.CHANGED


def test_a_restored_cluster_continues_the_backups_chain_of_cluster_keys(driver: Driver) -> None:
    remove(driver, "ms3")
    driver.done(rotation(driver))
    frames = backup.read(backup.write(driver.machine.state, 1, "", "ms1", None))
    rows = [row for frame in frames if isinstance(frame, backup.Rows) for row in frame.rows()]
    (chunk,) = pack(backup.RowConverter(0.0, ()).convert(rows), backup.ROWS_BYTES)
    restored = Driver()
    restored.done(rotation(restored))
    restored.done(RestoreBegin(DIGEST, prefix(str(CONTROL)), ORIGIN))
    assert due_rotation(restored.machine.state, ()) is None
    restored.done(RestoreRows(DIGEST, 1, chunk))
    restored.done(RestoreEnd(DIGEST, 1, "", ORIGIN))
    restored.done(rotation(restored))
    assert_is_chain(restored, 1, 2, 2 + backup.AHEAD)
    assert restored.machine.state.cluster_keys[1] == driver.machine.state.cluster_keys[1]


def test_neither_the_command_nor_the_row_prints_the_private_key() -> None:
    driver = Driver()
    command = rotation(driver)
    driver.done(command)
    assert f"{command} {driver.changed()[0]}" == "RotateKey(1) SigningKey(1)"

"""The digest of a state is equal for equal rows, and differs otherwise."""

from support.builders.state_machine import Driver, enrol, load_snapshot, register
from wgmap_cluster.state.commands import Command, Expire
from wgmap_cluster.state.machine import Machine, digest

COMMANDS: tuple[Command, ...] = (
    enrol("a1", 1, "10.66.1.1/32"),
    enrol("a2", 2, "10.66.2.1/32"),
    register(1, 1, "10.66.1.1/32"),
    register(1, 2, "10.66.1.1/32", at="192.0.2.12"),
    Expire(9.0),
)


def test_every_command_changes_the_state_digest_and_a_snapshot_preserves_it() -> None:
    driver = Driver()
    seen = {digest(driver.machine.copies())}
    for command in COMMANDS:
        driver.apply(command)
        seen.add(digest(driver.machine.copies()))
    assert len(seen) == 1 + len(COMMANDS)
    other = Machine()
    load_snapshot(other, driver.machine.snapshot())
    assert digest(other.copies()) == digest(driver.machine.copies())


def test_the_state_digest_does_not_depend_on_the_order_of_rows() -> None:
    driver = Driver()
    for command in COMMANDS:
        driver.apply(command)
    tables = driver.machine.copies()
    assert digest([table[::-1] for table in tables[::-1]]) == digest(tables)

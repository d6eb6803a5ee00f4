"""The tenants' totals count each byte once, whatever happens to reports, machines and tenants."""

from random import Random

import pytest

from support.builders.state_machine import ORIGIN, Driver, set_tenant
from wgmap_cluster.admin import backup
from wgmap_cluster.replica.relay_usage import RelayUsage
from wgmap_cluster.state import commands, usage
from wgmap_cluster.state.commands import MAX_COMMAND_BYTES, DeleteTenant, Reading, RecordUsage
from wgmap_cluster.state.rows import Traffic, pack

ACME = 7


@pytest.fixture
def driver() -> Driver:
    driver = Driver()
    driver.done(set_tenant(ACME))
    return driver


def report(seat: int, epoch: int, count: int) -> RecordUsage:
    return RecordUsage(f"seat {seat}", (Reading(ACME, bytes((seat, epoch)), Traffic(count)),))


def totals(driver: Driver) -> Traffic:
    return usage.totals_of(driver.machine.state, ACME)


@pytest.mark.parametrize("seed", range(5))
def test_reports_may_be_repeated_and_reordered_across_reboots(driver: Driver, seed: int) -> None:
    reports = 2 * [
        report(seat, epoch, count)
        for seat in (1, 2)
        for epoch in range(4)
        for count in (10, 50, 100)
    ]
    Random(seed).shuffle(reports)
    history = []
    for command in reports:
        driver.done(command)
        history.append(totals(driver).gateway_in)
    assert history == sorted(history)
    assert history[-1] == 2 * 4 * 100


def test_the_reboots_of_one_machine_do_not_displace_an_idle_one(driver: Driver) -> None:
    driver.done(report(2, 0, 1000))
    for epoch in range(200):
        driver.done(report(1, epoch, 1))
    driver.done(report(2, 0, 1000))
    assert totals(driver) == Traffic(1200)
    assert len(driver.machine.state.epochs_of(ACME)) == usage.EPOCHS_PER_SOURCE + 1


def test_a_snapshot_has_the_totals_and_the_epochs_even_at_the_limit(driver: Driver) -> None:
    for seat in (1, 2):
        driver.done(report(seat, 0, usage.MAX_TOTAL))
    other = Driver()
    other.machine.load(iter(driver.machine.snapshot()))()
    assert totals(other) == Traffic(usage.MAX_TOTAL)
    assert other.machine.state.usage == driver.machine.state.usage


def test_after_a_restore_a_machine_adds_only_what_the_backup_lacks(driver: Driver) -> None:
    driver.done(report(1, 0, 5))
    driver.done(report(1, 1, 100))
    state = driver.machine.state
    frames = backup.read(backup.write(state, 1, "", "ms1", None))
    rows = [row for frame in frames if isinstance(frame, backup.Rows) for row in frame.rows()]
    [piece] = pack(backup.RowConverter(0.0, ()).convert(rows), backup.ROWS_BYTES)
    restored = Driver()
    restored.done(commands.RestoreBegin(bytes(32), state.cluster.control_prefix, ORIGIN))
    restored.done(commands.RestoreRows(bytes(32), 1, piece))
    restored.done(commands.RestoreEnd(bytes(32), 1, "", ORIGIN))
    restored.done(report(1, 1, 130))
    assert totals(restored) == Traffic(135)


def test_a_deleted_tenants_totals_stay_only_in_the_audit_trail(driver: Driver) -> None:
    driver.done(report(1, 0, 100))
    driver.done(DeleteTenant(ACME, ORIGIN))
    driver.done(report(1, 0, 200))
    assert not driver.machine.state.usage
    assert driver.machine.state.audit_trail().last(1)[0].detail == "gateway_in 100 bytes"


def test_the_largest_readings_fit_into_entries_and_idle_tenants_need_none(driver: Driver) -> None:
    numbers = range(1 << 20, (1 << 20) + commands.MAX_READINGS + 1)
    for number in numbers:
        driver.done(set_tenant(number))
    most = usage.MAX_TOTAL
    largest = Traffic(most, most, most, most, other_in=most, other_out=most)
    readings = [Reading(number, bytes(8), largest) for number in numbers]
    full, rest = usage.usage_commands(driver.machine.state, "seat 1", readings)
    assert len(commands.encode(full)) <= MAX_COMMAND_BYTES
    assert driver.done(full).count + driver.done(rest).count == len(numbers)
    assert not list(usage.usage_commands(driver.machine.state, "seat 1", readings))


def sample(driver: Driver, relay: RelayUsage, *counts: int) -> int:
    """Take samples of the kernel's counter, commit only the last, and return the total."""
    for count in counts:
        relay.add_sample(driver.machine.state, {ACME: count} if count else {})
    driver.done(RecordUsage("ms1", tuple(relay.readings())))
    return totals(driver).relay_out


def test_a_relay_counts_across_lost_entries_a_new_table_and_a_restart(driver: Driver) -> None:
    relay = RelayUsage()
    assert sample(driver, relay, 0, 60, 100) == 100
    assert sample(driver, relay, 110, 0, 20) == 130
    assert sample(driver, RelayUsage(), 20, 25) == 135


def test_a_new_tenant_does_not_inherit_the_relayed_bytes_of_its_number(driver: Driver) -> None:
    relay = RelayUsage()
    sample(driver, relay, 0, 100)
    driver.done(DeleteTenant(ACME, ORIGIN))
    driver.done(set_tenant(ACME))
    assert sample(driver, relay, 103) == 3

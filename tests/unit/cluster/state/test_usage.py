"""The tenants' totals count each byte once, whatever happens to reports, machines and tenants."""

from random import Random

import pytest
from msgspec.structs import replace

from support.builders.state_machine import ORIGIN, Driver, key, set_tenant
from wgmap.identifiers import TenantId
from wgmap_cluster.admin import backup
from wgmap_cluster.replica.relay_usage import RelayUsage
from wgmap_cluster.state import commands, usage
from wgmap_cluster.state.commands import MAX_COMMAND_BYTES, DeleteTenant, Reading, RecordUsage
from wgmap_cluster.state.rows import Gateway, Role, Token, Traffic, pack

ACME = TenantId(7)
PLACED_S = 1_800_000_000
DAY_S = 86_400
LINK = usage.LINK_BYTES_PER_S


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
def test_repeated_and_reordered_usage_reports_count_each_byte_once_across_reboots(
    driver: Driver, seed: int
) -> None:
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


def test_frequent_reboots_of_a_machine_do_not_evict_an_idle_machines_counters(
    driver: Driver,
) -> None:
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
    [chunk] = pack(backup.RowConverter(0.0, ()).convert(rows), backup.ROWS_BYTES)
    restored = Driver()
    restored.done(commands.RestoreBegin(bytes(32), state.cluster.control_prefix, ORIGIN))
    restored.done(commands.RestoreRows(bytes(32), 1, chunk))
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
    readings = [Reading(TenantId(number), bytes(8), largest) for number in numbers]
    full, rest = usage.usage_commands(driver.machine.state, "seat 1", readings)
    origin = commands.Origin(63 * "s", 256 * "o", 256 * "w", 256 * "a")
    assert len(commands.encode(replace(full, origin=origin))) <= MAX_COMMAND_BYTES
    assert driver.done(full).count + driver.done(rest).count == len(numbers)
    assert not list(usage.usage_commands(driver.machine.state, "seat 1", readings))


@pytest.fixture
def placed(driver: Driver) -> Driver:
    driver.done(commands.AddGateway(Gateway("edge", bytes((192, 0, 2, 9)), key(30), 1), ORIGIN))
    keys = key(30), key(31), key(32), (key(33), key(34))
    driver.done(commands.PlaceTenant(ACME, "edge", *keys, ORIGIN, wall_s=PLACED_S))
    return driver


def counts(driver: Driver, second: int, epoch: int, count: int, seat: int = 1) -> bool:
    """Report as a seat, some seconds after the placement. Return whether the reading counts."""
    command = replace(report(seat, epoch, count), origin=ORIGIN, wall_s=PLACED_S + second)
    return bool(driver.done(command).count)


def test_a_first_reading_is_bounded_by_the_time_since_the_placement(placed: Driver) -> None:
    most = LINK * (DAY_S + usage.SLACK_S)
    assert not counts(placed, DAY_S, 0, most + 1)
    assert not placed.machine.state.epochs
    assert counts(placed, DAY_S, 0, most)


def test_readings_with_many_new_epochs_add_no_more_bytes_than_the_line_rate_allows(
    placed: Driver,
) -> None:
    assert counts(placed, DAY_S, 0, 1)
    for step in range(1, 200):
        counts(placed, DAY_S + step // 10, step, 10 * LINK)
    assert 0 < totals(placed).gateway_in - 1 <= LINK * (20 + usage.SLACK_S)


def test_line_rate_traffic_is_counted_after_an_outage_a_reboot_or_the_other_seats_report(
    placed: Driver,
) -> None:
    assert counts(placed, 30, 0, LINK * 30)
    assert counts(placed, DAY_S, 0, 1, seat=2)
    assert counts(placed, DAY_S, 0, LINK * DAY_S)
    assert counts(placed, 2 * DAY_S, 1, LINK * DAY_S)
    assert totals(placed) == Traffic(LINK * 2 * DAY_S + 1)


def test_an_attackers_forged_reading_only_delays_the_counting_of_a_genuine_reading(
    placed: Driver,
) -> None:
    backlog = LINK * 3600
    assert counts(placed, DAY_S, 9, 1)
    assert not counts(placed, DAY_S + 30, 0, backlog)
    assert counts(placed, DAY_S + 3600, 0, backlog)


def test_a_clock_that_was_far_ahead_does_not_stop_the_counting(placed: Driver) -> None:
    assert counts(placed, 1000 * DAY_S, 0, 1)
    assert counts(placed, 30, 0, 2)


def test_an_in_flight_usage_reading_is_refused_once_its_token_is_revoked(placed: Driver) -> None:
    token = Token("edge-1", key(1), Role.GATEWAY, gateway="edge", seat=1)
    placed.done(commands.CreateToken(token, ORIGIN))
    origin = replace(ORIGIN, token=token.id)
    reading = Reading(ACME, b"", Traffic(1))
    [command] = usage.usage_commands(placed.machine.state, "seat 1", [reading], origin)
    placed.done(commands.RevokeToken(token.name, ORIGIN))
    assert placed.refused(command) is commands.Reason.TOKEN_REVOKED


def sample(driver: Driver, relay: RelayUsage, *counts: int) -> int:
    """Take samples of the kernel's counter, commit only the last, and return the total."""
    for count in counts:
        relay.add_sample(0.0, {ACME: count} if count else {})
    for command in relay.commands(relay.due(0.0)):
        driver.done(command)
    return totals(driver).relay_out


def test_relayed_bytes_are_counted_across_lost_entries_a_counter_reset_and_a_restart(
    driver: Driver,
) -> None:
    relay = RelayUsage("ms1", driver.machine)
    assert sample(driver, relay, 0, 60, 100) == 100
    assert sample(driver, relay, 110, 0, 20) == 130
    assert sample(driver, RelayUsage("ms1", driver.machine), 20, 25) == 135


def test_a_new_tenant_does_not_inherit_the_relayed_bytes_of_its_number(driver: Driver) -> None:
    relay = RelayUsage("ms1", driver.machine)
    sample(driver, relay, 0, 100)
    driver.done(DeleteTenant(ACME, ORIGIN))
    driver.done(set_tenant(ACME))
    assert sample(driver, relay, 103) == 3

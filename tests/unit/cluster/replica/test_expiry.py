"""The leader's replicated clock, and the expiry of registrations."""

import pytest

from support.builders.state_machine import Driver, enrol, register, set_peer
from wgmap.identifiers import PeerNumber
from wgmap_cluster.replica import expiry
from wgmap_cluster.replica.expiry import LeaderClock
from wgmap_cluster.state.commands import Expire, encode


def founded() -> Driver:
    driver = Driver()
    driver.done(enrol("a1", 1, "10.66.1.0/24"))
    driver.registered(register(1, 1, "10.66.1.0/24", ttl=1))
    return driver


def test_the_expiry_scan_checks_a_bounded_number_of_registrations_per_tick(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(expiry, "MAX_CHECKED", 2)
    driver = founded()
    for number in (2, 3):
        driver.done(enrol(f"a{number}", number, f"10.66.{number}.0/24"))
        driver.registered(register(number, 1, f"10.66.{number}.0/24", ttl=1))
    clock = LeaderClock()
    state = driver.machine.state
    commands = [clock.tick(1000.0 + passed, 3, state) for passed in range(0, 195, 5)]
    assert [command.peers for command in commands[-4:] if command] == [(), (1, 2), (3,), (1, 2)]


def test_a_new_leader_continues_the_replicated_clock_and_restarts_the_grace_period() -> None:
    driver = founded()
    driver.done(Expire(50.0))
    clock = LeaderClock()
    state = driver.machine.state
    assert clock.tick(1000.0, None, state) is None
    assert clock.tick(1000.0, 3, state) == Expire(50.0)
    assert clock.tick(1005.0, 3, state) == Expire(55.0)
    assert clock.tick(1100.0, None, state) is None
    assert clock.tick(2000.0, 4, state) == Expire(50.0), "its own time was not counted"
    for passed in range(5, 180, 5):
        assert clock.tick(2000.0 + passed, 4, state) == Expire(50.0 + passed)
    command = clock.tick(2190.0, 4, state)
    assert command == Expire(240.0, (PeerNumber(1),)), "grace again: 180 s after it became leader"
    assert command is not None
    driver.apply_bytes(encode(command))
    assert not state.mappings
    assert state.cluster.clock == 240.0


def ticked(clock: LeaderClock, driver: Driver, start: float, for_s: int) -> None:
    """Let a leader of term 3 tick every 5 s, and apply its proposals; nothing may expire."""
    for passed in range(0, for_s, 5):
        command = clock.tick(start + passed, 3, driver.machine.state)
        assert command is not None
        assert not command.peers, f"{command} {passed} s after {start}"
        driver.apply_bytes(encode(command))


def test_a_leader_resuming_from_a_long_pause_expires_no_peer_before_a_new_grace_period() -> None:
    driver = founded()
    clock = LeaderClock()
    ticked(clock, driver, 1000.0, 100)
    # An hour later the leader resumes in the same term, so no other server has led meanwhile.
    ticked(clock, driver, 4600.0, 175)
    assert driver.machine.state.cluster.clock < 300.0, "what it slept does not count"
    assert driver.machine.state.mappings
    assert clock.tick(4600.0 + 180, 3, driver.machine.state) == Expire(
        driver.machine.state.cluster.clock + 10.0, (PeerNumber(1),)
    ), "who does not come back has left"


def test_a_slightly_late_tick_still_advances_the_replicated_clock_in_full() -> None:
    driver = founded()
    clock = LeaderClock()
    ticked(clock, driver, 1000.0, 20)
    assert clock.tick(1030.0, 3, driver.machine.state) == Expire(30.0)


def test_the_leader_proposes_no_clock_tick_before_the_bootstrap() -> None:
    driver = Driver(founded=False)
    assert LeaderClock().tick(1.0, 1, driver.machine.state) is None


def with_ephemeral_peer() -> Driver:
    """Return a cluster whose only host has registered at the time 0, with a TTL of a day."""
    driver = Driver()
    driver.done(enrol("a1", 1, "10.66.1.0/24"))
    driver.registered(register(1, 1, "10.66.1.0/24", ttl=1440))
    driver.done(set_peer(driver.machine, "a1", ephemeral=True))
    return driver


def test_an_ephemeral_peer_counts_as_gone_after_a_day_even_across_leader_elections() -> None:
    driver = with_ephemeral_peer()
    state = driver.machine.state
    first = LeaderClock()
    ticked(first, driver, 1000.0, 1000)
    assert not first.abandoned
    driver.done(Expire(86_400.0 - 1000))
    second = LeaderClock()
    ticked(second, driver, 1000.0, 1000)
    assert not second.abandoned
    ticked(second, driver, 2000.0, 5)
    assert second.abandoned == [state.peers[PeerNumber(1)]]


def test_a_new_leader_waits_15_minutes_before_deleting_an_absent_ephemeral_peer() -> None:
    driver = with_ephemeral_peer()
    state = driver.machine.state
    driver.done(Expire(100_000.0))
    clock = LeaderClock()
    ticked(clock, driver, 1000.0, 900)
    assert not clock.abandoned
    ticked(clock, driver, 1900.0, 5)
    assert clock.abandoned == [state.peers[PeerNumber(1)]]
    clock.tick(1905.0, None, state)
    assert not clock.abandoned

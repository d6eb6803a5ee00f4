"""The registration of the agent's own mapping: renewals, moves, and recovery of a lost nonce."""

import ipaddress
from dataclasses import replace
from itertools import pairwise

import pytest

from support.core_control import (
    CONTACT,
    HIGH_KEY,
    IDENTITY,
    OWN_KEY,
    SERVERS,
    TARGET,
    UNDERLAY,
    Control,
    locator,
    net,
    record,
)
from wgmap.lisp.messages import Locator, MapNotify, MapRegister, MapReply, Record
from wgmap.lisp.sync_token import CLONED, SyncToken
from wgmap_agent.core.control.discovery import rank_addresses
from wgmap_agent.core.control.registration import CLONE, CLONE_MEMORY_S, MAX_RETRY_S
from wgmap_agent.core.types import Saved

ADDRESSES = tuple(
    map(ipaddress.ip_address, ("192.0.2.11", "198.51.100.11", "2001:db8:6::b", "2001:db8:7::b"))
)


def registers(control: Control, changed: float = -1.0) -> list[tuple[str, MapRegister]]:
    """Return the sent Map-Registers, including those that a change delays briefly."""
    control.on_timer(changed + 0.005)
    return [(name, one) for name, one in control.sent() if isinstance(one, MapRegister)]


def started(saved: Saved | None = None) -> tuple[Control, str, MapRegister]:
    """An agent that has sent its first Map-Register, and the server that got it."""
    control = Control(saved=saved)
    control.register(0.0, UNDERLAY)
    ((name, register),) = registers(control, 0.0)
    return control, name, register


def answer(register: MapRegister, nonce: int | None = None, *records: Record) -> MapNotify:
    """Return the server's Map-Notify for a Map-Register. It repeats the I field (RFC 9301)."""
    number = register.nonce if nonce is None else nonce
    return MapNotify(number, records or register.records, xtr=register.xtr)


def test_the_whole_mapping_is_registered_with_the_next_nonce() -> None:
    _, _, register = started(Saved(nonce=41))
    assert register.nonce == 42
    assert [one.eid.prefix for one in register.records] == list(IDENTITY.prefixes)
    (at,) = register.records[0].locators
    assert (at.address, at.port, at.key) == (UNDERLAY[0], IDENTITY.data_port, OWN_KEY)


def test_a_registration_is_renewed_with_the_same_bytes_and_up_to_20_percent_jitter() -> None:
    control, name, register = started()
    now = 0.1
    control.receive(now, name, answer(register))
    for _ in range(5):
        assert control.registration.is_registered(now)
        at = control.registers_at()
        assert 240 <= at - now <= 300
        now = at
        control.on_timer(now)
        ((name, again),) = registers(control)
        assert again == register
        control.receive(now, name, answer(register))


def test_a_registration_ends_with_its_ttl() -> None:
    control, name, register = started()
    control.receive(0.1, name, answer(register))
    assert control.registration.is_registered(3600.0)
    assert not control.registration.is_registered(3600.2)


def test_a_host_that_starts_waits_a_second_for_the_first_server() -> None:
    control, _, _ = started()
    assert 1.0 < control.registers_at() < 2.7


def test_an_unanswered_map_register_goes_to_the_next_server_soon_and_then_backs_off() -> None:
    control, name, register = started()
    control.receive(0.005, name, answer(register))
    control.register(0.005, ADDRESSES)
    asked = [name for name, _ in registers(control, 0.005)]
    times = [0.01]
    now = 0.0
    while now < 120.0:
        now = control.registers_at()
        control.on_timer(now)
        asked += [name for name, _ in registers(control)]
        times.append(now)
    assert set(asked[:3]) == {info.name for info in SERVERS}
    assert times[1] <= 0.1
    assert 0.25 < times[2] - times[1] < 0.6
    assert 6 <= len(times) <= 17  # The jitter may halve each wait.


def test_without_an_address_the_old_mapping_stays() -> None:
    control, _, _ = started()
    control.register(1.0, ())
    assert registers(control) == []
    assert control.counters["registration_no_endpoint"] == 1
    (problem,) = control.context.problems.all(1.0)
    assert "no address" in problem.what
    control.register(2.0, UNDERLAY)
    assert control.context.problems.all(2.0) == ()


def test_a_new_key_is_registered_and_acknowledged() -> None:
    control, name, register = started()
    control.receive(0.1, name, answer(register))
    control.register(1.0, UNDERLAY, HIGH_KEY)
    ((name, register),) = registers(control, 1.0)
    assert (register.nonce, register.records[0].locators[0].key) == (2, HIGH_KEY)
    assert control.registration.acknowledged is None
    control.receive(1.1, name, answer(register))
    assert control.registration.acknowledged == 1.1


def longest_wait_s(control: Control, now: float) -> float:
    """Return the longest wait between the next 12 Map-Registers, none of which is answered."""
    times = [now]
    for _ in range(12):
        times.append(control.registers_at())
        control.on_timer(times[-1])
    return max(later - earlier for earlier, later in pairwise(times))


@pytest.mark.parametrize("is_answered", [False, True])
def test_only_an_unacknowledged_new_key_is_retransmitted_with_a_short_backoff(
    *, is_answered: bool
) -> None:
    """Peers may have the new key already, and then drop the old one."""
    control, name, register = started()
    control.receive(0.1, name, answer(register))
    control.register(1.0, UNDERLAY, HIGH_KEY)
    ((name, register),) = registers(control, 1.0)
    if is_answered:
        control.receive(1.1, name, answer(register))
        assert longest_wait_s(control, control.registers_at()) > MAX_RETRY_S / 4
    else:
        assert longest_wait_s(control, 1.0) < 3.0


@pytest.mark.parametrize("stored", [(), (record("10.66.77.0/24", version=9),)])
def test_a_lost_nonce_is_recovered_from_a_server(stored: tuple[Record, ...]) -> None:
    control, name, register = started()
    control.receive(0.1, name, MapNotify(900, stored, xtr=register.xtr))
    ((_, register),) = registers(control, 0.1)
    assert register.nonce == control.saved.nonce == 901


def problems(control: Control, now: float) -> list[str]:
    return [one.what for one in control.context.problems.all(now)]


def test_a_stored_nonce_above_any_sent_nonce_is_reported_as_a_cloned_host() -> None:
    control, name, register = started()
    control.receive(0.1, name, answer(register))
    clones = replace(register.records[0], locators=(locator(OWN_KEY),))
    control.receive(300.0, name, answer(register, 2, clones))
    ((_, told),) = registers(control, 300.0)
    assert (told.nonce, told.xtr and SyncToken.of(told.xtr).since) == (3, CLONED)
    assert problems(control, 300.0) == [CLONE]
    control.receive(300.1, name, answer(told))
    assert control.registration.is_registered(300.1)
    # The servers know; from now on neither takes the mapping back at once.
    control.receive(310.0, name, answer(told, 4, clones))
    assert control.registers_at() == 310.0 + MAX_RETRY_S
    assert problems(control, 310.0 + CLONE_MEMORY_S - 1) == [CLONE]
    assert problems(control, 310.0 + CLONE_MEMORY_S) == []


@pytest.mark.parametrize("case", ["restart", "late", "repeated", "backup", "recovered", "moved"])
def test_restarts_backups_and_late_or_repeated_answers_are_not_reported_as_a_clone(
    case: str,
) -> None:
    control, name, register = started(Saved(nonce=41))
    if case == "restart":  # the disk was restored, or took no newer nonce
        control.receive(0.1, name, answer(register, 50))
    else:
        control.receive(0.1, name, answer(register))
    if case == "late":  # it was sent twice, and both are answered
        control.receive(60.0, name, answer(register))
    if case == "repeated":  # a new content, stored by a server whose answer was lost
        control.register(1.0, UNDERLAY, HIGH_KEY)
        ((_, lost),) = registers(control, 1.0)
        control.receive(60.0, name, answer(lost))
    if case == "backup":  # the cluster has an older state again
        control.receive(1.0, name, answer(register, 7))
    if case == "recovered":  # it renumbers itself, and hears of both nonces
        other = replace(register.records[0], locators=(locator(HIGH_KEY),))
        control.receive(1.0, name, answer(register, None, other))
        ((_, again),) = registers(control, 1.0)
        control.receive(1.1, name, answer(again))
        control.receive(1.2, name, answer(register))
    if case == "moved":  # the answer to the former content comes last
        control.register(1.0, ADDRESSES)
        ((_, moved),) = registers(control, 1.0)
        control.receive(1.1, name, answer(moved))
        control.receive(1.2, name, answer(register))
    assert problems(control, 60.0) == []


def test_an_answer_with_our_nonce_but_other_content_causes_a_new_registration() -> None:
    control, name, register = started()
    other = replace(register.records[0], locators=(locator(HIGH_KEY),))
    control.receive(0.1, name, answer(register, None, other))
    assert [one.nonce for _, one in registers(control, 0.1)] == [2]


def test_a_server_may_take_fewer_addresses_than_were_registered() -> None:
    control = Control()
    control.register(0.0, ADDRESSES)
    ((name, register),) = registers(control, 0.0)
    fewer = (replace(each, locators=each.locators[:1]) for each in register.records)
    control.receive(0.1, name, answer(register, None, *fewer))
    assert control.registration.is_registered(0.1)


def test_stale_answers_and_notifications_do_not_acknowledge_a_registration() -> None:
    control, name, register = started(Saved(nonce=41))
    control.receive(0.1, name, answer(register, 41))
    control.receive(0.1, name, MapNotify(1 << 63, register.records))
    assert not control.registration.is_registered(0.1)
    assert registers(control) == []


def test_a_registration_is_renewed_when_a_restarted_server_answers_after_a_total_outage() -> None:
    control, name, register = started()
    control.receive(0.1, name, answer(register))
    control.lookups.start(1.0, TARGET, CONTACT + 9)
    control.run(1.0, 20.0)
    control.sent()
    control.receive(20.0, name, MapReply(1, ()))
    assert control.registers_at() > 200.0
    control.receive(20.0, name, MapNotify(1, (), xtr=SyncToken(b"n" * 16, 0).xtr()))
    assert control.registers_at() <= 22.0


def test_an_unanswered_renewal_is_repeated_when_a_server_is_back() -> None:
    control, name, register = started()
    control.receive(0.1, name, answer(register))
    control.run(1.0, 600.0)
    now = control.registers_at()
    control.run(600.0, now)
    control.receive(now, name, MapReply(1, ()))
    assert control.registers_at() <= now + 1.0


def test_own_addresses_get_default_or_configured_priorities_and_weights() -> None:
    assert [(str(a), p, w) for a, p, w in rank_addresses(ADDRESSES, ())] == [
        ("192.0.2.11", 1, 100),
        ("198.51.100.11", 2, 100),
        ("2001:db8:6::b", 1, 100),
        ("2001:db8:7::b", 2, 100),
    ]
    configured = (
        (net("198.51.100.0/24"), 1, 30),
        (net("192.0.2.0/24"), 5, 100),
        (net("2001:db8:7::/64"), 255, 100),
    )
    assert [(str(a), p, w) for a, p, w in rank_addresses(ADDRESSES, configured)] == [
        ("192.0.2.11", 5, 100),
        ("198.51.100.11", 1, 30),
        ("2001:db8:6::b", 1, 100),
    ]


def test_a_configured_priority_and_weight_appear_in_the_map_register() -> None:
    control = Control(identity=replace(IDENTITY, ranks=((net("192.0.2.0/24"), 4, 9),)))
    control.register(0.0, UNDERLAY)
    ((_, register),) = registers(control, 0.0)
    at: Locator = register.records[0].locators[0]
    assert (at.priority, at.weight) == (4, 9)

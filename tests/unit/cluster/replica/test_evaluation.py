"""A command is decided once: ``evaluate`` makes an entry, and only the log changes the state."""

from collections.abc import Sequence
from typing import NoReturn

import pytest
from msgspec.structs import replace

from support.builders.groups import GATEWAY, add, device, group
from support.builders.state_image import image
from support.builders.state_machine import (
    ORIGIN,
    Driver,
    enrol,
    key,
    load_snapshot,
    register,
    set_tenant,
)
from wgmap.identifiers import PeerNumber, TenantId
from wgmap_cluster.replica import evaluation
from wgmap_cluster.replica.evaluation import evaluate
from wgmap_cluster.state import commands, events, rules
from wgmap_cluster.state.commands import Applied, Command, Done, Reason, Refused, Revoke, encode
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Role, Token
from wgmap_cluster.state.transaction import DamagedStateError

PREFIX = "10.66.0.1/32"


def decide_all(machine: Machine, *batch: Command) -> tuple[bytes, Sequence[Done | Refused]]:
    """Return the entry and the results of a batch, which must leave no trace in the state."""
    before = image(machine.state)
    entry, results = evaluate(machine, "ms1", map(encode, batch))
    assert image(machine.state) == before
    return entry, results


def bug(*_arguments: object) -> NoReturn:
    raise KeyError("planted")


@pytest.mark.parametrize("start", range(0, 24, 3))
def test_a_batch_equals_its_commands_applied_in_sequence_even_with_full_event_feeds(
    start: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(events, "MAX_EVENTS", 3)
    monkeypatch.setattr(events, "TENANT_EVENTS", 1)
    script = 3 * [
        set_tenant(7),
        enrol("a1", 1, PREFIX, tenant=7),
        enrol("rival", 2, PREFIX, tenant=7),
        register(1, 1, PREFIX, tenant=TenantId(7)),
        commands.Note("note", "", "", ORIGIN),
        register(1, 2, PREFIX, tenant=TenantId(7), at="192.0.2.12"),
        Revoke("a1", ORIGIN, tenant=TenantId(7)),
        commands.DeleteTenant(TenantId(7), ORIGIN),
    ]
    in_turn = Driver()
    expected = list(map(in_turn.apply, script))
    batched = Driver()
    for command in script[:start]:
        batched.apply(command)
    entry, results = decide_all(batched.machine, *script[start:])
    assert batched.machine.apply(99, entry)
    assert results == expected[start:]
    assert image(batched.machine.state) == image(in_turn.machine.state)


def test_a_bug_after_the_first_row_fails_only_its_command(monkeypatch: pytest.MonkeyPatch) -> None:
    machine = Driver().machine
    assert machine.apply(2, decide_all(machine, enrol("a1", 1, PREFIX))[0])
    monkeypatch.setattr(events, "_audited_changes", bug)
    entry, results = decide_all(machine, Revoke("a1", ORIGIN), register(1, 1, PREFIX))
    assert results == [Refused(Reason.BUG, "KeyError"), Done(1)]
    assert machine.apply(3, entry)
    assert not machine.state.peers[PeerNumber(1)].revoked
    assert machine.state.mappings


def test_a_row_that_no_server_could_read_is_not_proposed(monkeypatch: pytest.MonkeyPatch) -> None:
    nameless = Applied((Token("", key(1), Role.READ),))
    monkeypatch.setitem(rules.RULES, Revoke, lambda *_: nameless)
    assert Driver().refused(Revoke("a1", ORIGIN)) is Reason.BAD_COMMAND


def test_an_exception_while_updating_an_index_raises_a_fatal_damaged_state_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    machine = Driver().machine
    monkeypatch.setattr(machine.state.tenant_index, "replace", bug)
    with pytest.raises(DamagedStateError, match="table Peer"):
        evaluate(machine, "ms1", [encode(enrol("a1", 1, PREFIX))])


def test_a_full_entry_takes_no_further_command() -> None:
    note = commands.Note("note", "", 256 * "x", ORIGIN)
    waiting = iter(1000 * [encode(note)])
    entry, results = evaluate(Driver().machine, "ms1", waiting)
    assert len(entry) == pytest.approx(evaluation.BATCH_BYTES, abs=1000)
    assert len(results) + len(list(waiting)) == 1000


def test_a_command_with_too_many_rows_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    driver = Driver()
    monkeypatch.setattr(evaluation, "MAX_RESULT_BYTES", 100)
    assert driver.refused(enrol("a1", 1, PREFIX)) is Reason.LIMIT


def test_a_step_of_a_tenants_deletion_shrinks_until_the_rows_of_its_groups_fit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A step that deletes a site's router also rewrites the group, which may have a large row."""
    driver = Driver()
    driver.done(set_tenant(7, "10.66.0.0/15"))
    tags = tuple(f"{number:063}" for number in range(32))
    for number in range(8):
        settings = replace(GATEWAY, gateway_key=key(900 + number))
        plain = group(f"g{number}", f"10.66.{number}.0/24", settings=settings, tenant=7)
        driver.done(add(replace(plain, spec=replace(plain.spec, tags=tags))))
        site = f"10.67.{number}.0/24"
        driver.done(add(device(f"d{number}", 10 + number, site, of=2 * number + 1, tenant=7)))
    driver.done(commands.SuspendTenant(TenantId(7), True, ORIGIN))
    monkeypatch.setattr(evaluation, "MAX_RESULT_BYTES", 6000)  # Two groups fit, and four do not.
    state = driver.machine.state
    step = commands.DeleteTenant(TenantId(7), ORIGIN, with_peers=True, max_rows=8)

    driver.done(step)
    assert len(state.peers) == 14
    assert sum(len(peer.spec.sites) for peer in state.peers.values()) == 6
    for _ in range(14):
        if state.tenant(TenantId(7)):
            driver.done(step)
    assert state.tenant(TenantId(7)) is None
    assert not state.peers


def test_a_step_that_cannot_shrink_further_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    driver = Driver()
    driver.done(set_tenant(7))
    monkeypatch.setattr(evaluation, "MAX_RESULT_BYTES", 1)
    assert driver.refused(commands.DeleteTenant(TenantId(7), ORIGIN)) is Reason.LIMIT


def test_a_log_entry_with_a_stale_base_is_skipped_even_after_a_snapshot() -> None:
    machine = Driver().machine
    winner, _ = decide_all(machine, enrol("a1", 1, PREFIX))
    loser, _ = decide_all(machine, enrol("a2", 2, PREFIX))
    assert machine.apply(2, winner)
    assert not machine.apply(3, loser)
    later, _ = decide_all(machine, Revoke("a1", ORIGIN))
    restarted = Machine()
    load_snapshot(restarted, machine.snapshot())
    assert not restarted.apply(4, loser)
    assert not restarted.apply(5, winner)
    assert restarted.apply(6, later)
    assert [(peer.name, peer.revoked) for peer in restarted.state.peers.values()] == [("a1", True)]

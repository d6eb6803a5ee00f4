"""The supervisor's decisions, in simulated time."""

from collections import Counter

import pytest
from msgspec.structs import replace

from support.sim.gateway_machine import CORES, REFUSED, GatewayMachine, installed, tenant
from wgmap_agent.core.problems import Note
from wgmap_agent.shared_gateway.placement import DEFAULT_TENANTS_PER_WORKER, Worker
from wgmap_agent.shared_gateway.supervisor.core import (
    INSPECTION_ROUND_S,
    MAX_RETRY_S,
    OUTDATED,
    RETRY_S,
    START_S,
    STARTING,
    STARTS_PER_WORKER,
    Installed,
    Step,
    Version,
)

CHANGES = Step.DISCONNECT, Step.EVICT, Step.REMOVE, Step.CREATE, Step.START
ANEW = [Step.REMOVE, Step.CREATE, Step.START]


def serving(count: int) -> GatewayMachine:
    machine = GatewayMachine(installed(count))
    machine.give_list(map(tenant, range(count)))
    machine.steps.clear()
    return machine


def changes_of(machine: GatewayMachine, slot: int) -> list[Step]:
    return [step for step, each in machine.steps if each == slot and step in CHANGES]


def test_no_tenant_is_removed_until_a_list_from_the_servers_omits_it() -> None:
    machine = GatewayMachine(installed(3))
    machine.run(60)
    assert machine.begun(*CHANGES) == []
    assert machine.core.occupied == {0, 1, 2}
    machine.give_list(map(tenant, range(2)))
    assert machine.begun(*CHANGES) == [2, 2]
    assert machine.slots.keys() == machine.core.occupied == {0, 1}
    assert machine.problems() == {}


def test_a_slot_is_emptied_before_a_new_tenant_starts_in_it() -> None:
    machine = GatewayMachine(installed(1) | {1: Installed(Version("", ""), Worker(0, 99))})
    machine.give_list([tenant(0, "next"), tenant(1)])
    assert changes_of(machine, 0) == [Step.DISCONNECT, *ANEW]
    assert changes_of(machine, 1) == [Step.EVICT, *ANEW]


def test_a_former_tenants_link_never_gets_the_next_ones_rules_or_health() -> None:
    machine = serving(1)
    machine.is_held = lambda job: job.step is Step.DISCONNECT
    machine.give_list([tenant(0, "next")])
    machine.core.on_health(0, 0, "", (Note("of the former one", ""),))
    assert machine.rules == {}
    [row] = machine.overview.status([]).tenants
    assert (row.name, row.problem, row.notes, row.worker) == ("next", STARTING, (), None)
    machine.release()
    assert machine.rules == {0: "next"}


def test_a_link_is_made_only_after_its_tenants_rules() -> None:
    machine = GatewayMachine()
    machine.writes_rules = False
    machine.give_list([tenant(0)])
    assert machine.links == set()
    machine.writes_rules = True
    machine.settle()
    assert machine.serving == {0}


def test_no_tenant_keeps_its_link_while_the_lost_table_cannot_be_written() -> None:
    machine = serving(3)
    machine.writes_rules = False
    machine.core.on_rules_lost(0)
    machine.run(60)
    assert machine.links == set()
    machine.writes_rules = True
    machine.run(60)
    assert machine.serving == {0, 1, 2}


@pytest.mark.parametrize("is_link_last", [False, True])
def test_a_slot_is_reported_as_free_only_without_link_and_counters(is_link_last: bool) -> None:
    machine = serving(1)
    machine.writes_rules = is_link_last
    machine.is_held = lambda _: is_link_last
    machine.give_list(vacated=[0])
    assert machine.overview.report().slots == (0,)
    machine.writes_rules = True
    machine.release()
    assert machine.overview.report().slots == ()


def test_a_tenant_that_is_suspended_during_its_creation_never_starts() -> None:
    machine = GatewayMachine()
    machine.is_held = lambda job: job.step is Step.CREATE
    machine.give_list([tenant(0)])
    machine.give_list(vacated=[0])
    machine.release()
    assert changes_of(machine, 0) == [Step.CREATE, Step.DISCONNECT, Step.REMOVE]


def test_new_files_and_a_new_name_keep_the_slot_and_a_new_exit_changes_only_rules() -> None:
    machine = serving(3)
    exits = replace(tenant(2), has_exit=True)
    machine.core.on_list(
        0, {0: tenant(0, domain="corp"), 1: replace(tenant(1), name="b"), 2: exits}
    )
    assert machine.core.rule_changes() == {2: exits}
    machine.settle()
    assert [changes_of(machine, slot) for slot in range(3)] == [[Step.START], [Step.START], []]


def test_a_tenant_that_changes_its_entry_all_the_time_is_started_every_few_seconds() -> None:
    machine = serving(1)
    for second in range(3 * int(RETRY_S)):
        machine.give_list([tenant(0, domain=str(second))])
        machine.run(1)
    assert len(machine.begun(Step.START)) == 4
    assert machine.slots[0].version.digest == str(3 * int(RETRY_S) - 1)


def test_starts_are_spread_over_the_workers_and_silent_agents_hold_nobody_up_for_long() -> None:
    machine = GatewayMachine()
    machine.answers = lambda _: False
    machine.give_list(map(tenant, range(400)))
    first = machine.begun(Step.START)
    assert len(first) == STARTS_PER_WORKER + 2 * CORES
    assert max(Counter(slot // 100 for slot in first).values()) == STARTS_PER_WORKER
    machine.run(START_S)
    assert Counter(slot // 100 for slot in machine.begun(Step.START)[len(first) :]) == Counter(
        dict.fromkeys(range(4), len(first) // 4)
    )


def test_a_worker_that_never_answers_or_releases_delays_no_other_worker() -> None:
    machine = GatewayMachine(installed(50))
    machine.answers = lambda slot: slot >= 100
    machine.is_held = lambda job: job.step is Step.REMOVE and job.slot < 100
    machine.give_list(map(tenant, range(50, 300)))
    assert machine.problems().keys() == set(range(50, 100))
    machine.give_list(vacated=[299])
    assert 299 not in machine.slots


def test_a_failed_creation_is_the_tenants_problem_and_is_retried_ever_more_rarely() -> None:
    machine = GatewayMachine()
    machine.fails = lambda job: job.step is Step.CREATE
    machine.give_list([tenant(0)])
    assert machine.problems() == {0: "no memory for slot 0"}
    machine.run(RETRY_S * (1 + 2 + 4))
    assert len(machine.begun(Step.CREATE)) == 4
    machine.fails = lambda _: False
    machine.run(MAX_RETRY_S)
    assert machine.problems() == {}


def test_a_tenant_that_waits_for_a_retry_is_still_disconnected_at_once() -> None:
    machine = serving(1)
    machine.fails = lambda job: job.step is Step.START
    machine.give_list([tenant(0, domain="corp")])
    machine.give_list(vacated=[0])
    assert machine.links == set()


def test_a_failed_start_is_repeated_even_if_the_former_files_are_wanted_again() -> None:
    machine = serving(1)
    machine.fails = lambda job: job.step is Step.START
    machine.give_list([tenant(0, domain="corp")])
    machine.fails = lambda _: False
    machine.give_list([tenant(0)])
    machine.run(RETRY_S)
    assert machine.problems() == {}


def test_a_refused_tenant_is_reported_and_runs_on_until_a_new_release_or_setting() -> None:
    old = Version("tenant1", "files", "signer", "former")
    kept = Version("tenant0", "files", "signer", "now")
    machine = GatewayMachine({0: Installed(kept, Worker(0, 99)), 1: Installed(old, Worker(0, 99))})
    machine.give_list(tenant(slot, domain=REFUSED) for slot in range(3))
    assert machine.slots.keys() == machine.serving == {0}
    assert machine.problems() == dict.fromkeys(range(3), "its entry is unusable")


@pytest.mark.parametrize("signers", [(b"", b"a"), (b"a", b"b"), (b"a", b"")], ids=str)
def test_a_change_of_certified_settings_empties_a_slot_at_once(signers: tuple[bytes, ...]) -> None:
    machine = GatewayMachine()
    machine.core.on_servers(do_answer=False)  # which keeps a slot that is merely outdated
    for signer in signers:
        machine.steps.clear()
        machine.give_list([tenant(0, signer=signer)])
        machine.run(RETRY_S)
    assert changes_of(machine, 0) == [Step.DISCONNECT, *ANEW]
    assert machine.slots[0].worker == (Worker(0, 0) if signers[1] else Worker(0, 99))


def test_notes_are_no_problem_and_end_with_their_slot() -> None:
    machine = serving(1)
    notes = (Note("a quota is used up", "find the scan"),)
    machine.core.on_health(0, 0, "", notes)
    [row] = machine.overview.status([]).tenants
    assert (row.problem, row.notes, row.worker) == ("", notes, "0-99")
    machine.damaged.add(0)
    machine.answers = lambda _: False
    machine.run(INSPECTION_ROUND_S)
    assert machine.overview.status([]).tenants[0].notes == ()


def test_a_problem_leads_to_an_inspection_but_only_every_few_seconds() -> None:
    machine = serving(1000)
    for number in range(100):
        machine.core.on_health(0, 500, f"problem {number}", ())
        machine.settle()
    assert machine.begun(Step.INSPECT) == [500]
    machine.damaged.add(500)
    machine.run(RETRY_S)
    assert changes_of(machine, 500) == [Step.EVICT, *ANEW]


def test_an_inspection_of_a_former_namespace_does_not_condemn_the_next() -> None:
    machine = serving(1)
    machine.is_held = lambda job: job.step is Step.INSPECT
    machine.run(1)
    machine.give_list([tenant(0, "next")])
    machine.damaged.add(0)
    machine.release()
    assert changes_of(machine, 0) == [Step.DISCONNECT, *ANEW]


def outdated(count: int) -> GatewayMachine:
    """Return a holder whose tenants each have a worker, but should share one."""
    machine = GatewayMachine(installed(count, 1))
    machine.set_role(has_address=True)
    return machine


def test_the_holder_replaces_outdated_slots_a_few_at_a_time_and_keeps_their_rules() -> None:
    machine = outdated(250)
    machine.answers = lambda _: False
    machine.give_list(map(tenant, range(250)))
    assert Counter(machine.problems().values()) == {STARTING: CORES, OUTDATED: 250 - CORES}
    machine.writes_rules = False
    machine.answers = lambda _: True
    machine.run(START_S)
    assert machine.slots == installed(250)
    assert machine.fewest_serving == 250 - CORES
    assert machine.core.rule_changes() == {}


def test_outdated_slots_serve_on_while_their_tenants_could_not_return() -> None:
    machine = outdated(20)
    machine.core.on_servers(do_answer=False)
    machine.give_list(map(tenant, range(20)))
    machine.run(60)
    assert len(machine.serving) == 20
    machine.fails = lambda job: job.step is Step.CREATE
    machine.core.on_servers(do_answer=True)
    machine.run(600)
    assert len(machine.serving) == 20 - CORES
    machine.fails = lambda _: False
    machine.run(MAX_RETRY_S)
    assert machine.slots == installed(20)


@pytest.mark.parametrize(
    ("before", "after", "most_unserved"),
    [(100, 1, 100), (1, 100, 0), (100, 50, 100), (50, 100, 100), (100, 30, 300), (30, 100, 300)],
)
def test_a_new_number_of_tenants_per_worker_replaces_the_workers_in_turn(
    before: int, after: int, most_unserved: int
) -> None:
    machine = GatewayMachine(installed(600, before), after)
    machine.give_list(map(tenant, range(600)))
    assert machine.slots == installed(600, after)
    assert machine.problems() == {}
    assert machine.fewest_serving >= 600 - most_unserved - CORES


@pytest.mark.guarantee
@pytest.mark.parametrize("size", [100, 30, 2])
def test_without_a_setting_the_workers_keep_their_size_also_for_new_tenants(size: int) -> None:
    machine = GatewayMachine(installed(150, size), None)
    machine.set_role(has_address=True)
    machine.give_list(map(tenant, range(250)))
    machine.run(60)
    assert machine.begun(Step.DISCONNECT, Step.EVICT) == []
    assert machine.slots == installed(250, size)
    assert machine.problems() == {}


@pytest.mark.parametrize(("setting", "size"), [(None, DEFAULT_TENANTS_PER_WORKER), (100, 100)])
def test_after_a_boot_the_workers_have_the_size_of_the_setting_or_else_the_default(
    setting: int | None, size: int
) -> None:
    machine = GatewayMachine({}, setting)
    machine.give_list(map(tenant, range(150)))
    assert machine.slots == installed(150, size)


def test_the_worker_of_a_signed_tenant_does_not_decide_the_size_of_the_others() -> None:
    signed = tenant(0, signer=b"key")
    former = GatewayMachine()
    former.give_list([signed])
    machine = GatewayMachine(former.slots, None)
    machine.give_list([signed, tenant(1)])
    assert machine.slots[1].worker == Worker(0, DEFAULT_TENANTS_PER_WORKER - 1)

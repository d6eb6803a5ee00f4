"""The supervisor's decisions about hand-offs, in simulated time."""

from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from support.sim import gateway_machine
from support.sim.gateway_machine import REFUSED, GatewayMachine, installed, plan_of, tenant
from wgmap_agent.shared_gateway.placement import Worker
from wgmap_agent.shared_gateway.supervisor.core import MAX_ANNOUNCE_S, PROBE_S, RETRY_S, Step

ACME = tenant(1, "acme")
TENANTS = tenant(0), ACME, tenant(2)


def started(handoffs: dict[str, str], former: GatewayMachine | None = None) -> GatewayMachine:
    machine = GatewayMachine(former.slots if former else None, handoffs=handoffs)
    machine.set_role(has_address=True)
    machine.give_list(TENANTS)
    return machine


def test_a_tenant_with_a_hand_off_has_a_worker_of_its_own() -> None:
    workers = [content.worker for _, content in sorted(started({"acme": "a"}).slots.items())]
    assert workers == [Worker(0, 99), Worker(1, 1), Worker(0, 99)]


def test_only_the_active_machine_has_the_addresses_and_it_repeats_their_announcement() -> None:
    machine = started({"acme": "a"})
    assert machine.addressed == {1}
    machine.run(60)
    machine.set_role(has_address=False)
    assert machine.addressed == set()
    machine.steps.clear()
    machine.set_role(has_address=True)
    assert machine.addressed == {1}
    machine.run(4)
    assert machine.begun(Step.SET_ROLE) == [1] * 4
    machine.run(60)
    machine.steps.clear()
    machine.run(6 * MAX_ANNOUNCE_S)
    assert machine.begun(Step.SET_ROLE) == [1] * 6


def test_a_failover_during_the_last_one_ends_with_the_later_role() -> None:
    machine = started({"acme": "a"})
    machine.is_held = lambda job: job.step is Step.SET_ROLE
    machine.set_role(has_address=False)
    machine.set_role(has_address=True)
    machine.release()
    assert machine.addressed == {1}


def test_a_restarted_supervisor_moves_the_addresses_before_it_has_planned_the_slot() -> None:
    machine = GatewayMachine(started({"acme": "a"}).slots, handoffs={"acme": "a"})
    machine.is_held = lambda job: job.step is Step.PLAN
    machine.give_list(TENANTS)
    machine.set_role(has_address=True)
    assert machine.addressed == {1}


def test_a_new_slot_gets_its_fallback_routes_before_its_link_and_its_agent() -> None:
    order = [Step.CREATE, Step.SET_FALLBACKS, Step.ATTACH, Step.START]
    steps = started({"acme": "a"}).steps
    assert [step for step, slot in steps if slot == 1 and step in order] == order


@pytest.mark.parametrize("domain", [ACME.domain, REFUSED])
def test_a_slot_that_is_taken_over_gets_its_fallback_routes_once_and_keeps_its_link(
    domain: str,
) -> None:
    machine = GatewayMachine(started({"acme": "a"}).slots, handoffs={"acme": "a"})
    machine.core.on_servers(do_answer=False)
    machine.set_role(has_address=True)
    machine.give_list([tenant(0), tenant(1, "acme", domain), tenant(2)])
    assert machine.begun(Step.SET_FALLBACKS) == [1]
    machine.run(60)
    assert machine.begun(Step.SET_FALLBACKS) == [1]
    assert machine.begun(Step.EVICT, Step.ATTACH, Step.START) == []


def test_fallback_routes_that_fail_are_a_problem_until_a_retry_and_delay_no_failover() -> None:
    machine = GatewayMachine(started({"acme": "a"}).slots, handoffs={"acme": "a"})
    machine.fails = lambda job: job.step is Step.SET_FALLBACKS
    machine.give_list(TENANTS)
    machine.set_role(has_address=True)
    assert (machine.addressed, list(machine.problems())) == ({1}, [1])
    machine.fails = lambda _: False
    machine.run(RETRY_S)
    assert machine.begun(Step.SET_FALLBACKS) == [1, 1]
    assert machine.problems() == {}


def test_a_new_changed_or_removed_entry_replaces_only_its_tenants_slot() -> None:
    machine = started({})
    for handoffs in ({"acme": "a"}, {"acme": "b"}, {}):
        machine = started(handoffs, machine)
        assert machine.begun(Step.CREATE) == [1]
        assert machine.slots[1].version.handoff == handoffs.get("acme", "")
        assert machine.serving == {0, 1, 2}
    assert started({}, machine).begun(Step.CREATE, Step.START) == []


def test_a_tenant_whose_listing_is_unusable_still_loses_a_removed_hand_off() -> None:
    machine = GatewayMachine(started({"acme": "a"}).slots)
    machine.core.on_servers(do_answer=False)
    machine.give_list([tenant(1, "acme", REFUSED)])
    assert 1 not in machine.links


@pytest.mark.parametrize("has_address", [True, False])
def test_a_silent_router_is_its_tenants_problem_and_replaces_no_slot(has_address: bool) -> None:
    machine = started({"acme": "a"})
    machine.set_role(has_address=has_address)
    machine.steps.clear()
    machine.silent.add(1)
    machine.run(10)
    assert machine.overview.report().problems == {ACME.id: "its hand-off: no router"}
    machine.silent.clear()
    machine.run(1)
    assert machine.problems() == {}
    assert machine.begun(Step.EVICT, Step.ATTACH, Step.START) == []


def test_one_lost_probe_is_no_problem() -> None:
    machine = started({"acme": "a"})
    machine.silent.add(1)
    machine.run(PROBE_S)
    assert (machine.begun(Step.PROBE), machine.problems()) == ([1, 1], {})


def test_a_probe_that_waits_delays_no_failover_and_no_suspension() -> None:
    machine = started({"acme": "a"})
    machine.is_held = lambda job: job.step is Step.PROBE
    machine.run(PROBE_S)
    machine.set_role(has_address=False)
    assert (len(machine.held), machine.addressed) == (1, set())
    machine.give_list(vacated=[1])
    assert 1 not in machine.slots
    machine.release()


@pytest.mark.parametrize("end", ["event", "answer"])
def test_the_end_of_a_disturbance_is_followed_by_quick_announcements(end: str) -> None:
    machine = started({"acme": "a"})
    machine.silent = {1} if end == "answer" else set()
    machine.run(60)
    machine.steps.clear()
    machine.silent.clear()
    machine.set_interface(1, exists=True, has_event=end == "event")
    machine.run(3)
    assert len(machine.begun(Step.SET_ROLE)) >= 3


@pytest.mark.parametrize("outage_s", [0, 1, 2, 600])
@pytest.mark.parametrize(("has_event", "limit_s"), [(True, 1), (False, 4)])
def test_an_interface_that_returns_is_attached_to_the_same_slot(
    outage_s: int, has_event: bool, limit_s: int
) -> None:
    machine = started({"acme": "a"})
    machine.run(60)
    machine.steps.clear()
    machine.set_interface(1, exists=False, has_event=has_event)
    machine.run(outage_s)
    if outage_s > MAX_ANNOUNCE_S:
        assert machine.problems() == {1: "its hand-off: no interface"}
    machine.set_interface(1, exists=True, has_event=has_event)
    machine.run(limit_s)
    assert (machine.addressed, machine.problems()) == ({1}, {})
    assert machine.begun(Step.EVICT, Step.CREATE, Step.START) == []


def test_a_tenant_whose_listing_is_unusable_gets_its_link_back() -> None:
    machine = started({"acme": "a"})
    machine.give_list([tenant(1, "acme", REFUSED)])
    machine.set_interface(1, exists=False)
    machine.set_interface(1, exists=True)
    machine.run(1)
    assert machine.addressed == {1}


def test_a_tenant_that_keeps_deleting_its_link_gets_one_new_link_a_second() -> None:
    machine = started({"acme": "a"})
    machine.steps.clear()
    for _ in range(1000):
        machine.now += 0.01
        machine.attached.clear()
        machine.set_interface(1, exists=True)
    assert 5 <= len(machine.begun(Step.ATTACH)) <= 10


def test_a_damaged_slot_is_replaced_although_its_link_is_tended_all_the_time() -> None:
    machine = started({"acme": "a"})
    machine.is_held = lambda job: job.step is Step.INSPECT and job.slot == 1
    machine.damaged.add(1)
    machine.run(30)
    machine.release()
    assert (machine.begun(Step.EVICT), machine.addressed) == ([1], {1})


def test_tenants_without_their_interfaces_start_and_hold_up_no_other() -> None:
    broken = {tenant(slot).name: "a" for slot in range(8)}
    machine = GatewayMachine(installed(12, 1), handoffs=broken)
    machine.unplugged = set(range(8))
    machine.set_role(has_address=True)
    machine.give_list(map(tenant, range(12)))
    machine.run(30)
    assert machine.serving == set(range(12))
    assert sorted(machine.problems()) == list(range(8))


def test_a_hand_off_of_the_internet_is_reported_only_until_the_list_has_it(monkeypatch) -> None:
    def plan(listed, *arguments, **more):
        handoff = Mock(internet=["10.66.0.0/16"]) if listed.name == "acme" else None
        return plan_of(listed, *arguments, **more)._replace(handoff=handoff)

    monkeypatch.setattr(gateway_machine, "plan_of", plan)
    machine = started({"acme": "a"})
    assert b"handed_off" not in msgspec.json.encode(machine.overview.report())
    machine.overview.reports_handoffs = True
    assert machine.overview.report().handed_off == (ACME.id,)
    machine.give_list([replace(ACME, is_handed_off=True)])
    assert machine.overview.report().handed_off == ()


def test_tending_its_link_does_not_cost_a_tenant_its_turn_to_start() -> None:
    machine = GatewayMachine(handoffs={"tenant0": "a"})
    machine.answers = lambda _: False
    machine.set_role(has_address=True)
    machine.give_list(map(tenant, range(1, 500)))
    machine.give_list([tenant(0)])
    ready_at: dict[int, float] = {}  # Each agent takes 3 to 5 s.
    while 0 not in machine.serving and len(ready_at) < 250:
        for step, slot in machine.steps:
            if step is Step.START:
                ready_at.setdefault(slot, machine.now + 3 + slot % 3)
        machine.now += 1
        for slot in (slot for slot, at in ready_at.items() if at == machine.now):
            machine.core.on_health(machine.now, slot, "", ())
        machine.settle()
    assert 0 in machine.serving

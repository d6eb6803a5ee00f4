"""The checkers of gateways, with histories that keep each promise and histories that break it."""

from typing import Any

import pytest

from support.builders import chaos_run
from wgmap_chaos.checkers import all as checkers
from wgmap_chaos.checkers import dataflow, failover, holding, revoked_devices
from wgmap_chaos.faults import catalogue, gateways
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import (
    Call,
    DeviceProbes,
    Fault,
    Flow,
    Holding,
    Op,
    Outcome,
    Record,
    Run,
)
from wgmap_chaos.lab.topology import Engine
from wgmap_chaos.run import scenario
from wgmap_chaos.run.watch import favoured_hosts

RUN = chaos_run.RUN.model_copy(update={"devices": ("d1", "d3"), "gateways": ("a2", "a3")})


def history(*records: Record, run: Run = RUN) -> History:
    made = History()
    for record in (run, *records):
        made.add(record)
    return made


def fault(target: str, begun: float = 10, healed: float = 20, **fields: Any) -> Fault:
    fields |= {"begun": begun, "effective": begun + 1, "healing": healed, "healed": healed}
    return Fault(name="fault", targets=(target,), **fields)


def flow(*lost: float, source: str = "d1") -> Flow:
    return Flow(
        name="flow", source=source, target="a1", begun=0, ended=99, interval_s=1, sent=99, lost=lost
    )


def sample(at: float, holder: str, owners: tuple[str, ...] = ("a3",)) -> Holding:
    return Holding(begun=at, ended=at + 0.1, owners=owners, holders={"ms1": "a3", "ms2": holder})


def probes(*arrived: float) -> DeviceProbes:
    return DeviceProbes(name="a1>d3", device="d3", sent=tuple(range(99)), arrived=arrived)


FAILOVER = fault("a2", data=True, is_failover=True)  # complete at 14
REVOCATION = fault("d3", revokes_device=True)  # in force at 13


@pytest.mark.parametrize(
    ("records", "word"),
    [
        ((FAILOVER, flow(11, 13.9)), "held"),
        ((FAILOVER, flow(14.1)), "BROKEN"),
        ((FAILOVER, flow(9, 14.1)), "not tested"),
        ((FAILOVER, flow(), flow(15, source="a2")), "held"),
        ((FAILOVER, fault("ms1"), flow(15)), "not tested"),
        ((FAILOVER, fault("ms1", 2, 8), flow(15)), "not tested"),
        ((FAILOVER, fault("ms1", 2, 4), flow(15)), "BROKEN"),
        ((fault("a2", data=True), flow(15)), "not tested"),
    ],
)
def test_devices_flow_soon_after_a_failover(records: tuple[Record, ...], word: str) -> None:
    assert failover.check(history(*records)).word == word


@pytest.mark.parametrize(("lost", "word"), [(24, "held"), (26, "BROKEN"), (45, "BROKEN")])
def test_devices_flow_after_a_fault_and_during_a_flood(lost: float, word: str) -> None:
    flood = fault("a2", 40, 50)
    assert dataflow.check(history(FAILOVER, flood, flow(lost))).word == word


@pytest.mark.parametrize(
    ("agent", "target", "word"),
    [("a3", "a1", "held"), ("a4", "a1", "BROKEN"), ("a3", "d3", "BROKEN")],
)
def test_a_gateway_s_rotation_concerns_flows_to_hosts(agent: str, target: str, word: str) -> None:
    rotation = Call(who="o", op=Op.ROTATE, key=agent, outcome=Outcome.OK, begun=30, ended=31)
    packets = flow(30).model_copy(update={"target": target, "interval_s": 0.1})
    assert dataflow.check(history(fault("ms1"), rotation, packets)).word == word


@pytest.mark.parametrize(
    ("records", "word"),
    [
        ((sample(5, "a3"),), "held"),
        ((sample(5, "a2"),), "BROKEN"),
        ((sample(5, ""),), "BROKEN"),
        ((sample(5, "a3", owners=("a2", "a3")),), "BROKEN"),
        ((fault("ms1"), sample(15, "a2")), "BROKEN"),
        ((FAILOVER, sample(13, "a2")), "not tested"),
        ((FAILOVER, sample(15, "a2")), "BROKEN"),
        ((FAILOVER, fault("ms1", 10, 30, is_outage=True), sample(34, "a2")), "not tested"),
        ((FAILOVER, fault("ms1", 10, 30), sample(34, "a2")), "BROKEN"),
        ((fault("a2", data=True), sample(24, "a2")), "not tested"),
        ((fault("a2", data=True), sample(26, "a2")), "BROKEN"),
    ],
)
def test_the_member_with_the_address_holds(records: tuple[Record, ...], word: str) -> None:
    assert holding.check(history(*records)).word == word


@pytest.mark.parametrize(
    ("records", "word"),
    [
        ((REVOCATION, probes(5, 12, 21)), "held"),
        ((REVOCATION, probes(5, 14)), "BROKEN"),
        ((REVOCATION, probes()), "not tested"),
        ((REVOCATION, fault("ms1"), probes(5, 14)), "not tested"),
        ((fault("d1", revokes_device=True), probes(5, 14)), "not tested"),
    ],
)
def test_a_revoked_device_gets_nothing(records: tuple[Record, ...], word: str) -> None:
    assert revoked_devices.check(history(*records)).word == word


def test_only_a_run_with_devices_has_their_checkers() -> None:
    def names(run: Run) -> set[str]:
        return {result.checker for result in checkers.check(history(run=run))}

    without = names(RUN.model_copy(update={"devices": ()}))
    assert names(RUN) - without == set(checkers.GATEWAY_CHECKERS)


def test_gateways_never_get_less_processor_time_than_servers() -> None:
    assert favoured_hosts(scenario.load("release"), ["ms1"]) == {"ms1", "a2", "a3"}
    assert favoured_hosts(scenario.load("gateways"), ["ms1"]) == set()


def test_the_scenario_has_every_fault_of_gateways_and_other_runs_have_none() -> None:
    loaded = scenario.load("gateways")
    assert scenario.Scenario.model_validate(loaded.model_dump()) == loaded
    chosen = catalogue.choose(loaded.faults.kinds, 3, 3, device_count=gateways.DEVICES)
    assert set(gateways.KINDS) <= set(chosen)
    assert not set(gateways.KINDS) & set(catalogue.choose([], 3, 3))


@pytest.mark.parametrize("engine", Engine)
def test_the_lab_of_a_release_allows_every_fault_of_its_engine(engine: Engine) -> None:
    loaded = scenario.load("release")
    assert scenario.Scenario.model_validate(loaded.model_dump()) == loaded
    run = loaded.run
    chosen = catalogue.choose(
        loaded.faults.kinds,
        run.servers,
        run.agents,
        len(run.nat),
        engine,
        device_count=3,
        signed_count=run.signed_agents,
        has_shared_gateway=run.shared_gateway,
    )
    wanted = [kind for kind in catalogue.KINDS if engine in kind.engines and not kind.missing()]
    # Among three servers, the ring is a bridge.
    assert chosen == [kind for kind in wanted if kind.name != "bridge of servers"]

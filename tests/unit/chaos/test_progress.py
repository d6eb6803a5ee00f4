"""Which progress is required while faults are active, and that all is required after the heal."""

from typing import Any

import pytest

from support.builders.chaos_run import (
    GATEWAYS,
    NO_QUORUM,
    RUN,
    SERVER_DOWN,
    broken,
    call,
    dumps,
    during,
    flow,
    revoked_peer,
    rounds,
)
from wgmap_chaos.history.effect import Effect
from wgmap_chaos.history.records import CONVERGENCE, Attempt, FlowRole, Op, Outcome

CUT_OFF = Effect(("ms1", "ms2", "ms3"), down=("ms3",), minority=("ms3",))
MOVE = Effect(("a1",), data=True)


def down(*hosts: str) -> Effect:
    return Effect(hosts, down=hosts)


@pytest.mark.parametrize(
    ("op", "engine", "faults", "is_owed"),
    [
        (Op.REGISTER, "embedded", [SERVER_DOWN], True),
        (Op.REGISTER, "embedded", [SERVER_DOWN, down("ms3")], True),
        (Op.REGISTER, "embedded", [SERVER_DOWN, down("ms1")], False),
        (Op.REGISTER, "etcd", [NO_QUORUM], True),
        (Op.REGISTER, "etcd", [Effect(("e1", "e2"), is_outage=True)], False),
        (Op.LOOKUP, "embedded", [NO_QUORUM], True),
        (Op.LOOKUP, "embedded", [NO_QUORUM, down("ms1")], False),
    ],
)
def test_writes_must_succeed_with_a_quorum_and_lookups_with_any_running_server(
    op: Op, engine: str, faults: list[Effect], is_owed: bool
) -> None:
    run = RUN.model_copy(update={"engine": engine, "operations": (op,)})
    before = rounds(faults), call(op, 70), call(op, 100, ended=105), call(op, 120, Outcome.UNKNOWN)
    assert broken(*before, call(op, 149), call(op, 170), run=run) == set()
    assert bool(broken(*before, call(op, 170), run=run)) is is_owed
    assert broken(*before, call(op, 149), run=run) == {"service"}


@pytest.mark.parametrize(
    ("other", "is_owed"),
    [
        (SERVER_DOWN, True),
        (down("a5"), True),
        (NO_QUORUM, False),
        (down("a1"), False),
        (down("a2"), False),
    ],
)
def test_a_flow_must_resume_under_a_fault_if_its_hosts_its_gateway_and_a_quorum_are_up(
    other: Effect, is_owed: bool
) -> None:
    played = rounds([other, MOVE])
    assert bool(broken(played, flow("a1>d1", during(100, 190), gateways=GATEWAYS))) is is_owed
    assert broken(played, flow("a1>d1", during(150, 400), gateways=GATEWAYS)) == {"traffic"}


def test_a_relayed_flow_may_lose_packets_but_must_resume() -> None:
    assert broken(rounds(SERVER_DOWN), flow("a4>a5", during(100, 130), is_relayed=True)) == set()
    assert broken(rounds(SERVER_DOWN), flow("a4>a5", during(100, 151), is_relayed=True)) == {
        "traffic"
    }


@pytest.mark.parametrize(("transit_s", "found"), [(0.1, {"data flows"}), (4.0, set())])
def test_a_fault_excuses_the_loss_of_earlier_packets_only_if_they_were_in_transit(
    transit_s: float, found: set[str]
) -> None:
    assert broken(rounds((), MOVE), flow("a1>a2", during(197, 198), transit_s=transit_s)) == found


def test_packet_loss_while_only_the_agent_process_is_dead_is_a_violation() -> None:
    assert broken(rounds(down("a1")), flow("a1>a2", during(120, 121))) == {"data flows"}


@pytest.mark.parametrize(("fault", "is_owed"), [(down("a5"), True), (down("a1"), False)])
def test_a_revocation_must_reach_an_agent_under_a_fault_unless_that_agent_is_down(
    fault: Effect, is_owed: bool
) -> None:
    assert bool(broken(rounds(fault), revoked_peer(105), dumps(during(0, 170)))) is is_owed
    assert broken(rounds(fault), revoked_peer(105), dumps(during(0, 210))) == {"rights"}


def test_a_revoked_peer_that_was_absent_for_only_one_recovery_is_a_violation() -> None:
    device = dumps(lambda at: not 90 < at < 110)
    assert "rights" in broken(rounds(()), revoked_peer(20), device)


def test_an_agent_that_never_saves_a_revocation_is_stuck() -> None:
    assert broken(rounds(), revoked_peer(20), dumps(during(0, 25), informed_at=999)) == {"rights"}


@pytest.mark.parametrize(("fault", "found"), [(SERVER_DOWN, {"service"}), (down("a2"), set())])
def test_a_port_closing_must_succeed_under_each_fault_that_leaves_all_hosts_up(
    fault: Effect, found: set[str]
) -> None:
    run = RUN.model_copy(update={"operations": (Op.CLOSE,)})
    port = flow("a1>a2 port", during(106, 400), role=FlowRole.TOGGLED, witness="a1>a2")
    assert broken(rounds(fault), flow("a1>a2"), port, call(Op.CLOSE, 105), run=run) == set()
    assert broken(rounds(fault), flow("a1>a2"), port, call(Op.CLOSE, 155), run=run) == found


def test_a_working_pair_of_hosts_does_not_hide_a_pair_that_always_fails() -> None:
    attempts = attempt(60, subject="a1 and a3"), attempt(60, subject="a1 and a5", error="no reply")
    assert broken(rounds(), *attempts) == {"service"}


def test_a_port_that_never_opens_is_stuck() -> None:
    port = flow("a1>a2 port", lambda _: True, role=FlowRole.TOGGLED, witness="a1>a2")
    assert broken(rounds(), call(Op.OPEN, 5), flow("a1>a2"), port) == {"rights"}


def attempt(at: float, operation: str = "contact", **fields: Any) -> Attempt:
    return Attempt(operation=operation, begun=at, ended=at + 1, **fields)


@pytest.mark.parametrize(("host", "found"), [("a1", set()), ("a2", {"service"})])
def test_an_operation_must_succeed_unless_its_hosts_are_down(host: str, found: set[str]) -> None:
    errors = {70: "", 120: "no reply", 170: ""}
    attempts = (attempt(at, hosts=("a1", "a3"), error=error) for at, error in errors.items())
    assert broken(rounds(down(host)), *attempts) == found


@pytest.mark.parametrize(("error", "found"), [("", set()), ("at its old address", {"convergence"})])
def test_every_recovery_condition_must_hold_after_the_faults_are_healed(
    error: str, found: set[str]
) -> None:
    before = attempt(55, CONVERGENCE, subject="a1"), attempt(55, CONVERGENCE, subject="a2")
    after = (
        attempt(155, CONVERGENCE, subject="a1"),
        attempt(155, CONVERGENCE, subject="a2", error=error),
    )
    assert broken(rounds(MOVE), *before, *after) == found


@pytest.mark.parametrize(
    ("server", "number", "at", "is_stuck"),
    [
        ("ms1", 2, 140, False),
        ("ms1", 3, 140, False),
        ("ms1", 1, 140, True),
        ("ms1", 2, 170, True),
        ("ms3", 1, 140, False),
    ],
    ids=["slowly", "of a later one", "of an older one", "after the heal", "its server died"],
)
@pytest.mark.parametrize("fault", [SERVER_DOWN, CUT_OFF], ids=["killed", "cut off"])
def test_a_subscriber_that_misses_a_mapping_change_is_a_violation(
    fault: Effect, server: str, number: int, at: float, is_stuck: bool
) -> None:
    found = broken(
        rounds(fault),
        call(Op.LOOKUP, 90, who="l2", server=server, result=1, authoritative=True),
        call(Op.REGISTER, 105, who="l1", value=2, result=2),
        call(Op.NOTIFIED, at, who="l2", result=number),
    )
    assert found == ({"pushes"} if is_stuck else set())


def test_a_revoked_subscriber_is_owed_no_notification() -> None:
    assert not broken(
        rounds(SERVER_DOWN),
        call(Op.LOOKUP, 90, who="l2", server="ms1", result=1, authoritative=True),
        call(Op.REVOKE, 95, key="l2"),
        call(Op.REGISTER, 105, who="l1", value=2, result=2),
    )

"""The checker of the hostile tenant can fail, for harm to others and for a lack of attacks."""

import pytest

from support.builders.chaos_run import RUN
from wgmap_chaos.checkers import all as checkers
from wgmap_chaos.checkers.result import Result
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import (
    BystanderChange,
    Call,
    Contact,
    Fault,
    Leadership,
    Op,
    Outcome,
    Record,
    Volley,
)


def view(at: float, leader: str | None = "ms1", term: int = 1) -> Leadership:
    return Leadership(server="ms2", at=at, leader=leader, term=term)


def call(op: Op, begun: float, ended: float | None, key: str = "w1") -> Call:
    outcome = Outcome.OK if ended else Outcome.UNKNOWN
    who = "l1" if op is Op.REGISTER else "operator"
    return Call(who=who, op=op, key=key, outcome=outcome, begun=begun, ended=ended)


def contact(begun: float, duration_s: float | None) -> Contact:
    return Contact(source="a1", target="a3", begun=begun, duration_s=duration_s)


def fault(begun: float, healed: float) -> Fault:
    return Fault(
        name="fault", targets=("ms1",), begun=begun, effective=begun, healing=healed, healed=healed
    )


def judge(*records: Record) -> Result:
    history = History()
    for record in (RUN.model_copy(update={"agents": 3, "attacks": ("PUT", "join")}), *records):
        history.add(record)
    [result] = (each for each in checkers.check(history) if each.checker == "hostile tenant")
    return result


FIRST_ROUND = (Volley(attack="PUT", at=1, statuses={200: 1}), Volley(attack="join", at=2))
LAST_ROUND = (Volley(attack="PUT", at=98, statuses={200: 1}), Volley(attack="join", at=99))
OTHERS = (
    view(3),
    view(4),
    call(Op.ENROL, 3, 4),
    BystanderChange(what="request", begun=3, ended=4),
    contact(3, 0.1),
)
GOOD = (*FIRST_ROUND, *OTHERS, *LAST_ROUND)
HARMS = {
    "no leader": view(50, None),
    "another leader": view(50, "ms3"),
    "an election between two views": view(50, term=2),
    "a slow change": call(Op.ENROL, 50, 56),
    "a lost registration": call(Op.REGISTER, 50, None),
    "a tenant waits": BystanderChange(what="request", begun=50, ended=56),
    "a tenant is refused": BystanderChange(what="request", begun=50, ended=50, error="429"),
    "a slow contact": contact(50, 6),
    "a lost contact": contact(50, None),
}


@pytest.mark.parametrize("harm", HARMS.values(), ids=list(HARMS))
def test_only_a_fault_nearby_excuses_harm(harm: Record) -> None:
    assert len(judge(*GOOD, harm).broken) == 1
    assert len(judge(*GOOD, view(45), harm, fault(20, 30), fault(60, 70)).broken) == 1
    assert judge(*GOOD, harm, fault(40, 48)).held


def test_a_revoked_client_is_owed_nothing() -> None:
    assert judge(*GOOD, call(Op.REVOKE, 9, 10, "l1"), call(Op.REGISTER, 50, None)).held


@pytest.mark.parametrize("missing", OTHERS)
def test_each_promise_must_have_been_observed(missing: Record) -> None:
    assert judge(*(record for record in GOOD if record is not missing)).word == "not tested"


def test_a_run_without_attacks_fails() -> None:
    assert len(judge(*OTHERS).broken) == 2


def test_an_attack_that_was_only_turned_away_has_not_run() -> None:
    limited = Volley(attack="PUT", at=1, statuses={429: 8}, error="429")
    result = judge(limited, *OTHERS, LAST_ROUND[1])
    assert result.broken == ("the attack 'PUT' was not served in any calm period: 429",)


def test_an_attack_that_ran_only_during_faults_was_not_judged() -> None:
    [violation] = judge(FIRST_ROUND[0], *OTHERS, *LAST_ROUND, fault(90, 99)).broken
    assert "'join' was not served" in violation


@pytest.mark.parametrize("survivor", LAST_ROUND)
def test_token_and_hosts_must_go_on_under_faults(survivor: Volley) -> None:
    [violation] = judge(*FIRST_ROUND, *OTHERS, survivor, fault(80, 90)).broken
    assert "was served after 40" in violation


def test_no_request_may_break_its_handler() -> None:
    [violation] = judge(*GOOD, Volley(attack="PUT", at=99, statuses={200: 7, 500: 1})).broken
    assert "500" in violation

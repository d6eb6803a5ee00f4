"""The safety checkers of access control: closed ports and revoked peers."""

from collections.abc import Callable

import pytest

from support.builders.chaos_run import (
    NO_QUORUM,
    call,
    dumps,
    during,
    flow,
    history,
    revoked_peer,
    rounds,
)
from wgmap_chaos.checkers import access, hostile
from wgmap_chaos.checkers.result import Result
from wgmap_chaos.history.effect import Effect
from wgmap_chaos.history.records import DeviceDump, FlowRole, Op, Outcome, Record

CLOSED = call(Op.CLOSE, 10.0)
WITNESS = flow("a1>a2")


def port(
    is_lost: Callable[[float], bool], role: FlowRole = FlowRole.TOGGLED, transit_s: float = 0.1
) -> list[Record]:
    return flow("a1>a2 port", is_lost, role=role, witness="a1>a2", transit_s=transit_s)


def check(*parts: Record | list[Record], fault: Effect = NO_QUORUM) -> Result:
    return access.check(history(rounds(fault), *parts))


@pytest.mark.parametrize("outcome", [Outcome.OK, Outcome.UNKNOWN])
def test_a_port_that_closes_late_but_stays_closed_until_reopened_is_no_violation(
    outcome: Outcome,
) -> None:
    result = check(CLOSED, call(Op.OPEN, 120, outcome), WITNESS, port(during(70, 120)))
    assert result.held
    assert result.checked == 49


def test_a_packet_to_a_never_allowed_port_is_a_violation_under_any_fault() -> None:
    (text,) = check(WITNESS, port(lambda at: at != 120.5, FlowRole.FORBIDDEN)).broken
    assert text == "a1>a2 port (never allowed): 1 arrived, the first sent at 120.500"


@pytest.mark.parametrize(
    ("fault", "is_broken"),
    [
        (NO_QUORUM, True),
        (Effect(("a2",), ("agent",), data=True, down=("a2",)), True),
        (Effect(("a1",), rewinds_disk=True), True),
        (Effect(("a2",), rewinds_disk=True), False),
    ],
    ids=["an outage", "a reboot", "the sender's old disk", "its own old disk"],
)
def test_a_packet_through_a_port_that_was_seen_closed_is_a_violation(
    fault: Effect, is_broken: bool
) -> None:
    leaking = port(lambda at: at > 12 and at != 102.5)
    result = check(call(Op.OPEN, 5), CLOSED, WITNESS, leaking, fault=fault)
    assert bool(result.broken) is is_broken
    assert check(CLOSED, WITNESS, port(lambda at: at > 12 and at != 120.5), fault=fault).broken


def test_a_broken_path_is_not_mistaken_for_a_closed_port() -> None:
    silence = during(12, 30)
    assert check(CLOSED, flow("a1>a2", silence), port(silence)).word == "not judged"
    assert check(CLOSED, WITNESS, port(silence)).broken


@pytest.mark.parametrize("outcome", [Outcome.UNKNOWN, Outcome.FAIL])
def test_an_unacknowledged_port_closing_is_not_judged(outcome: Outcome) -> None:
    assert check(call(Op.CLOSE, 10, outcome), WITNESS, port(during(12, 30))).word == "not judged"


def test_a_packet_that_is_queued_until_the_port_reopens_is_no_violation() -> None:
    assert check(CLOSED, call(Op.OPEN, 32), WITNESS, port(during(12, 30), transit_s=3)).held


def test_a_forbidden_port_is_not_judged_if_no_allowed_packet_arrived_on_its_path() -> None:
    silent = port(lambda _: True, FlowRole.FORBIDDEN)
    assert check(WITNESS, silent).held
    assert check(flow("a1>a2", lambda _: True), silent).word == "not judged"


@pytest.mark.parametrize(
    ("held_at", "informed_at", "word"),
    [
        ({10, 25}, 25, "held"),
        ({10, 50}, 25, "BROKEN"),
        ({10, 50}, 55, "held"),
        (set(), 25, "not judged"),
    ],
    ids=["dropped", "taken back", "back from a reset before the news", "never installed"],
)
def test_a_revoked_peer_that_returns_to_an_agents_interface_is_a_violation(
    held_at: set[float], informed_at: float, word: str
) -> None:
    device = dumps(held_at.__contains__, informed_at=informed_at)
    assert hostile.check(history(revoked_peer(20), device)).word == word


@pytest.mark.parametrize(("count", "found"), [(128, ()), (129, ("a1 held 129 prefixes of x0",))])
def test_too_many_prefixes_of_one_peer_at_an_agent_are_a_violation(
    count: int, found: tuple[str]
) -> None:
    dump = DeviceDump(agent="a1", at=1, ended=1, last_revocation=0, prefixes={"x0": count})
    assert hostile.check(history(dump)).broken == found

"""The linearizability checker: against brute force on small histories, and on those of outages."""

from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from random import Random
from typing import TypeAlias

import pytest

from wgmap_chaos.checkers.linearizable import Operation, find_violation
from wgmap_chaos.checkers.mapping import Asked, Mapping
from wgmap_chaos.history.records import Op

Call: TypeAlias = Operation[Asked, int]
EID = "10.66.200.1/32"
REFRESH = Asked(Op.REFRESH, EID)
OUTAGE_S = 16.0
TIMEOUT_S = 8.0  # of a client


class CountingMapping(Mapping):
    """The model of an EID, which fails the test when it is asked more often than allowed."""

    def __init__(self, max_steps: int) -> None:
        self._steps_left = max_steps

    def step(self, state: int, asked: Asked, answered: int | None) -> tuple[bool, int]:
        self._steps_left -= 1
        assert self._steps_left >= 0, "the checker takes too many steps"
        return super().step(state, asked, answered)


def has_order(calls: Sequence[Call], state: int = Mapping.initial) -> bool:
    """Try every order of the calls, with every subset of those with unknown outcomes."""
    ends = [call.ended for call in calls if call.ended is not None]
    if not ends:
        return True
    for index, call in enumerate(calls):
        answered = None if call.ended is None else call.output
        is_allowed, after = Mapping().step(state, call.input, answered)
        others = [*calls[:index], *calls[index + 1 :]]
        if is_allowed and call.begun <= min(ends) and has_order(others, after):
            return True
    return False


def random_call(rng: Random) -> Call:
    begun = rng.randrange(8)
    ended = None if rng.random() < 0.3 else begun + rng.randrange(6)
    [op] = rng.choices((Op.REGISTER, Op.REFRESH, Op.REVOKE), (5, 4, 1))
    value = rng.randrange(1, 4)
    return Operation(Asked(op, EID, value), rng.choice((None, value, *range(4))), begun, ended)


def test_the_checker_agrees_with_brute_force_on_small_random_histories() -> None:
    rng = Random(7)
    verdicts = Counter[bool]()
    for _ in range(5000):
        calls = [random_call(rng) for _ in range(rng.randrange(8))]
        is_good = has_order(calls)
        verdicts[is_good] += 1
        assert (find_violation(Mapping(), calls) is None) == is_good, calls
    assert min(verdicts[True], verdicts[False]) > 1000, verdicts


def outage(rng: Random) -> list[Call]:
    """Simulate a correct cluster that is down at first, and then gets all retransmissions at once.

    Clients have given up on the older calls, of which half take effect nevertheless.
    """
    arrivals = []
    for number in range(1, 201):
        begun = number / 10
        asked = Asked(Op.REGISTER, EID, number) if rng.random() < 0.7 else REFRESH
        applied = max(begun, OUTAGE_S) + rng.random()
        if applied - begun < TIMEOUT_S or rng.random() < 0.5:
            arrivals.append((applied, begun, asked))
        else:
            arrivals.append((float("inf"), begun, asked))
    calls: list[Call] = []
    state = Mapping.initial
    for applied, begun, asked in sorted(arrivals):
        _, state = Mapping().step(state, asked, None)
        if applied - begun < TIMEOUT_S:
            calls.append(Operation(asked, state, begun, applied + rng.random()))
        else:
            calls.append(Operation(asked, None, begun, None))
    assert sum(call.ended is None for call in calls) > 50
    return calls


def judge(calls: Sequence[Call]) -> Call | None:
    return find_violation(CountingMapping(max_steps=len(calls) ** 2), calls)


@pytest.mark.parametrize("seed", range(5))
def test_the_history_of_an_outage_is_decided_in_quadratic_steps(seed: int) -> None:
    assert judge(outage(Random(seed))) is None


@pytest.mark.parametrize("seed", range(5))
def test_calls_of_unknown_outcome_do_not_excuse_a_stale_refresh(seed: int) -> None:
    """Its number is that of a registration that may take effect at any time, but is outdated."""
    calls = outage(Random(seed))
    outdated = max(call.input.value for call in calls if call.ended is None)
    first_end = min(call.ended for call in calls if call.ended and (call.output or 0) > outdated)
    stale = Operation(REFRESH, outdated, first_end + 0.001, first_end + 0.002)
    assert judge([*calls, stale]) is stale
    assert judge([*calls, replace(stale, begun=0.0)]) is None, "it could have come early enough"

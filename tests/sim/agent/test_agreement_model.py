"""No agent resets alone: the agreement is safe and makes progress in every interleaving.

``support.sim.handshake.checker`` states the two properties and the assumptions. The largest
searches run only in ``make test-long SUITE=handshakes``.
"""

import os

import pytest

from support.lanes import slow
from support.sim.handshake.checker import STUCK, UNSAFE, Checker, Faults
from support.sim.handshake.model import Rule

MAX_DEADLINES = 2
QUICK = [Faults(doubts=1), Faults(clock_steps=1)]
SLOW = [
    Faults(doubts=3),
    Faults(doubts=1, retries=1),
    Faults(doubts=1, restarts=1),
    Faults(doubts=1, clock_steps=1),
    Faults(doubts=1, reboots=1),
    Faults(keys=1),
]
LONG = [Faults(keys=2), Faults(keys=1, doubts=1), Faults(keys=1, restarts=1)]


def describe(value: object) -> str | None:
    if isinstance(value, Faults):
        return ",".join(f"{name}={count}" for name, count in value._asdict().items() if count)
    return value.name if isinstance(value, Rule) else None


@pytest.mark.parametrize(
    "faults",
    [*QUICK, *slow(*[(faults,) for faults in SLOW]), *(LONG if "WGMAP_LONG" in os.environ else [])],
    ids=describe,
)
def test_the_tunnel_reset_protocol_is_safe_and_makes_progress_in_every_interleaving(
    faults: Faults,
) -> None:
    result = Checker(faults).run()
    assert result.violation is None, result.trace
    assert result.deadlines <= MAX_DEADLINES


@pytest.mark.parametrize(
    ("omitted", "faults"),
    [
        *slow((Rule.ECHO, Faults(doubts=2))),
        (Rule.GONE, Faults(doubts=1)),
        (Rule.TRUST_UP_SET, Faults(doubts=1, restarts=1)),
        (Rule.AGREE_WHEN_IDLE, Faults(keys=1)),
        (Rule.WAIT_FOR_PEER, Faults(doubts=1)),
    ],
    ids=describe,
)
def test_omitting_a_safety_rule_of_the_reset_protocol_destroys_a_session(
    omitted: Rule, faults: Faults
) -> None:
    assert Checker(faults, omitted).run(checks_progress=False).violation == UNSAFE


@pytest.mark.parametrize("omitted", [Rule.OVERTAKE_ECHO, *slow(Rule.ANSWER_STALE)], ids=describe)
def test_omitting_a_progress_rule_lets_a_clock_that_was_set_back_block_resets(
    omitted: Rule,
) -> None:
    assert Checker(Faults(doubts=1, clock_steps=1), omitted).run().violation == STUCK

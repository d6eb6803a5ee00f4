"""Two agents that run never stay with different preshared keys, in any interleaving.

``support.sim.handshake.keys`` states the two properties.
"""

import pytest

from support.lanes import slow
from support.sim.handshake.keys import STUCK, UNSAFE, Faults, KeyChecker, Rule


@pytest.mark.parametrize(
    "faults",
    [
        Faults(resets=2),
        Faults(restarts=1),
        Faults(reboots=1),
        Faults(replays=1),
        *slow(
            (Faults(restarts=2),),
            (Faults(resets=1, restarts=1),),
            (Faults(resets=1, reboots=1),),
            (Faults(resets=1, replays=1),),
        ),
    ],
    ids=str,
)
def test_the_key_exchange_is_safe_and_makes_progress_in_every_interleaving(faults: Faults) -> None:
    result = KeyChecker(faults).run()
    assert result.violation is None, result.trace


@pytest.mark.parametrize(
    ("omitted", "violation"),
    [
        (Rule.CHECK_AFTER_RESTART, UNSAFE),
        (Rule.CHECK_AFTER_ANSWER, UNSAFE),
        (Rule.OFFER_ON_MISMATCH, STUCK),
    ],
)
def test_omitting_a_rule_of_the_key_exchange_leaves_different_keys(
    omitted: Rule, violation: str
) -> None:
    assert KeyChecker(Faults(restarts=2), omitted).run().violation == violation

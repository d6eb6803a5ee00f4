"""Two agents that run never stay with different preshared keys, in any interleaving.

``support.sim.handshake.keys`` states the properties.
"""

import pytest

from support.lanes import drill, slow
from support.sim.handshake.keys import DOWNGRADED, STORM, STUCK, UNSAFE, Bounds, KeyChecker
from wgmap.wg.keys import PresharedKey
from wgmap_agent.core.data import key_exchange
from wgmap_agent.core.data.key_exchange import Action, Input, KeyExchange, KeyState

Cells = dict[tuple[Input, KeyState], Action | None]
MISMATCHES = Input.OTHER_KEY, Input.OTHER_KEY_PROBE
WITH_A_KEY = KeyState.ANSWERED, KeyState.SETTLED
# For each rule: the cells of a table without it, and the violation that follows.
OMISSIONS: dict[str, tuple[Cells, str]] = {
    "an answer settles nothing": ({(Input.TIMEOUT, KeyState.ANSWERED): Action.SETTLE}, UNSAFE),
    "silence does not downgrade": (
        {(Input.TIMEOUT, KeyState.OFFERED): Action.DROP_KEY},
        DOWNGRADED,
    ),
    "an offer is repeated": ({(Input.TIMEOUT, KeyState.OFFERED): None}, STUCK),
    "the higher key yields": ({(Input.OFFER, KeyState.OFFERED): None}, STUCK),
    "the lower key does not yield": (
        {(Input.OFFER_AT_LOWER, KeyState.OFFERED): Action.ANSWER},
        STUCK,
    ),
    "a mismatch causes an offer": (
        {(event, state): None for event in MISMATCHES for state in WITH_A_KEY},
        STUCK,
    ),
    "a shown key ends the exchange": ({(Input.SAME_KEY, KeyState.ANSWERED): Action.OFFER}, STORM),
}


def describe(bounds: Bounds) -> str:
    return ",".join(f"{name}={count}" for name, count in bounds._asdict().items() if count)


@pytest.mark.parametrize(
    "bounds",
    [
        Bounds(kem_uses=7, renewals=3),
        Bounds(kem_uses=6, renewals=1, resets=1),
        Bounds(kem_uses=6, renewals=1, replays=1),
        Bounds(renewals=1, restarts=1),
        Bounds(renewals=1, reboots=1),
        *slow(
            (Bounds(renewals=1, resets=1, restarts=1, reboots=1, replays=1),),
        ),
        *drill(
            (Bounds(kem_uses=9, renewals=4),),
            (Bounds(kem_uses=6, renewals=1, restarts=2),),
            (Bounds(kem_uses=6, renewals=1, reboots=2),),
            (Bounds(kem_uses=7, renewals=1, reboots=1, replays=1),),
        ),
    ],
    ids=describe,
)
def test_the_key_exchange_is_safe_and_makes_progress_in_every_interleaving(bounds: Bounds) -> None:
    result = KeyChecker(bounds).run()
    assert result.violation is None, result.trace


@pytest.mark.parametrize(
    "bounds",
    [Bounds(renewals=1, reboots=1), *slow((Bounds(kem_uses=6, restarts=1, reboots=1),))],
    ids=describe,
)
def test_the_key_exchange_survives_a_clock_that_goes_back_at_each_start(bounds: Bounds) -> None:
    result = KeyChecker(bounds, has_clock=False).run()
    assert result.violation is None, result.trace


@pytest.mark.parametrize("rule", OMISSIONS)
def test_omitting_a_rule_of_the_table_causes_a_violation(
    rule: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    cells, violation = OMISSIONS[rule]
    for (event, state), action in cells.items():
        row = dict(zip(KeyState, key_exchange.TABLE[event], strict=True)) | {state: action}
        monkeypatch.setitem(key_exchange.TABLE, event, tuple(row.values()))
    assert KeyChecker(Bounds(renewals=1, reboots=1)).run().violation == violation


def test_an_agent_that_takes_an_adopted_key_for_settled_stays_with_another_key(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    adopt = KeyExchange.adopt

    def adopt_and_settle(exchange: KeyExchange, key: PresharedKey) -> None:
        adopt(exchange, key)
        exchange.on(Input.SAME_KEY)

    monkeypatch.setattr(KeyExchange, "adopt", adopt_and_settle)
    assert KeyChecker(Bounds(renewals=1, restarts=2)).run().violation == UNSAFE

"""The table of all checkers."""

from wgmap_chaos.checkers import (
    access,
    agreement,
    convergence,
    dataflow,
    durability,
    health,
    hostile,
    mapping,
    notifications,
    revocation,
    staleness,
)
from wgmap_chaos.checkers.result import Result
from wgmap_chaos.history.history import History

CHECKERS = {
    "linearizability": mapping,
    "durability": durability,
    "agreement": agreement,
    "revocation": revocation,
    "hostile peers": hostile,
    "access rules": access,
    "staleness": staleness,
    "pushes": notifications,
    "data flows": dataflow,
    "convergence": convergence,
    "health": health,
}


def check(history: History) -> list[Result]:
    """Run the checkers that the history's scenario names; ValueError if it has no header."""
    return [CHECKERS[name].check(history) for name in history.run.checkers or CHECKERS]

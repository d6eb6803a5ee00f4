"""Every checker, asked about one history."""

from wgmap_chaos.checkers import (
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

CHECKERS = (
    mapping,
    durability,
    revocation,
    hostile,
    staleness,
    notifications,
    dataflow,
    convergence,
    health,
)


def check(history: History) -> list[Result]:
    """Return what each checker says; raises ValueError for a history without its first line."""
    return [each.check(history) for each in CHECKERS]

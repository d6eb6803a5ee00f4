"""The table of all checkers."""

from wgmap_chaos.checkers import (
    access,
    agreement,
    convergence,
    dataflow,
    durability,
    failover,
    health,
    holding,
    hostile,
    mapping,
    notifications,
    revocation,
    revoked_devices,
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
GATEWAY_CHECKERS = {
    "failovers": failover,
    "one holder": holding,
    "revoked devices": revoked_devices,
}


def check(history: History) -> list[Result]:
    """Run the checkers that the history's scenario names; ValueError if it has no header."""
    available = CHECKERS | GATEWAY_CHECKERS
    default = available if history.run.devices else CHECKERS
    return [available[name].check(history) for name in history.run.checkers or default]

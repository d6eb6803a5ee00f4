"""The table of all checkers."""

from wgmap_chaos.checkers import (
    access,
    agreement,
    convergence,
    dataflow,
    durability,
    events,
    failover,
    health,
    holding,
    hostile,
    hostile_tenant,
    mapping,
    names,
    notifications,
    revocation,
    revoked_devices,
    staleness,
    tenants,
    usage,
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
TENANT_CHECKERS = {"tenants": tenants}
ATTACK_CHECKERS = {"hostile tenant": hostile_tenant}
READER_CHECKERS = {"names": names, "events": events, "usage": usage}
ALL_CHECKERS = CHECKERS | GATEWAY_CHECKERS | TENANT_CHECKERS | ATTACK_CHECKERS | READER_CHECKERS


def check(history: History) -> list[Result]:
    """Run the checkers that the history's scenario names; ValueError if it has no header."""
    run = history.run
    default = list(CHECKERS)
    if run.devices:
        default += GATEWAY_CHECKERS
    if run.tenants:
        default += TENANT_CHECKERS
    if run.attacks:
        default += ATTACK_CHECKERS
    if run.names:
        default.append("names")
    if run.events:
        default.append("events")
    if run.shared_gateway:
        default.append("usage")
    return [ALL_CHECKERS[name].check(history) for name in run.checkers or default]

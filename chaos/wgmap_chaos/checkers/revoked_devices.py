"""No packet passes to or from a device from shortly after its revocation until it is enrolled."""

from wgmap_chaos.checkers.dataflow import TRANSIT_S
from wgmap_chaos.checkers.result import Result
from wgmap_chaos.history.history import History


def check(history: History) -> Result:
    """Check the revocations that no other fault was near; it could cut the gateway off the servers.

    Probes count only on paths where some arrived before the revocation.
    """
    checked = 0
    violations = []
    for fault in history.faults:
        if not (fault.revokes_device and history.is_alone(fault)):
            continue
        since = fault.effective + history.run.push_s
        until = fault.healing - TRANSIT_S
        for probes in history.device_probes:
            if probes.device not in fault.targets:
                continue
            if any(sent < fault.begun for sent in probes.arrived):
                checked += sum(since < sent < until for sent in probes.sent)
            if passed := [sent for sent in probes.arrived if since < sent < until]:
                late_s = max(passed) - fault.effective
                violations.append(
                    f"{probes.name}: {len(passed)} arrived, until {late_s:.1f} s after the"
                    f" revocation at {fault.effective:.3f}"
                )
    return Result("revoked devices", checked, "packets of revoked devices", tuple(violations))

"""Checks that usage counters never decrease, and count each packet through the exit node once."""

from collections.abc import Iterator
from itertools import pairwise

from wgmap_chaos.checkers.result import Result, Violation
from wgmap_chaos.history.history import History

SPARE_BYTES = 1000  # for the pings before the flows, and ICMP errors after them


def check(history: History) -> Result:
    """Check that a tenant's byte counters never decrease, and finally match the traffic sent."""
    if not (history.usages and history.finals):  # Only a whole run ends with the final reports.
        return Result("usage", 0, "readings", tuple(_falls(history)))
    flows = history.flows.values()
    # A lost packet may have passed the exit or not.
    least = sum(len(log.arrived) * log.flow.exit_bytes for log in flows)
    most = sum(len(log.sent) * log.flow.exit_bytes for log in flows) + SPARE_BYTES
    # WireGuard drops the copies on the way out. Those from the Internet do pass the exit.
    limits = {"exit_in": most + _duplicable_bytes(history), "exit_out": most}
    totals = history.usages[-1].totals
    violations = list(_falls(history))
    violations += [
        Violation(f"{name} is {totals[name]}, but {least} to {limit} bytes have passed")
        for name, limit in limits.items()
        if not least <= totals[name] <= limit
    ]
    description = f"bytes through the exit, and {len(history.usages)} readings"
    return Result("usage", least, description, tuple(violations))


def _duplicable_bytes(history: History) -> int:
    """Return the bytes that the flows sent through the exit in rounds that duplicate frames."""
    return sum(
        len(log.between(each.begun, each.ended)) * log.flow.exit_bytes
        for each in history.rounds
        if any(effect.duplicates_frames for effect in history.effects_of(each.number))
        for log in history.flows.values()
    )


def _falls(history: History) -> Iterator[Violation]:
    for before, after in pairwise(history.usages):
        for name, total in after.totals.items():
            if total < before.totals[name]:
                fall = f"from {before.totals[name]} to {total}"
                yield Violation(f"{after.server}: {name} fell {fall} at {after.at:.3f}", after.at)

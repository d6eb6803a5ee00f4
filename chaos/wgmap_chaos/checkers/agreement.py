"""Servers that have applied the same log index hold the same state (State Machine Safety)."""

from collections import defaultdict

from wgmap_chaos.checkers.result import Result
from wgmap_chaos.history.history import History


def check(history: History) -> Result:
    """Compare all digests of each index, including those of one server before and after a crash."""
    servers: dict[int, dict[str, set[str]]] = defaultdict(lambda: defaultdict(set))
    for sample in history.digests + history.finals:
        servers[sample.index][sample.digest].add(sample.server)
    compared = 0
    violations = []
    for index, by_digest in sorted(servers.items()):
        if sum(map(len, by_digest.values())) > 1:
            compared += 1
        if len(by_digest) > 1:
            states = (f"{digest} on {sorted(names)}" for digest, names in by_digest.items())
            violations.append(f"index {index}: {', '.join(states)}")
    return Result("agreement", compared, "log indices seen on several servers", tuple(violations))

"""Servers that have applied the same log index hold the same state (State Machine Safety).

At the end of a run their responders also give the same answers.
"""

from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise

from wgmap_chaos.checkers.result import Result, Violation
from wgmap_chaos.history.history import History


def check(history: History) -> Result:
    """Compare the state digests of each log index, also of one server before and after a crash."""
    servers: dict[int, dict[str, set[str]]] = defaultdict(lambda: defaultdict(set))
    for sample in history.digests + history.finals:
        servers[sample.index][sample.digest].add(sample.server)
    seen_at = {sample.index: sample.at for sample in history.digests}
    compared = 0
    violations = []
    for index, by_digest in sorted(servers.items()):
        if sum(map(len, by_digest.values())) > 1:
            compared += 1
        if len(by_digest) > 1:
            states = (f"{digest} on {sorted(names)}" for digest, names in by_digest.items())
            violations.append(Violation(f"index {index}: {', '.join(states)}", seen_at.get(index)))
    violations += _different_answers(history)
    return Result("agreement", compared, "log indices seen on several servers", tuple(violations))


def _different_answers(history: History) -> Iterator[Violation]:
    for first, second in pairwise(history.finals):
        for eid, number in first.numbers.items():
            if (other := second.numbers.get(eid)) != number:
                yield Violation(f"{eid} is {number} at {first.server}, {other} at {second.server}")

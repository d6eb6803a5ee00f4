"""A peer's name never yields another address, and is resolved unless a fault is near.

Only a fault of one of the two peers excuses a denial. Servers that do not know must not deny,
because applications remember that.
"""

from wgmap_chaos.checkers.dataflow import recovery_deadline
from wgmap_chaos.checkers.result import Result
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import NameQuery


def check(history: History) -> Result:
    """Check all queries."""
    queries = history.name_queries
    violations = tuple(
        f"{query.source} got {problem} for {query.target} at {query.begun:.3f}"
        for query in queries
        if (problem := _problem(history, query))
    )
    answered = sum(bool(query.addresses) for query in queries)
    return Result("names", answered, f"answers to {len(queries)} queries", violations)


def _problem(history: History, query: NameQuery) -> str:
    if query.addresses:
        return "" if query.addresses == (query.expected,) else ", ".join(query.addresses)
    near = [
        fault
        for fault in history.faults
        if fault.begun < query.ended and query.begun < recovery_deadline(history, fault)
    ]
    if query.addresses is None:
        return "" if near else "no answer"
    is_excused = any({query.source, query.target} & {*fault.targets} for fault in near)
    return "" if is_excused else "a denial"

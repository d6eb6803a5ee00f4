"""Checks that DNS never returns a wrong address, and denies a name only if a host has a fault.

The fault must take the querying or the named host down, or restart it. A server that is unsure must
not give a negative answer, because applications cache it.
"""

from wgmap_chaos.checkers.result import Result, Violation
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import NameQuery


def check(history: History) -> Result:
    """Check every DNS answer for a wrong address or an unexcused negative answer."""
    queries = [query for query in history.name_queries if query.ended < history.declared_until]
    violations = tuple(
        Violation(f"{query.source} got {problem} for {query.target}", query.ended)
        for query in queries
        if (problem := _problem(history, query))
    )
    return Result("names", len(queries), "answers to queries", violations)


def _problem(history: History, query: NameQuery) -> str:
    if query.addresses:
        return "" if query.addresses == (query.expected,) else ", ".join(query.addresses)
    effects = history.effects_during(query.begun, query.ended)
    absent = {host for each in effects for host in (each.targets if each.roles else each.down)}
    return "" if {query.source, query.target} & absent else "a denial"

"""A peer's name never yields another address, and no fault of other hosts causes a denial.

Servers that do not know must not deny, because applications remember that.
"""

from wgmap_chaos.checkers.result import Result, Violation
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import NameQuery


def check(history: History) -> Result:
    """Check all answers."""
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
    touches_an_end = any({query.source, query.target} & {*effect.targets} for effect in effects)
    return "" if touches_an_end else "a denial"

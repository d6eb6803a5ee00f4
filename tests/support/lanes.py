"""Mark single cases as ``slow`` (`make test-all`) or ``drill`` (`make test-long SUITE=drills`).

The marker on a test applies to all of its cases. This gives each lane one::

    @pytest.mark.parametrize("delay_ms", [20, *slow(0), *drill(80)])

A case with both markers is a drill. The marker ``pairwise`` lets ``split_products`` choose.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from itertools import combinations
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from _pytest.mark.structures import ParameterSet

REAL_TIME = ("tests/e2e/", "tests/integration/")


def is_real_time(nodeid: str) -> bool:
    """Return whether a test depends on the speed of real processes."""
    return nodeid.startswith(REAL_TIME)


def slow(*values: Any) -> "list[ParameterSet]":
    """Return slow cases for ``parametrize``. A tuple has one value for each argument."""
    return _marked(pytest.mark.slow, values)


def drill(*values: Any) -> "list[ParameterSet]":
    """Return cases for ``parametrize`` that CI does not run; otherwise like ``slow``."""
    return _marked(pytest.mark.drill, values)


def _marked(mark: pytest.MarkDecorator, values: Iterable[Any]) -> "list[ParameterSet]":
    return [
        pytest.param(*(value if isinstance(value, tuple) else (value,)), marks=mark)
        for value in values
    ]


def split_products(items: Iterable[pytest.Item]) -> None:
    """Spread the cases of each ``pairwise`` test over the quick, slow and drill test runs.

    The quick lane keeps each value of each parameter, CI keeps each pair of values, and the rest of
    the product becomes drills. No case moves to an earlier lane than its own markers give it.
    """
    tests = defaultdict[object, list[pytest.Function]](list)
    for item in items:
        is_split = item.get_closest_marker("pairwise") and not item.get_closest_marker("drill")
        if is_split and isinstance(item, pytest.Function) and hasattr(item, "callspec"):
            tests[item.function].append(item)
    for cases in tests.values():
        quick = _cover([case for case in cases if not case.get_closest_marker("slow")], 1)
        in_ci = _cover(cases, 2, quick)
        for case in cases:
            if case not in quick:
                case.add_marker("slow" if case in in_ci else "drill")


def _cover(
    cases: Sequence[pytest.Function], size: int, given: Sequence[pytest.Function] = ()
) -> list[pytest.Function]:
    """Add cases to ``given``, greedily, until they have each combination of ``size`` values."""
    tuples = {}
    for case in cases:
        values = [(name, repr(value)) for name, value in case.callspec.params.items()]
        tuples[case] = set(combinations(values, min(size, len(values))))
    chosen = list(given)
    missing = {each for case in cases for each in tuples[case]}
    missing.difference_update(*(tuples[case] for case in chosen))
    while missing:
        chosen.append(max(cases, key=lambda case: len(tuples[case] & missing)))
        missing -= tuples[chosen[-1]]
    return chosen

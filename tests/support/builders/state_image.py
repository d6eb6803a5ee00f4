"""Compares a ``State`` with its former self: the tables, and every index that it has or gets."""

from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from typing import Any

from pytricia import PyTricia
from sortedcontainers import SortedDict, SortedList

from wgmap_cluster.state.footprint import Footprint
from wgmap_cluster.state.state import State

SMALL_ROWS = 100  # An image after each command would take quadratic time in larger states.
_DICTIONARIES = {dict, Counter, defaultdict, SortedDict}


def image(value: Any) -> Any:
    """Return a deep copy as plain values, without the empty parts that an index may leave."""
    kind = type(value)
    if kind in _DICTIONARIES:
        return {key: copy for key, item in value.items() if (copy := image(item))}
    if kind is set:
        return set(value)
    if kind is SortedList or kind is PyTricia:
        return list(value)
    if kind is Footprint:
        return image(asdict(value))
    return image(vars(value)) if hasattr(value, "__dict__") else value


@contextmanager
def unchanged_if_small(state: State) -> Iterator[None]:
    """Assert that a block leaves a state of up to SMALL_ROWS as it was."""
    before = image(state) if sum(map(len, state.tables)) <= SMALL_ROWS else None
    yield
    if before is not None and (after := image(state)) != before:
        changed = [name for name in before | after if before.get(name) != after.get(name)]
        raise AssertionError(f"the rollback has changed {changed}")

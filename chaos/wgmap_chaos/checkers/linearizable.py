"""A generic linearizability checker: it searches for an order that explains every result.

The search is Wing and Gong's, with Lowe's memoization ("Testing for linearizability", 2017). It
takes operations one at a time, each as early as it may have taken effect, and never revisits a
search node (the set of taken operations and the state after them).

An operation with an unknown outcome may take effect at any time after its start, or never. Trying a
dozen of those everywhere would create too many nodes. So nodes that used fewer come first, and a
node is dropped if an otherwise equal one used only a subset of them.
"""

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from heapq import heappop, heappush
from itertools import count
from typing import Generic, NamedTuple, Protocol, TypeVar

from wgmap import clock

TIMEOUT_S = 60.0
_CLOCK_INTERVAL = 4096  # search steps between two checks of the deadline

InT = TypeVar("InT")
OutT = TypeVar("OutT")
InT_contra = TypeVar("InT_contra", contravariant=True)
OutT_contra = TypeVar("OutT_contra", contravariant=True)
StateT = TypeVar("StateT", bound=Hashable)
KeyT = TypeVar("KeyT", bound=Hashable)


class Finding(StrEnum):
    """The outcome of a search."""

    GOOD = "linearizable"
    BAD = "not linearizable"
    UNDECIDED = "not decided in time"


@dataclass(frozen=True, slots=True)
class Operation(Generic[InT, OutT]):
    """One call. If ``ended`` is None, its outcome is unknown and ``output`` is meaningless."""

    input: InT
    output: OutT | None
    begun: float
    ended: float | None


class Model(Protocol[StateT, InT_contra, OutT_contra]):
    """The sequential specification of an object."""

    @property
    def initial(self) -> StateT:
        """The state before the first operation."""
        ...

    def step(
        self, state: StateT, asked: InT_contra, answered: OutT_contra | None
    ) -> tuple[bool, StateT]:
        """Return whether the operation may have this result, and the state after it.

        If ``answered`` is None, the outcome is unknown and any result is allowed.
        """
        ...


@dataclass(frozen=True, slots=True)
class Result(Generic[InT, OutT]):
    """A finding; for a violation, also the operation at which the best attempt got stuck."""

    finding: Finding
    culprit: Operation[InT, OutT] | None = None


def check(
    model: Model[StateT, InT, OutT],
    operations: Sequence[Operation[InT, OutT]],
    timeout_s: float = TIMEOUT_S,
    now: Callable[[], float] = clock.now,
) -> Result[InT, OutT]:
    """Check the history of one object."""
    return _Search(model, operations).run(now() + timeout_s, now)


def check_each(
    model: Model[StateT, InT, OutT],
    operations: Iterable[Operation[InT, OutT]],
    key: Callable[[Operation[InT, OutT]], KeyT],
    timeout_s: float = TIMEOUT_S,
    now: Callable[[], float] = clock.now,
) -> dict[KeyT, Result[InT, OutT]]:
    """Check independent objects separately; the timeout covers all of them."""
    parts: dict[KeyT, list[Operation[InT, OutT]]] = defaultdict(list)
    for operation in operations:
        parts[key(operation)].append(operation)
    end = now() + timeout_s
    return {name: _Search(model, part).run(end, now) for name, part in parts.items()}


class _Node(NamedTuple, Generic[StateT]):
    """A node of the search: the operations taken so far, and the resulting state."""

    low: int  # all completed operations before this index are taken
    mask: int  # bit n: the completed operation low + n is taken
    state: StateT
    used: int  # bit n: operation n of unknown outcome is taken


class _Search(Generic[StateT, InT, OutT]):
    def __init__(
        self, model: Model[StateT, InT, OutT], operations: Sequence[Operation[InT, OutT]]
    ) -> None:
        self._model = model
        by_begin = sorted(operations, key=lambda operation: operation.begun)
        self._completed = [operation for operation in by_begin if operation.ended is not None]
        self._ends = [operation.ended for operation in by_begin if operation.ended is not None]
        self._uncertain = [operation for operation in by_begin if operation.ended is None]
        self._seen: dict[tuple[int, int, StateT], list[int]] = defaultdict(list)
        # The furthest node comes first. Among equals, the one that used the fewest operations of
        # unknown outcome does, because it makes the others redundant.
        self._heap: list[tuple[int, int, int, _Node[StateT]]] = []
        self._serial = count()

    def run(self, deadline: float, now: Callable[[], float]) -> Result[InT, OutT]:
        self._add(_Node(0, 0, self._model.initial, 0))
        furthest = -1
        culprit = None
        steps = 0
        while self._heap:
            steps += 1
            if steps % _CLOCK_INTERVAL == 0 and now() > deadline:
                return Result(Finding.UNDECIDED)
            node = heappop(self._heap)[-1]
            if node.low == len(self._completed):
                return Result(Finding.GOOD)
            last = self._advance(node)
            if node.low + node.mask.bit_count() > furthest:
                furthest = node.low + node.mask.bit_count()
                culprit = last
        return Result(Finding.BAD, culprit)

    def _advance(self, node: _Node[StateT]) -> Operation[InT, OutT]:
        """Add every successor of a node; return the remaining operation that ends first."""
        first_end = float("inf")
        first = self._completed[node.low]
        number = node.low
        # An operation can be next only if it began before every remaining one had ended.
        while number < len(self._completed) and self._completed[number].begun <= first_end:
            if not node.mask >> (number - node.low) & 1:
                operation = self._completed[number]
                self._take(node, number, operation)
                if self._ends[number] < first_end:
                    first_end = self._ends[number]
                    first = operation
            number += 1
        for number, operation in enumerate(self._uncertain):
            if operation.begun > first_end:
                break
            if not node.used >> number & 1:
                self._take_uncertain(node, number, operation)
        return first

    def _take(self, node: _Node[StateT], number: int, operation: Operation[InT, OutT]) -> None:
        is_legal, state = self._model.step(node.state, operation.input, operation.output)
        if is_legal:
            mask = node.mask | 1 << (number - node.low)
            ones = (~mask & (mask + 1)).bit_length() - 1  # the number of trailing 1 bits
            self._add(_Node(node.low + ones, mask >> ones, state, node.used))

    def _take_uncertain(
        self, node: _Node[StateT], number: int, operation: Operation[InT, OutT]
    ) -> None:
        is_legal, state = self._model.step(node.state, operation.input, None)
        if is_legal and state != node.state:  # otherwise it is the same as never taking effect
            self._add(node._replace(state=state, used=node.used | 1 << number))

    def _add(self, node: _Node[StateT]) -> None:
        """Queue a node, unless an equal one used a subset of its operations of unknown outcome."""
        used_sets = self._seen[node.low, node.mask, node.state]
        if any(used & node.used == used for used in used_sets):
            return
        used_sets.append(node.used)
        taken = node.low + node.mask.bit_count()
        entry = (-taken, node.used.bit_count(), next(self._serial), node)
        heappush(self._heap, entry)

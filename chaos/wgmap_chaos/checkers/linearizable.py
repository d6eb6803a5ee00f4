"""A linearizability checker for objects whose state is a number that only grows.

It builds an order that explains every result, one operation at a time. An operation may come next
if it began before every remaining one had ended, and if the model allows its result. Of those, the
one that leaves the lowest state is taken. An operation with an unknown outcome never ends, so it
may be taken at any time after its start, or never.

No choice is ever taken back, so the work is at most quadratic, whereas a search for any model (Wing
and Gong, 1993) is exponential in the number of concurrent operations. No order is missed either.
Take a valid order of the remaining operations, and move the chosen one to its front. The former
first operation leaves a state at least as high, so by the rules of ``Model`` it is still allowed
and leaves the same state as before, and the chosen one had no effect in its former place.
"""

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass
from math import inf
from typing import Generic, Protocol, TypeVar

InT = TypeVar("InT")
OutT = TypeVar("OutT")
InT_contra = TypeVar("InT_contra", contravariant=True)
OutT_contra = TypeVar("OutT_contra", contravariant=True)


@dataclass(frozen=True, slots=True)
class Operation(Generic[InT, OutT]):
    """One call. If ``ended`` is None, its outcome is unknown and ``output`` is meaningless."""

    input: InT
    output: OutT | None
    begun: float
    ended: float | None


class Model(Protocol[InT_contra, OutT_contra]):
    """The sequential specification of an object. The checker depends on two rules.

    Each operation has a level, and leaves the greater of that level and the state before it.
    Whether its result is allowed depends only on the state that it leaves.
    """

    @property
    def initial(self) -> int:
        """The state before the first operation."""
        ...

    def step(self, state: int, asked: InT_contra, answered: OutT_contra | None) -> tuple[bool, int]:
        """Return whether the operation may have this result, and the state after it.

        If ``answered`` is None, the outcome is unknown and any result is allowed.
        """
        ...


def find_violation(
    model: Model[InT, OutT], operations: Iterable[Operation[InT, OutT]]
) -> Operation[InT, OutT] | None:
    """Return an operation that makes one object's history non-linearizable, or None."""
    waiting = deque(sorted(operations, key=lambda operation: operation.begun))
    candidates: list[Operation[InT, OutT]] = []
    state = model.initial
    while True:
        first_end = min(map(_end, candidates), default=inf)
        while waiting and waiting[0].begun <= first_end:
            candidates.append(waiting.popleft())
            first_end = min(first_end, _end(candidates[-1]))
        if first_end == inf:  # The remaining operations may never have taken effect.
            return None
        choices = []
        for index, operation in enumerate(candidates):
            answered = None if operation.ended is None else operation.output
            is_allowed, after = model.step(state, operation.input, answered)
            if is_allowed:
                choices.append((after, index))
        if not choices:
            return min(candidates, key=_end)
        state, index = min(choices)
        del candidates[index]


def _end(operation: Operation[InT, OutT]) -> float:
    return inf if operation.ended is None else operation.ended

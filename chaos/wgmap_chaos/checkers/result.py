"""The findings of a checker, and the verdict of a run."""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum
from typing import NamedTuple


class Verdict(StrEnum):
    """The verdict of a checker, or of a run."""

    HELD = "held"
    BROKEN = "BROKEN"
    NOT_JUDGED = "not judged"  # Nothing broke, but too little was observed.


class Violation(NamedTuple):
    """A violated guarantee, with a description and, if known, the time at which it occurred."""

    text: str
    at: float | None = None


@dataclass(frozen=True, slots=True)
class Result:
    """A checker's findings."""

    checker: str
    checked: int
    what: str  # the things that ``checked`` counts
    violations: tuple[Violation, ...] = ()
    minimum: int = 1  # of ``checked``, for the verdict "held"

    @property
    def broken(self) -> tuple[str, ...]:
        """The description of each violation."""
        return tuple(violation.text for violation in self.violations)

    @property
    def held(self) -> bool:
        """Whether the checker saw enough cases, and found no violation."""
        return self.word is Verdict.HELD

    @property
    def word(self) -> Verdict:
        """The checker's verdict: held, broken or not judged."""
        if self.violations:
            return Verdict.BROKEN
        return Verdict.HELD if self.checked >= self.minimum else Verdict.NOT_JUDGED


def verdict_of(results: Iterable[Result]) -> Verdict:
    """Return a run's verdict: held, broken or not judged.

    Any violation makes it broken, even if the checkers saw too few cases.
    """
    words = {result.word for result in results}
    if Verdict.BROKEN in words:
        return Verdict.BROKEN
    return Verdict.HELD if words == {Verdict.HELD} else Verdict.NOT_JUDGED

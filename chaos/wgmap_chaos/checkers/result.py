"""The verdict of a checker."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Result:
    """A checker's findings. With ``checked`` 0 it had nothing to check, which is not a pass."""

    checker: str
    checked: int
    what: str  # the things that ``checked`` counts
    broken: tuple[str, ...] = ()  # a description of each violation

    @property
    def held(self) -> bool:
        """Whether the guarantee was tested, and held."""
        return bool(self.checked) and not self.broken

    @property
    def word(self) -> str:
        """The verdict in a word or two."""
        if self.broken:
            return "BROKEN"
        return "held" if self.checked else "not tested"

"""The current problems of this host, which ``wgmap-agent status`` shows with their remedies."""

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from wgmap_agent.core.schedule import NEVER, BoundedDict

MAX_PROBLEMS = 4096  # The least recently reported one is evicted.


@dataclass(frozen=True, slots=True)
class Problem:
    """A problem in ``wgmap-agent status``. The field names are its JSON keys."""

    what: str  # the description
    since_s: float  # its age
    fix: str  # the remedy
    peer: str | None = None  # its name or address, if the problem concerns only this peer


@dataclass(frozen=True, slots=True)
class Note:
    """A remark in ``wgmap-agent status``. It may be intended, or caused by an unknown peer."""

    what: str
    fix: str


class _Entry(NamedTuple):
    started_at: float
    expires_at: float
    what: str
    fix: str


class Problems:
    """The problems that the agent's components have reported, each under a key of their choice."""

    def __init__(self) -> None:
        self._entries = BoundedDict[object, _Entry](MAX_PROBLEMS)
        self._findings: dict[object, list[Note]] = {}  # the last ones of each check

    def add(self, now: float, key: object, what: str, fix: str, lasts_s: float = NEVER) -> None:
        """Report a problem, which lasts until it is removed or ``lasts_s`` has passed.

        Reporting it again replaces its texts and prolongs it, but keeps its age.
        """
        previous = self._entries.get(key)
        started_at = previous.started_at if previous and now < previous.expires_at else now
        self._entries[key] = _Entry(started_at, now + lasts_s, what, fix)

    def replace(self, now: float, check: object, findings: Iterable[Note]) -> None:
        """Report the problems that a health check has found, and clear its resolved ones."""
        former = self._findings.get(check, [])
        current = list(findings)
        self._findings[check] = current
        for finding in set(former).difference(current):
            self.remove(finding)
        for finding in current:
            self.add(now, finding, finding.what, finding.fix)

    def remove(self, key: object) -> None:
        """Remove a problem, if it was reported."""
        self._entries.pop(key, None)

    def all(self, now: float) -> tuple[Problem, ...]:
        """Return the problems that have not expired."""
        entries = tuple(self._entries.values())  # The store's thread may add one meanwhile.
        return tuple(
            Problem(entry.what, now - entry.started_at, entry.fix)
            for entry in entries
            if now < entry.expires_at
        )

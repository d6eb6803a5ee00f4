"""Plans which faults each round of a scenario injects, from the seed and the round's number."""

import itertools
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from random import Random

from wgmap.errors import ConfigError
from wgmap_chaos.faults import catalogue
from wgmap_chaos.faults.fault import FaultType
from wgmap_chaos.faults.gateways import DEVICES
from wgmap_chaos.lab.topology import Nat
from wgmap_chaos.run.scenario import RunSection, Scenario

AND = " + "  # between the faults of one round
_RANGE = re.compile(r"([1-9]\d{0,4})(?:-([1-9]\d{0,4}))?", re.ASCII)


@dataclass(frozen=True, slots=True)
class PlannedRound:
    """The faults of a round, in the order of their injection."""

    number: int
    kinds: tuple[FaultType, ...]
    hold_s: float = 0.0  # at least
    seed: int = 0  # chooses the victims
    calm_s: float = 0.0  # before the first fault

    @property
    def name(self) -> str:
        """The round's name, which joins the names of its faults."""
        return AND.join(kind.name for kind in self.kinds)


class Schedule:
    """The endless sequence of a scenario's rounds of faults.

    It consists of passes, each of which has every entry of ``faults.kinds`` once.

    Attributes:
        length: The number of rounds in one pass.
        kinds: The faults that the rounds may have.
        left_out: The faults that this lab or machine cannot inject, each with its reason.
    """

    def __init__(self, scenario: Scenario) -> None:
        """Work out which of a scenario's faults can be injected in its lab on this machine.

        Raises ConfigError for an unknown fault, two that cannot be combined, or if none is left.
        """
        self._run = scenario.run
        self._faults = scenario.faults
        entries = [_parse(entry) for entry in self._faults.kinds]
        on_engine = [
            entry
            for entry in entries or [(kind,) for kind in catalogue.KINDS]
            if all(self._run.engine in kind.engines for kind in entry)
        ]
        named = dict.fromkeys(itertools.chain.from_iterable(on_engine))
        lacks = {kind: _lack_of_lab(kind, self._run) or kind.missing() for kind in named}
        self.left_out = tuple(f"{kind.name} (needs {lack})" for kind, lack in lacks.items() if lack)
        self.kinds = [kind for kind in named if not lacks[kind]]
        # A fault that only this machine cannot inject keeps its round number, so that the others
        # keep theirs.
        self._entries = [entry for entry in on_engine if all(map(self._fits_lab, entry))]
        self._partners = list(filter(self._fits_lab, map(catalogue.find, self._faults.partners)))
        self.length = len(self._entries)
        if not self.select(range(1, self.length + 1)):
            reasons = "; ".join(self.left_out) or f"none exists on the engine {self._run.engine}"
            raise ConfigError(f"no fault of the scenario can be injected: {reasons}")

    def _fits_lab(self, kind: FaultType) -> bool:
        return self._run.engine in kind.engines and not _lack_of_lab(kind, self._run)

    def round(self, number: int) -> PlannedRound:
        """Return the plan of the round with this number, counted from 1."""
        passes, position = divmod(number - 1, self.length)
        kinds = self._rng(f"pass {passes}").sample(self._entries, self.length)[position]
        rng = self._rng(f"round {number}")
        partners = [other for other in self._partners if not kinds[0].excludes(other)]
        if len(kinds) == 1 and partners and rng.random() < self._faults.together:
            kinds = rng.choice(partners), *kinds
        hold_s = max(rng.uniform(*self._faults.hold_s), *(kind.hold_s for kind in kinds))
        return PlannedRound(number, kinds, hold_s, rng.getrandbits(64), self._faults.calm_s)

    def select(self, numbers: Sequence[int]) -> list[PlannedRound]:
        """Return the plans of these rounds, except those that this machine cannot inject."""
        rounds = map(self.round, numbers)
        return [each for each in rounds if not any(kind.missing() for kind in each.kinds)]

    def after(self, number: int) -> Iterator[PlannedRound]:
        """Yield the rounds of faults after the one with this number, endlessly."""
        for later in itertools.count(number + 1):
            yield from self.select([later])

    def _rng(self, purpose: str) -> Random:
        return Random(f"{purpose} {self._run.seed}")  # noqa: S311  # must be reproducible


def parse_numbers(text: str) -> list[int]:
    """Parse numbers of rounds such as ``7`` or ``1-20,33``; raises ConfigError."""
    numbers: set[int] = set()
    for part in text.split(","):
        match = _RANGE.fullmatch(part)
        chosen = range(int(match[1]), int(match[2] or match[1]) + 1) if match else ()
        if not chosen:
            raise ConfigError(f"--rounds: {part!r} names no round; write 7, or 1-20,33")
        numbers.update(chosen)
    return sorted(numbers)


def _parse(entry: str) -> tuple[FaultType, ...]:
    kinds = tuple(map(catalogue.find, entry.split(AND)))
    for first, second in itertools.combinations(kinds, 2):
        if first.excludes(second):
            raise ConfigError(f"{entry!r}: both disturb the same hosts; give each its own round")
    return kinds


def _lack_of_lab(kind: FaultType, run: RunSection) -> str:
    """Name a fault's requirement that the scenario's lab lacks, such as a NAT; "" if none."""
    nats = sum(group.kind is not Nat.FIREWALL for group in run.nat)
    for needed, present, things in (
        (kind.servers, run.servers, "servers"),
        (kind.agents, run.agents, "agents"),
        (kind.signed_agents, run.signed_agents, "signed agents"),
        (kind.nats, nats, "NATs"),
        (kind.devices, DEVICES if run.group else 0, "devices"),
        (int(kind.needs_shared_gateway), int(run.shared_gateway), "shared gateway"),
    ):
        if needed > present:
            return f"{needed} {things}"
    return ""

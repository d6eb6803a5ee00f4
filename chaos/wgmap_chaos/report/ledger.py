"""The permanent summary of a run: one line of JSON, from which tables over many runs are made."""

from collections.abc import Iterable, Sequence
from pathlib import Path

from pydantic import BaseModel, ConfigDict, ValidationError

from wgmap.errors import ConfigError
from wgmap_chaos.checkers.result import Result
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import Run
from wgmap_chaos.report import figures, fleet
from wgmap_chaos.report.figures import Gap
from wgmap_chaos.report.fleet import FleetRound

NAME = "entry.jsonl"


class Checked(BaseModel):
    """The verdict of one checker."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    checker: str
    word: str
    checked: int


class Entry(BaseModel):
    """The summary of one run."""

    model_config = ConfigDict(extra="forbid", frozen=True, ser_json_inf_nan="strings")

    run: Run
    minutes: float
    faults: int
    calls: int
    results: tuple[Checked, ...]
    broke_off: str = ""  # the error that aborted the run
    gaps: tuple[Gap, ...]
    fleet: tuple[FleetRound, ...] = ()


def entry(history: History, results: Sequence[Result]) -> Entry:
    """Summarize a run."""
    checked = tuple(
        Checked(checker=result.checker, word=result.word, checked=result.checked)
        for result in results
    )
    return Entry(
        run=history.run,
        minutes=(history.declared_until - history.run.begun) / 60,
        faults=len(history.faults),
        calls=len(history.calls),
        results=checked,
        broke_off="".join(abort.error.partition("\n")[0] for abort in history.aborts),
        gaps=tuple(figures.gaps(history).values()),
        fleet=tuple(fleet.rounds(history)),
    )


def write(path: Path, summary: Entry) -> None:
    """Write one line; raises OSError."""
    path.write_text(summary.model_dump_json() + "\n")


def read(paths: Iterable[Path]) -> list[Entry]:
    """Read the entries of several files; raises ConfigError that names an invalid line."""
    entries = []
    for path in paths:
        try:
            lines = path.read_text().splitlines()
        except OSError as error:
            raise ConfigError(f"{path}: {error.strerror}") from error
        for number, line in enumerate(lines, start=1):
            try:
                entries.append(Entry.model_validate_json(line))
            except ValidationError as error:
                raise ConfigError(f"{path}, line {number}: {error.errors()[0]['msg']}") from error
    return entries

"""The checkers of names, events and usage, with histories that keep and break each promise."""

import pytest

from support.builders import chaos_run
from wgmap_chaos.checkers import all as checkers
from wgmap_chaos.checkers import events, names, usage
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import (
    Call,
    Fault,
    FeedRead,
    Flow,
    NameQuery,
    Op,
    Outcome,
    Record,
    Usage,
)

RUN = chaos_run.RUN.model_copy(update={"names": True, "events": True, "shared_gateway": True})
ADDRESS = "10.66.2.1"
ENROLMENT = Call(who="operator", op=Op.ENROL, key="w1", outcome=Outcome.OK, begun=1, ended=2)
FIRST_READ = FeedRead(server="ms1", begun=0, events=((7, "changed", "a1"),))
THROUGH_EXIT = Flow(
    name="flow",
    source="phone",
    target="www",
    begun=0,
    ended=99,
    interval_s=1,
    sent=100,
    lost=(5,),
    exit_bytes=100,
)


def history(*records: Record) -> History:
    made = History()
    for record in (RUN, *records):
        made.add(record)
    return made


def fault(target: str) -> Fault:
    return Fault(name="fault", targets=(target,), begun=10, effective=11, healing=19, healed=20)


def reading(exit_in: int, exit_out: int = 10_000) -> Usage:
    return Usage(server="ms1", at=1, totals={"exit_in": exit_in, "exit_out": exit_out})


def test_a_run_whose_readers_recorded_nothing_does_not_pass() -> None:
    verdicts = {result.checker: result.word for result in checkers.check(history())}
    assert {verdicts[name] for name in checkers.READER_CHECKERS} == {"not tested"}


@pytest.mark.parametrize(
    ("addresses", "at", "victim", "problem"),
    [
        ((ADDRESS,), 5, "ms1", ""),
        (("10.66.3.1",), 15, "a2", "10.66.3.1"),
        (None, 15, "ms1", ""),
        (None, 5, "ms1", "no answer"),
        (None, 99, "ms1", "no answer"),
        ((), 15, "a2", ""),
        ((), 15, "ms1", "a denial"),
        ((), 99, "a2", "a denial"),
    ],
)
def test_a_fault_excuses_silence_but_no_false_answer(
    addresses: tuple[str, ...] | None, at: float, victim: str, problem: str
) -> None:
    query = NameQuery(
        source="a1", target="a2", begun=at, ended=at + 1, expected=ADDRESS, addresses=addresses
    )
    expected = (f"a1 got {problem} for a2 at {at:.3f}",) if problem else ()
    assert names.check(history(fault(victim), query)).broken == expected


@pytest.mark.parametrize(
    ("change", "violation"),
    [
        ({"events": ()}, "but 0 times"),
        ({"events": ((8, "enrolled", "w1"), (9, "enrolled", "w1"))}, "but 2 times"),
        ({"events": ((9, "enrolled", "w1"),)}, "event 9 came after event 7"),
        ({"events": ((7, "enrolled", "w1"),)}, "event 7 came after event 7"),
        ({"error": "too old"}, "ms2 refused"),
        ({"begun": 5}, "since the last fault"),
    ],
)
def test_the_feed_goes_on_with_each_change_once(change: dict[str, object], violation: str) -> None:
    before = FIRST_READ, ENROLMENT, fault("ms1")
    read = FeedRead(server="ms2", begun=30, events=((8, "enrolled", "w1"),))
    assert events.check(history(*before, read)).held
    [found] = events.check(history(*before, read.model_copy(update=change))).broken
    assert violation in found


@pytest.mark.parametrize(
    ("total", "verdict"), [(9_899, "BROKEN"), (9_900, "held"), (11_000, "held"), (11_001, "BROKEN")]
)
def test_the_exit_counts_each_packet_once(total: int, verdict: str) -> None:
    for last in (reading(total), reading(10_000, total)):
        assert usage.check(history(THROUGH_EXIT, reading(0, 0), last)).word == verdict


def test_a_total_must_not_fall() -> None:
    result = usage.check(history(THROUGH_EXIT, reading(500), reading(400), reading(10_000)))
    assert result.broken == ("ms1: exit_in fell from 500 to 400 at 1.000",)

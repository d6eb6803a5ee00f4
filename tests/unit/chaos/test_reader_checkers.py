"""The checkers of DNS names, events and usage, each with valid and with violating histories."""

import pytest

from support.builders.chaos_run import during, flow, history, rounds
from wgmap_chaos.checkers import events, names, usage
from wgmap_chaos.history.effect import Effect
from wgmap_chaos.history.records import (
    Call,
    FeedRead,
    Final,
    NameQuery,
    Op,
    Outcome,
    Usage,
)

ADDRESS = "10.66.2.1"
ENROLMENT = Call(who="operator", op=Op.ENROL, key="w1", outcome=Outcome.OK, begun=1, ended=2)
FIRST_READ = FeedRead(server="ms1", begun=0, events=((7, "changed", "a1"),))
THROUGH_EXIT = flow("phone>www", during(5, 6), until=100, exit_bytes=100)
FINAL = Final(server="ms1", index=1, digest="", peers={}, numbers={})


def reading(exit_in: int, exit_out: int = 10_000) -> Usage:
    return Usage(server="ms1", at=1, totals={"exit_in": exit_in, "exit_out": exit_out})


@pytest.mark.parametrize(
    ("addresses", "at", "victim", "problem"),
    [
        ((ADDRESS,), 5, "ms1", ""),
        (("10.66.3.1",), 115, "a2", "10.66.3.1"),
        ((), 115, "a2", ""),
        ((), 115, "ms1", "a denial"),
        ((), 215, "a2", "a denial"),
    ],
)
def test_a_dns_answer_must_be_correct_and_may_be_negative_only_if_a_host_has_a_fault(
    addresses: tuple[str, ...], at: float, victim: str, problem: str
) -> None:
    query = NameQuery(
        source="a1", target="a2", begun=at, ended=at + 1, expected=ADDRESS, addresses=addresses
    )
    expected = (f"a1 got {problem} for a2",) if problem else ()
    assert (
        names.check(history(rounds(Effect(("a1", victim), down=(victim,)), ()), query)).broken
        == expected
    )


@pytest.mark.parametrize(
    ("change", "violation"),
    [
        ({"events": ()}, "but 0 times"),
        ({"events": ((8, "enrolled", "w1"), (9, "enrolled", "w1"))}, "but 2 times"),
        ({"events": ((9, "enrolled", "w1"),)}, "event 9 came after event 7"),
        ({"events": ((7, "enrolled", "w1"),)}, "event 7 came after event 7"),
        ({"error": "too old"}, "ms2 refused"),
    ],
)
def test_the_event_feed_must_contain_each_change_once_and_in_sequence(
    change: dict[str, object], violation: str
) -> None:
    before = FIRST_READ, ENROLMENT
    read = FeedRead(server="ms2", begun=30, events=((8, "enrolled", "w1"),))
    assert events.check(history(*before, read)).held
    [found] = events.check(history(*before, read.model_copy(update=change))).broken
    assert violation in found


@pytest.mark.parametrize(
    ("total", "verdict"), [(9_899, "BROKEN"), (9_900, "held"), (11_000, "held"), (11_001, "BROKEN")]
)
def test_usage_must_count_each_packet_through_the_exit_node_once(total: int, verdict: str) -> None:
    for last in (reading(total), reading(10_000, total)):
        assert usage.check(history(THROUGH_EXIT, reading(0, 0), last, FINAL)).word == verdict


@pytest.mark.parametrize(
    ("duplicates", "exit_in", "exit_out", "verdict"),
    [
        (True, 41_000, 31_000, "held"),
        (True, 41_001, 31_000, "BROKEN"),
        (True, 31_000, 31_001, "BROKEN"),
        (False, 31_001, 31_000, "BROKEN"),
    ],
)
def test_only_echoes_of_a_round_that_duplicates_frames_may_count_twice(
    duplicates: bool, exit_in: int, exit_out: int, verdict: str
) -> None:
    faults = rounds(Effect(("www",), duplicates_frames=duplicates), Effect(("www",)))
    packets = flow("phone>www", until=300, exit_bytes=100)
    assert usage.check(history(faults, packets, reading(exit_in, exit_out), FINAL)).word == verdict


def test_a_decreasing_usage_counter_is_a_violation() -> None:
    result = usage.check(history(THROUGH_EXIT, reading(500), reading(400), reading(10_000)))
    assert result.broken == ("ms1: exit_in fell from 500 to 400 at 1.000",)

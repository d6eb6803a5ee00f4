"""Timers, backoff and the bounded dictionary."""

import random

from hypothesis import given
from hypothesis import strategies as st

from wgmap_agent.core.schedule import BoundedDict, Timers, backoff

NEVER = float("inf")
TIMES = st.sampled_from([0.0, 1.0, 2.0, 3.0, NEVER])


class Recorder:
    """Timers whose callback records its argument."""

    def __init__(self) -> None:
        self.timers = Timers()
        self._fired: list[object] = []

    def fire(self, _now: float, name: object) -> None:
        self._fired.append(name)

    def run(self, now: float) -> list[object]:
        self._fired = []
        while self.timers.run_next(now):
            pass
        return self._fired


@given(st.lists(st.tuples(st.integers(0, 4), TIMES, st.sampled_from([-1.0, 0.0, 1.5, 3.0]))))
def test_timers_fire_in_order_and_agree_with_a_dictionary_model(
    steps: list[tuple[int, float, float]],
) -> None:
    recorder = Recorder()
    expected: dict[object, float] = {}
    for name, at, now in steps:
        recorder.timers.call_at(at, recorder.fire, name)
        expected[name] = at
        assert recorder.timers.deadline() == min(expected.values(), default=NEVER)
        fired = recorder.run(now)
        assert set(fired) == {name for name, at in expected.items() if at <= now}
        times = [expected.pop(name) for name in fired]
        assert times == sorted(times)


def test_a_callback_can_set_and_cancel_timers_that_are_due() -> None:
    recorder = Recorder()

    def rearrange(now: float) -> None:
        recorder.timers.cancel(recorder.fire, "b")
        recorder.timers.call_at(now, recorder.fire, "d")

    recorder.timers.call_at(1.0, rearrange)
    for name in "bc":
        recorder.timers.call_at(1.0, recorder.fire, name)
    assert recorder.run(2.0) == ["c", "d"]


def test_hasten_moves_only_a_timer_that_is_already_set() -> None:
    recorder = Recorder()
    recorder.timers.call_at(5.0, recorder.fire, "a")
    for name, at in (("a", 3.0), ("a", 4.0), ("b", 1.0)):
        recorder.timers.hasten(at, recorder.fire, name)
    assert recorder.timers.deadline() == 3.0
    assert recorder.run(9.0) == ["a"]


def test_a_timer_that_is_often_moved_takes_no_more_memory() -> None:
    recorder = Recorder()
    for at in range(10_000):
        recorder.timers.call_at(at, recorder.fire, "a")
    assert len(recorder.timers._heap) < 100


def test_a_bounded_dictionary_evicts_the_least_recently_assigned_key() -> None:
    entries = BoundedDict[str, int](2)
    for value, key in enumerate("abac"):
        entries[key] = value
    assert entries == {"a": 2, "c": 3}


def test_backoff_doubles_up_to_its_limit() -> None:
    waits = [backoff(1.0, 5.0, tries, random.Random(1)) for tries in (0, 1, 2, 3, 5000)]
    assert [round(wait / waits[0]) for wait in waits] == [1, 2, 4, 5, 5]

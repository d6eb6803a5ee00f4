"""Due times of many things, and waits that grow."""

import random

from hypothesis import given
from hypothesis import strategies as st

from wgmap_agent.core.schedule import Schedule, backoff

NEVER = float("inf")
TIMES = st.sampled_from([0.0, 1.0, 2.0, 3.0, NEVER])


@given(st.lists(st.tuples(st.integers(0, 4), TIMES, st.sampled_from([-1.0, 0.0, 1.5, 3.0]))))
def test_it_agrees_with_a_look_at_everything(steps: list[tuple[int, float, float]]) -> None:
    schedule: Schedule[int] = Schedule()
    plain: dict[int, float] = {}
    for name, at, now in steps:
        schedule.set(name, at)
        plain[name] = at
        assert schedule.next() == min(plain.values(), default=NEVER)
        taken = list(schedule.take(now))
        assert sorted(taken) == sorted(name for name, at in plain.items() if at <= now)
        times = [plain.pop(name) for name in taken]
        assert times == sorted(times)


def test_what_is_set_or_ended_meanwhile_counts() -> None:
    schedule: Schedule[str] = Schedule()
    for name in "abc":
        schedule.set(name, 1.0)
    taken = []
    for name in schedule.take(2.0):
        taken.append(name)
        if name == "a":
            schedule.set("b", NEVER)
            schedule.set("d", 2.0)
    assert taken == ["a", "c", "d"]


def test_only_what_is_due_is_hastened() -> None:
    schedule: Schedule[str] = Schedule()
    schedule.set("a", 5.0)
    for name, at in (("a", 3.0), ("a", 4.0), ("b", 1.0)):
        schedule.hasten(name, at)
    assert schedule.next() == 3.0
    assert list(schedule.take(9.0)) == ["a"]


def test_what_is_put_off_again_and_again_takes_no_room() -> None:
    schedule: Schedule[str] = Schedule()
    for at in range(10_000):
        schedule.set("a", at)
    assert len(schedule._heap) < 100


def test_waits_are_doubled_up_to_a_limit() -> None:
    waits = [backoff(1.0, 5.0, tries, random.Random(1)) for tries in (0, 1, 2, 3, 5000)]
    assert [round(wait / waits[0]) for wait in waits] == [1, 2, 4, 5, 5]

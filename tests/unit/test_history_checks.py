"""Each check of ``support.histories`` can fail, and accepts what the log may do."""

import pytest

from support.histories.history import Answer, History, Kind

NOTE = Kind.NOTE, Answer.DONE
CREATED = Kind.CREATE, Answer.DONE
GIVEN_UP = Kind.NOTE, Answer.UNKNOWN
READ = Kind.READ, Answer.DONE
Step = tuple[Kind, Answer]


def one_after_another(steps: list[Step], seen: int = 9) -> History:
    history = History()
    for kind, answer in steps:
        history.end(history.begin("ms1.1", kind, "red"), answer, seen)
    return history


@pytest.mark.parametrize(
    ("steps", "good_trail", "bad_trail", "violation"),
    [
        ([GIVEN_UP], [0], [0, 0], "applied twice"),
        ([NOTE, GIVEN_UP], [0], [1], "acknowledged and lost"),
        ([(Kind.NOTE, Answer.NOT_APPLIED)], [], [0], "refused, yet applied"),
        ([NOTE, NOTE], [0, 1], [1, 0], "acknowledged, and applied after a later command"),
        (
            [GIVEN_UP, NOTE],
            [0, 1],
            [1, 0],
            "given up, and applied after a later command of its server",
        ),
        ([CREATED, (Kind.CREATE, Answer.UNKNOWN)], [0], [0, 1], "applied against its condition"),
        (
            [CREATED, (Kind.REVOKE, Answer.UNKNOWN), (Kind.REVOKE, Answer.REFUSED)],
            [0, 1],
            [0],
            "refused on a stale state",
        ),
    ],
)
def test_a_trail_that_contradicts_the_answers_is_a_violation(
    steps: list[Step], good_trail: list[int], bad_trail: list[int], violation: str
) -> None:
    history = one_after_another(steps)
    assert history.violations(good_trail) == {}
    assert list(history.violations(bad_trail)) == [violation]


def test_a_server_that_lacks_an_acknowledged_command_is_a_violation() -> None:
    assert one_after_another([NOTE, READ], seen=1).violations([0]) == {}
    assert list(one_after_another([NOTE, READ], seen=0).violations([0])) == [
        "a read misses an acknowledged command",
        "acknowledged before its server had it",
    ]


def test_a_command_that_was_given_up_may_follow_a_later_one_of_another_server() -> None:
    history = one_after_another([GIVEN_UP])
    history.end(history.begin("ms2.1", Kind.NOTE), Answer.DONE, seen=1)
    assert history.violations([1, 0]) == {}

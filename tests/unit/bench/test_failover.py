"""How the failover benchmark measures a pause in service: the longest time without an answer."""

from bench.failover import longest_pause_s


def test_a_pause_starts_with_the_last_answer_before_the_fault() -> None:
    assert longest_pause_s([0, 8, 9, 13, 14], start=10, end=15) == 4


def test_a_service_that_never_recovers_pauses_until_the_end() -> None:
    assert longest_pause_s([9, 11], start=10, end=20) == 9
    assert longest_pause_s([], start=10, end=20) == 10

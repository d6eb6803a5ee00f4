import random
from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from wgmap_chaos.lab import netem
from wgmap_chaos.lab.netem import QUEUE_FRAMES, Detour, Quality, RelayError, Wire


def wire(delay_ms: float = 0.0, loss_percent: float = 0.0, pairs: int = 2) -> Wire:
    return Wire(Quality(delay_ms, loss_percent), pairs, random.Random(1))


def test_a_frame_is_due_after_the_delay_and_not_before() -> None:
    link = wire(delay_ms=20)
    link.accept(100.0, 1, b"frame")
    assert link.next_due() == pytest.approx(100.020)
    assert list(link.due(100.0199)) == []
    assert list(link.due(100.0201)) == [(1, b"frame")]
    assert link.next_due() is None


def test_without_delay_frames_leave_at_once_and_in_order() -> None:
    link = wire()
    for number in range(10):
        link.accept(5.0, number % 2, bytes([number]))
    assert [frame[0] for _, frame in link.due(5.0)] == list(range(10))


@given(st.lists(st.floats(0, 1), max_size=50), st.floats(0, 1000))
def test_every_frame_comes_out_exactly_once(times: list[float], delay_ms: float) -> None:
    link = wire(delay_ms=delay_ms)
    for number, now in enumerate(sorted(times)):
        link.accept(now, number % 2, bytes([number]))
    assert Counter(frame[0] for _, frame in link.due(1.0 + delay_ms)) == Counter(range(len(times)))
    assert len(link) == 0


def test_the_loss_rate_matches_the_configured_percentage() -> None:
    link = wire(loss_percent=30)
    for _ in range(2000):
        link.accept(0.0, 0, b"")
    assert len(list(link.due(0.0))) + link.counters.lost == 2000
    assert link.counters.lost == pytest.approx(600, abs=80)


def test_a_loss_of_100_percent_drops_every_frame_and_0_percent_drops_none() -> None:
    everything = wire(loss_percent=100)
    nothing = wire(loss_percent=0)
    for link in (everything, nothing):
        for _ in range(500):
            link.accept(0.0, 0, b"")
    assert (len(everything), len(nothing)) == (0, 500)


def test_the_duplication_rate_matches_the_configured_percentage() -> None:
    link = Wire(Quality(duplicate_percent=20), 1, random.Random(1))
    for number in range(2000):
        link.accept(0.0, 0, number.to_bytes(2, "big"))
    came = Counter(frame for _, frame in link.due(0.0))
    assert len(came) == 2000
    assert set(came.values()) == {1, 2}
    assert sum(came.values()) - 2000 == link.counters.duplicated == pytest.approx(400, abs=80)


def test_a_duplicate_frame_does_not_exceed_the_queue_limit() -> None:
    link = Wire(Quality(delay_ms=1000, duplicate_percent=100), 1, random.Random(1))
    for _ in range(QUEUE_FRAMES):
        link.accept(0.0, 0, b"")
    assert len(link) == QUEUE_FRAMES


def test_jitter_reorders_frames() -> None:
    link = Wire(Quality(10, jitter_ms=5), 1, random.Random(1))
    straight = wire(delay_ms=10)
    for number in range(100):
        for each in (link, straight):
            each.accept(number / 1000, 0, bytes([number]))
    assert list(link.due(0.0099)) == []
    came = [frame[0] for _, frame in link.due(1.0)]
    assert sorted(came) == list(range(100)) != came
    assert link.counters.overtaken > 0
    assert len(list(straight.due(1.0))) == 100
    assert straight.counters.overtaken == 0


def test_a_full_queue_tail_drops_only_frames_of_its_own_interface_pair() -> None:
    link = wire(delay_ms=1000)
    for number in range(QUEUE_FRAMES + 3):
        link.accept(0.0, 0, number.to_bytes(4, "big"))
    link.accept(0.0, 1, b"other")
    assert link.counters.overflowed == 3
    kept = list(link.due(2.0))
    assert len(kept) == QUEUE_FRAMES + 1
    assert kept[-2:] == [(0, (QUEUE_FRAMES - 1).to_bytes(4, "big")), (1, b"other")]
    link.accept(3.0, 0, b"again")
    assert len(link) == 1


def test_a_shorter_delay_applies_to_frames_that_come_later() -> None:
    link = wire(delay_ms=1000)
    link.accept(0.0, 0, b"slow")
    link.quality = Quality(delay_ms=10)
    link.accept(0.1, 0, b"fast")
    assert [frame for _, frame in link.due(0.2)] == [b"fast"]
    assert [frame for _, frame in link.due(1.0)] == [b"slow"]


def test_a_detour_delays_only_one_direction_to_one_mac_address() -> None:
    link = wire(delay_ms=10)
    there = b"\x02" + bytes(5)
    elsewhere = b"\x04" + bytes(5)
    link.extra_ms[0, there] = 50.0
    for pair, frame in ((0, there + b"late"), (0, elsewhere), (1, there)):
        link.accept(0.0, pair, frame)
    assert list(link.due(0.0101)) == [(0, elsewhere), (1, there)]
    assert link.next_due() == pytest.approx(0.060)


@pytest.mark.parametrize(
    ("address", "extra_ms"), [("02:00:00:00:00:01", -1), ("02:00:00:00:00:01", 1e9), ("02:00", 5)]
)
def test_a_detour_with_an_invalid_mac_address_or_delay_is_refused(
    address: str, extra_ms: float
) -> None:
    with pytest.raises(RelayError):
        Detour("eth0", address, extra_ms)


@pytest.mark.parametrize(
    ("delay_ms", "loss_percent"),
    [(-1, 0), (10_001, 0), (0, -0.1), (0, 100.1), (float("nan"), 0), (0, float("nan"))],
)
def test_delay_or_loss_out_of_range_is_refused(delay_ms: float, loss_percent: float) -> None:
    with pytest.raises(RelayError, match="must be 0 to"):
        Quality(delay_ms, loss_percent)
    with pytest.raises(RelayError, match="must be 0 to"):
        Quality(duplicate_percent=loss_percent, jitter_ms=delay_ms)


@pytest.mark.parametrize("arguments", [["--control", "x", "only-one"], ["a:b"]])
def test_usage_errors_of_the_emulator_exit_with_code_2(arguments: list[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        netem.main(arguments)
    assert ended.value.code == 2

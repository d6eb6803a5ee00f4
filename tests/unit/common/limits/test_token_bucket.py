"""The token bucket of servers and agents."""

import pytest

from wgmap.limits.token_bucket import Rate, RateLimiter


def test_a_token_bucket_allows_its_burst_and_then_its_sustained_rate() -> None:
    limit = RateLimiter(Rate(per_s=10.0, burst=5), max_keys=3)
    assert sum(limit.allows("a", 0.0) for _ in range(9)) == 5
    assert sum(limit.allows("a", 0.35) for _ in range(9)) == 3
    assert limit.allows("b", 0.0)
    assert limit.allows("c", 0.0)
    clients = [limit.allows(f"n{n}", 0.0) for n in range(20)]  # all busy: they share one bucket
    assert sum(clients) == 5
    assert limit.allows("n1", 100.0)


def test_a_full_bucket_table_is_not_swept_for_each_new_key() -> None:
    limit = RateLimiter(Rate(per_s=8.0, burst=1), max_keys=2)
    assert [limit.allows(name, 0.0) for name in "abcd"] == [True, True, True, False]
    assert [limit.allows(name, 0.5) for name in "ef"] == [True, False]  # a sweep would free space
    assert [limit.allows(name, 1.0) for name in "gh"] == [True, True]


@pytest.mark.parametrize("now", [0.0, 1.0, 12_345.678, 3e7])
@pytest.mark.parametrize(("rate", "burst"), [(5.0, 50), (150.0, 150), (0.3, 1)])
def test_floating_point_rounding_does_not_change_the_burst_size(
    rate: float, burst: int, now: float
) -> None:
    limit = RateLimiter(Rate(per_s=rate, burst=burst))
    assert sum(limit.allows(None, now) for _ in range(2 * burst)) == burst


def test_reserved_tokens_are_left_for_urgent_events() -> None:
    limit = RateLimiter(Rate(per_s=1.0, burst=10))
    assert sum(limit.allows(None, 0.0, reserve=3) for _ in range(10)) == 7
    assert sum(limit.allows(None, 0.0) for _ in range(10)) == 3

"""The whole log in virtual time. A failure names its seed: python -m support.sim.raft --seed N."""

import pytest

from support.lanes import drill, slow
from support.sim.raft.world import simulate


@pytest.mark.slow
@pytest.mark.parametrize("first", [1, *drill(*range(11, 101, 10))])
def test_three_servers_keep_the_raft_invariants_under_random_faults(first: int) -> None:
    runs = [simulate(seed) for seed in range(first, first + 10)]
    assert sum(run.counts["applied"] for run in runs) > 1000
    assert sum(run.counts["reads"] for run in runs) > 200
    assert sum(run.counts["restores"] for run in runs) > 10


@pytest.mark.parametrize("first", [*slow(1), *drill(6, 11, 16)])
def test_five_servers_keep_the_raft_invariants_under_random_faults(first: int) -> None:
    runs = [simulate(seed, count=5) for seed in range(first, first + 5)]
    assert sum(run.counts["applied"] for run in runs) > 500


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 2])
def test_clusters_of_one_and_two_servers_keep_the_raft_invariants_under_random_faults(
    count: int,
) -> None:
    runs = [simulate(seed, count=count) for seed in range(1, 6)]
    assert sum(run.counts["applied"] for run in runs) > 250


def test_a_seed_always_gives_the_same_run() -> None:
    first = simulate(7, steps=300)
    second = simulate(7, steps=300)
    assert first.counts == second.counts
    assert first.applied == second.applied

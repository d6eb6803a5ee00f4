"""The whole core, with any events in any order. The fuzzer searches for worse ones."""

import random

import pytest

from support.lanes import slow
from support.properties.agent import check_life


@pytest.mark.parametrize("seed", [*range(10), *slow(*range(10, 40))])
def test_no_random_sequence_of_events_breaks_the_agent(seed: int) -> None:
    rng = random.Random(seed)
    for size in (50, 200, 800):
        check_life(rng.randbytes(size))

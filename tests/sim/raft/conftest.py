"""Restores the real clock, which a World replaces."""

from collections.abc import Iterator

import pytest

from wgmap import clock
from wgmap_cluster.log.raft import library


@pytest.fixture(autouse=True)
def _real_clock_after() -> Iterator[None]:
    yield
    library.use_clock(clock.now)

"""The shapes of network partitions, and the order of faults."""

from wgmap_chaos.faults import shapes

FIVE = ("ms1", "ms2", "ms3", "ms4", "ms5")


def hears(cuts: set[tuple[str, str]], listener: str) -> set[str]:
    return {other for other in FIVE if other != listener and (other, listener) not in cuts}


def test_each_partition_shape_leaves_exactly_the_expected_links() -> None:
    assert hears(shapes.around("ms1", FIVE), "ms1") == set()
    assert hears(shapes.around("ms1", FIVE), "ms2") == {"ms3", "ms4", "ms5"}
    assert hears(shapes.deaf("ms1", FIVE), "ms1") == set()
    assert "ms1" in hears(shapes.deaf("ms1", FIVE), "ms2")
    assert "ms1" not in hears(shapes.mute("ms1", FIVE), "ms2")
    assert hears(shapes.mute("ms1", FIVE), "ms1") == set(FIVE[1:])
    assert hears(shapes.ring(FIVE), "ms1") == {"ms2", "ms5"}
    assert hears(shapes.halves(FIVE[:2], FIVE), "ms2") == {"ms1"}
    assert hears(shapes.bridge(FIVE), "ms1") == set(FIVE[1:])
    assert hears(shapes.bridge(FIVE), "ms2") == {"ms1", "ms3"}


def test_a_ring_partition_of_three_servers_blocks_the_link_between_two() -> None:
    assert shapes.ring(FIVE[:3]) == {("ms1", "ms3"), ("ms3", "ms1")}

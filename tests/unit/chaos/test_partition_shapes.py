"""The shapes of network partitions, and the order of faults."""

from itertools import islice
from random import Random

import pytest

from wgmap.errors import ConfigError
from wgmap_chaos.faults import catalogue, shapes
from wgmap_chaos.lab.topology import Engine
from wgmap_chaos.run.scenario import FaultsSection

FIVE = ("ms1", "ms2", "ms3", "ms4", "ms5")


def hears(cuts: set[tuple[str, str]], listener: str) -> set[str]:
    return {other for other in FIVE if other != listener and (other, listener) not in cuts}


def test_each_shape_leaves_what_it_should() -> None:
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


def test_a_ring_of_three_parts_two() -> None:
    assert shapes.ring(FIVE[:3]) == {("ms1", "ms3"), ("ms3", "ms1")}


def test_kinds_are_chosen_by_name_and_size() -> None:
    assert [kind.name for kind in catalogue.choose(["kill the leader"], 3, 2)] == [
        "kill the leader"
    ]
    assert "a NAT restarts" not in {kind.name for kind in catalogue.choose([], 3, 3)}
    assert "bridge of servers" not in {kind.name for kind in catalogue.choose([], 3, 3)}
    with pytest.raises(ConfigError, match="no fault named 'nonsense'"):
        catalogue.choose(["nonsense"], 3, 2)
    with pytest.raises(ConfigError, match="none of these faults is possible with 1 servers"):
        catalogue.choose(["kill the leader"], 1, 2)


def test_each_engine_has_its_own_faults_and_the_common_ones() -> None:
    embedded, etcd = (
        {
            kind.name
            for kind in catalogue.choose(
                [], 5, 3, 2, engine, device_count=3, signed_count=2, has_shared_gateway=True
            )
        }
        for engine in Engine
    )
    assert embedded | etcd == {kind.name for kind in catalogue.KINDS if not kind.missing()}
    assert {"a torn tail", "ring of servers"} <= embedded - etcd
    assert "kill etcd's leader" in etcd - embedded
    assert "kill the leader" in embedded & etcd


def test_the_same_seed_brings_the_same_faults_and_each_comes_in_turn() -> None:
    def names(seed: int) -> list[tuple[str, ...]]:
        kinds = catalogue.choose([], 5, 3, 2)
        found = islice(catalogue.order(kinds, Random(seed), 0.5), len(kinds))
        return [tuple(kind.name for kind in each) for each in found]

    assert names(7) == names(7) != names(8)
    assert {each[0] for each in names(7)} == {kind.name for kind in catalogue.choose([], 5, 3, 2)}
    assert any(len(each) == 2 for each in names(7))


def test_no_two_faults_take_one_agent_at_once() -> None:
    kinds = {kind.name: kind for kind in catalogue.KINDS}
    alone = kinds["reboot an agent, no server lives"]
    kill = kinds["kill an agent"]
    assert alone.excludes(kill)
    assert kill.excludes(alone)
    assert not kill.excludes(kinds["kill the leader"])


def test_two_at_once_are_of_two_areas() -> None:
    kinds = catalogue.choose([], 5, 3, 2)
    for together in islice(catalogue.order(kinds, Random(1), 1.0), 200):
        assert len({kind.area for kind in together}) == len(together) == 2


def test_a_scenario_is_checked() -> None:
    with pytest.raises(ValueError, match="hold_s"):
        FaultsSection(hold_s=(3.0, 1.0))

"""How a scenario's faults are scheduled into rounds."""

from dataclasses import replace
from typing import Any

import pytest

from wgmap.errors import ConfigError
from wgmap_chaos.faults import catalogue, gateways
from wgmap_chaos.lab.topology import Engine
from wgmap_chaos.run import scenario
from wgmap_chaos.run.scenario import FaultsSection, Scenario
from wgmap_chaos.run.schedule import PlannedRound, Schedule, parse_numbers


def schedule(name: str, **settings: Any) -> Schedule:
    document = scenario.load(name).model_dump()
    document["run"] |= settings
    return Schedule(Scenario.model_validate(document))


def first_pass(planned: Schedule) -> list[PlannedRound]:
    return [planned.round(number) for number in range(1, planned.length + 1)]


@pytest.mark.parametrize("name", sorted(path.stem for path in scenario.BUILT_IN.glob("*.toml")))
def test_each_scenario_sets_minimum_counts_and_combines_only_faults_of_different_areas(
    name: str,
) -> None:
    assert scenario.load(name).minimums
    pairs = [each.kinds for each in schedule(name).select(range(1, 100)) if len(each.kinds) > 1]
    assert pairs
    assert not any(first.excludes(second) for first, second in pairs)


@pytest.mark.parametrize("engine", Engine)
def test_the_release_scenario_has_every_fault_of_its_engine_once(engine: Engine) -> None:
    played = [
        each.kinds[-1].name for each in first_pass(schedule("release", engine=engine, servers=5))
    ]
    assert sorted(played) == sorted(kind.name for kind in catalogue.KINDS if engine in kind.engines)
    assert ("a server needs a snapshot" in played) is (engine is Engine.EMBEDDED)


def test_the_gateways_scenario_has_every_gateway_fault() -> None:
    assert set(gateways.KINDS) <= set(schedule("gateways").kinds)


def test_the_shared_gateway_scenario_has_every_fault_of_a_shared_gateway() -> None:
    kinds = {kind for kind in catalogue.KINDS if kind.needs_shared_gateway}
    assert kinds <= set(schedule("shared-gateway").kinds)


def test_a_round_selected_alone_has_the_same_plan_as_in_the_whole_run() -> None:
    whole = first_pass(schedule("default", seed=7))
    assert schedule("default", seed=7).select([9]) == [whole[8]]
    assert first_pass(schedule("default", seed=8)) != whole


def test_an_unsupported_fault_is_listed_as_skipped_and_round_numbers_stay_the_same(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    whole = first_pass(schedule("default"))
    lacking = replace(catalogue.find("kill a follower"), missing=lambda: "an axe")
    monkeypatch.setattr(catalogue, "KINDS", (lacking, *catalogue.KINDS))
    planned = schedule("default")
    assert planned.left_out == ("kill a follower (needs an axe)",)
    expected = [each for each in whole if each.name != lacking.name]
    assert planned.select(range(1, planned.length + 1)) == expected


@pytest.mark.parametrize(
    ("entry", "error"),
    [
        ("nonsense", "no fault named 'nonsense'"),
        ("bridge of servers", r"no fault .* \(needs 5 servers\)"),
        ("kill all of etcd", "none exists on the engine embedded"),
        ("kill an agent + reboot an agent, no server lives", "give each its own round"),
    ],
)
def test_an_impossible_scenario_is_refused(entry: str, error: str) -> None:
    with pytest.raises(ConfigError, match=error):
        Schedule(Scenario(faults=FaultsSection(kinds=(entry,))))


def test_an_invalid_scenario_setting_is_named_in_the_error() -> None:
    with pytest.raises(ValueError, match="hold_s"):
        FaultsSection(hold_s=(3.0, 1.0))
    with pytest.raises(ValueError, match="no checker named 'speed'"):
        Scenario(minimums={"speed": 1})


def test_rounds_can_be_selected_by_numbers_and_ranges() -> None:
    assert parse_numbers("9,2-4,3") == [2, 3, 4, 9]


@pytest.mark.parametrize("text", ["", "0", "4-2", "1-", "x", "1-99999999999"])
def test_a_malformed_selection_of_rounds_is_refused(text: str) -> None:
    with pytest.raises(ConfigError, match="names no round"):
        parse_numbers(text)

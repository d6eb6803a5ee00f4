"""The scenario ``fleet``: its size and rounds, its check of subscriptions, and its figures."""

from collections.abc import Callable
from dataclasses import astuple
from itertools import product
from math import isnan
from pathlib import Path

import pytest

from scripts import publish_chaos
from support.builders.chaos_run import FLEET_RUN, RUN, SERVER_DOWN, broken, call, history, rounds
from wgmap.errors import ConfigError
from wgmap.wg.userspace import MAX_PEERS
from wgmap_chaos.checkers import all as checkers
from wgmap_chaos.checkers import subscriptions
from wgmap_chaos.checkers.result import Result
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import CROWD, Late, Op, Record, ServerLoad, Subscribed
from wgmap_chaos.lab.topology import Engine
from wgmap_chaos.report import figures, fleet, ledger, plots, writing
from wgmap_chaos.run import scenario
from wgmap_chaos.run.schedule import Schedule

HEALED = 155  # in the first of ``rounds``


@pytest.mark.parametrize(
    ("options", "hosts", "tenants"),
    [
        ({}, 750, 29),
        ({"hosts": 3_000}, 3_000, 119),
        ({"hosts": 50}, 50, 1),
        ({"tenants": 99}, 2_500, 99),
        ({"hosts": 50_000, "tenants": 7}, 50_000, 7),
    ],
)
def test_hosts_and_tenants_follow_each_other_so_that_each_host_can_hold_its_peers(
    options: dict[str, int], hosts: int, tenants: int
) -> None:
    load = scenario.load("fleet", **options).load
    assert (load.clients, load.tenants) == (hosts, tenants)
    assert load.clients // (load.tenants + 1) > load.peers
    assert (load.peers, load.contacts_per_hour, load.moves_per_day) == (20, 20, 2)
    assert scenario.load("default").load == scenario.LoadSection()


@pytest.mark.parametrize("options", [{"hosts": MAX_PEERS}, {"hosts": 10, "tenants": 10}])
def test_a_size_that_cannot_run_is_refused_with_its_option(options: dict[str, int]) -> None:
    with pytest.raises(ConfigError, match="--hosts: "):
        scenario.load("fleet", **options)


@pytest.mark.parametrize("engine", Engine)
def test_on_each_engine_one_server_and_all_are_killed_stopped_and_cut_off(engine: Engine) -> None:
    planned = Schedule(scenario.load("fleet", engine=engine))
    names = [each.name for each in planned.select(range(1, planned.length + 1))]
    actions = {(name.split()[0], "all servers" in name) for name in names}
    assert actions == set(product(("kill", "stop", "cut"), (False, True)))


def subscribed(count_at: Callable[[int], int], until: int = 600) -> list[Record]:
    """Return samples of 200 hosts with 20 peers each, of which some lose one from 140 to 160 s."""
    samples: list[Record] = []
    for at in range(until):
        peers, fewest = (3_980, 19) if 140 <= at < 160 else (4_000, 20)
        count = count_at(at)
        samples += [
            Subscribed(time=at, hosts=200, subscribed=count, peers=peers, fewest_peers=fewest)
        ]
    return samples


def one_missing_until(back: float, until: int = 600) -> list[Record]:
    return subscribed(lambda at: 199 if 100 < at < back else 200, until)


def test_one_host_that_is_not_subscribed_within_the_bound_breaks_a_fleets_run() -> None:
    played = rounds(SERVER_DOWN)
    limit = HEALED + subscriptions.BOUND_S
    assert broken(played, one_missing_until(limit), run=FLEET_RUN) == set()
    assert broken(played, one_missing_until(limit + 1), run=FLEET_RUN) == {"subscriptions"}
    assert broken(played, one_missing_until(600), run=FLEET_RUN) == {"subscriptions"}
    assert broken(played, one_missing_until(600), run=RUN) == set()


@pytest.mark.parametrize(("until", "checked"), [(600, 1), (170, 0), (0, 0)])
def test_a_round_counts_only_if_all_hosts_were_seen_subscribed_after_its_heal(
    until: int, checked: int
) -> None:
    made = history(rounds(SERVER_DOWN), one_missing_until(180, until), run=FLEET_RUN)
    result = subscriptions.check(made)
    assert (result.checked, result.broken) == (checked, ())


def readings(server: str, rate_at: Callable[[int], int | None]) -> list[Record]:
    """Return a server's readings. A message takes 1 ms; with the rate None, the server is dead."""
    records: list[Record] = []
    messages = 0
    cpu_s = 0.0
    for at in range(300):
        rate = rate_at(at)
        messages = 0 if rate is None else messages + rate
        cpu_s += (rate or 0) / 1000
        counted = None if rate is None else messages
        records.append(ServerLoad(server=server, at=at, cpu_s=cpu_s, messages=counted))
    return records


@pytest.fixture
def played() -> History:
    """Return a round in which ms3 is dead, ms1 takes its load, and half the hosts notice late."""
    return history(
        rounds(SERVER_DOWN),
        readings("ms1", lambda at: 60 if 100 < at <= 150 else 30),
        readings("ms2", lambda _: 30),
        readings("ms3", lambda at: None if 100 < at <= 150 else 30),
        subscribed(lambda at: 101 if 100 < at < 185 else 200),
        [call(Op.LOOKUP, at) for at in range(300) if not 103 < at < 106],
        Late(who=CROWD, at=120, by_s=0.25),
        Late(who=CROWD, at=-20, by_s=9.0),  # before the rounds
        Late(who="probe of lookup", at=120, by_s=9.0),
        run=FLEET_RUN,
    )


def test_a_round_shows_each_servers_load_before_during_and_after_its_fault(played: History) -> None:
    [only] = fleet.rounds(played)
    survivor, _, victim = only.servers
    assert astuple(survivor.messages_per_s) == pytest.approx((30, 60, 30))
    assert astuple(survivor.cores) == pytest.approx((0.03, 0.06, 0.03))
    # The first second after the restart is unknown, and no negative number.
    assert astuple(victim.messages_per_s) == pytest.approx((30, 0, 30 * 49 / 50))
    assert astuple(victim.cores) == pytest.approx((0.03, 0, 0.03))


def test_what_a_frozen_server_serves_afterwards_does_not_count_as_load_while_it_was_frozen() -> (
    None
):
    counts = (100, 110, None, None, 500)
    loads: list[Record] = [
        ServerLoad(server="ms1", at=at, cpu_s=0, messages=count) for at, count in enumerate(counts)
    ]
    intervals = fleet.intervals(history(loads), "ms1")
    assert [interval.messages_per_s for interval in intervals] == [10, 0, 0, 390]


def test_the_terminal_shows_the_peers_the_pause_the_subscriptions_and_the_load(
    played: History,
) -> None:
    text = " ".join(writing.Report(played, checkers.check(played)).text().split())
    assert "1: a fault (ms3) 19.9 / 19 0.25 s 3.00 s 50 % 30 s" in text
    assert "messages/s 30 / 60 / 30 30 / 30 / 30 30 / 0 / 29 CPU % 3 / 6 / 3" in text
    assert "The crowd kept to its timers" in text


def behind_in_the_first_of_two_rounds(by_s: float = 1.5) -> History:
    """Return a run whose lookups take 7 s in round 1, and 0.1 s otherwise."""
    return history(
        rounds(SERVER_DOWN, SERVER_DOWN),
        *(readings(server, lambda _: 30) for server in FLEET_RUN.server_names),
        subscribed(lambda at: 101 if 0 < at % 100 < 85 else 200),
        [call(Op.LOOKUP, at, ended=at + (7 if 100 < at < 190 else 0.1)) for at in range(300)],
        Late(who=CROWD, at=130, by_s=by_s),
        run=FLEET_RUN,
    )


@pytest.mark.parametrize(("by_s", "timed", "worst_s"), [(1.0, [1, 2], 7), (1.5, [2], 0.1)])
def test_a_round_in_which_the_crowd_fell_behind_is_in_no_figure(
    by_s: float, timed: list[int], worst_s: float
) -> None:
    made = behind_in_the_first_of_two_rounds(by_s)
    timings = {timing.operation: timing for timing in figures.timings(made)}
    assert timings["lookup"].worst_s == pytest.approx(worst_s)
    assert timings["recovery"].count == len(timed)
    entry = ledger.entry(made, [])
    assert len(entry.gaps) == len(timed)
    for figure in ("pause_s", "fewest_subscribed", "subscribed_after_s", "servers"):
        assert [each.number for each in entry.fleet if getattr(each, figure)] == timed


def test_the_report_says_why_a_round_has_no_times() -> None:
    text = " ".join(writing.Report(behind_in_the_first_of_two_rounds(), []).text().split())
    assert "1.50 s not timed not timed not timed 2: a fault (ms3)" in text
    assert "1: a fault messages/s" not in text
    assert "2: a fault messages/s" in text
    assert "FELL BEHIND its timers by more than 1 s in round 1." in text


def test_a_run_whose_every_round_fell_behind_still_has_a_report(played: History) -> None:
    played.add(Late(who=CROWD, at=130, by_s=1.5))
    assert "messages/s" not in writing.Report(played, []).text()


@pytest.mark.slow
def test_no_panel_of_the_picture_has_a_point_in_a_round_that_fell_behind() -> None:
    panels = plots.draw(behind_in_the_first_of_two_rounds()).axes
    for panel in panels:
        points = (zip(*line.get_data(), strict=True) for line in panel.get_lines())
        times = [time for line in points for time, value in line if not isnan(value)]
        assert {time // 100 for time in times} & {1, 2} == {2}
    assert [text.get_text() for text in panels[-1].texts] == [plots.BEHIND]


@pytest.mark.slow
def test_page_summary_and_entry_have_the_fleets_figures(played: History, tmp_path: Path) -> None:
    writing.Report(played, checkers.check(played)).write(tmp_path)
    for name in (writing.SUMMARY, writing.PAGE):
        assert "30 / 60 / 30" in (tmp_path / name).read_text()
    [entry] = ledger.read([tmp_path / ledger.NAME])
    assert list(entry.fleet) == fleet.rounds(played)


def test_only_a_run_that_held_is_published_and_the_rest_of_the_guide_stays(
    played: History, tmp_path: Path
) -> None:
    guide = tmp_path / "internals/benchmarks.md"
    guide.parent.mkdir()
    (tmp_path / "pictures").mkdir()
    before = (publish_chaos.DOCS / "internals/benchmarks.md").read_text()
    guide.write_text(before)
    (tmp_path / writing.PLOT).write_text("a picture")
    ledger.write(tmp_path / ledger.NAME, ledger.entry(played, [Result("health", 0, "samples")]))
    with pytest.raises(ConfigError, match="has not held"):
        publish_chaos.publish(tmp_path, tmp_path)
    ledger.write(tmp_path / ledger.NAME, ledger.entry(played, [Result("health", 1, "samples")]))
    publish_chaos.publish(tmp_path, tmp_path)
    published, rest = guide.read_text().split("<!-- /fleet -->")
    assert "| 1: a fault (ms3) | 19.9 / 19 | 0.25 s | 3.00 s | 50 % | 30 s |" in published
    assert before.endswith(rest)
    assert (tmp_path / "pictures/chaos-fleet.png").read_text() == "a picture"

"""The verdict of a run, its statistics, and the report formats."""

import math
from pathlib import Path
from typing import Any

import pytest

from support.builders.chaos_run import (
    GATEWAYS,
    RUN,
    SERVER_DOWN,
    call,
    during,
    flow,
    history,
    rounds,
)
from wgmap.errors import ConfigError
from wgmap_chaos.checkers import all as checkers
from wgmap_chaos.history import file
from wgmap_chaos.history.effect import Effect
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import (
    CONTACT,
    Abort,
    Attempt,
    Final,
    Late,
    Leadership,
    Op,
    Outcome,
    Record,
    RepeatedHandshake,
    Resets,
    Sample,
)
from wgmap_chaos.main import main
from wgmap_chaos.report import figures, ledger, writing

FINALS = [
    Final(server=name, index=1, digest="d", peers={}, numbers={}) for name in RUN.server_names
]
LOSS = flow("a2>a3", during(220, 221))


def abort(*, is_stuck: bool) -> Abort:
    return Abort(at=350, round=3, error="a1 is registered", is_stuck=is_stuck)


@pytest.mark.parametrize(
    ("minimums", "records", "code", "text"),
    [
        ({"traffic": 5}, FINALS, 0, "verdict: held"),
        ({"traffic": 6}, FINALS, 2, "too little for traffic"),
        ({"usage": 1}, FINALS, 2, "too little for usage"),
        ({}, [], 2, "verdict: not judged"),
        ({}, [abort(is_stuck=False)], 2, "the run broke off: a1 is registered"),
        ({}, [abort(is_stuck=True)], 1, "repeat it: make chaos ROUNDS=3\n"),
        ({"usage": 1}, LOSS, 1, "repeat it: make chaos ROUNDS=2\n"),
    ],
)
def test_each_verdict_of_the_check_command_has_its_own_exit_code(
    minimums: dict[str, int],
    records: list[Record],
    code: int,
    text: str,
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    run = RUN.model_copy(update={"minimums": minimums})
    with file.Recorder(tmp_path / file.NAME) as recorder:
        for record in (run, *rounds(SERVER_DOWN, SERVER_DOWN), *flow("a1>a2"), *records):
            recorder.add(record)
    assert file.read(recorder.path) == recorder.history
    assert main(["check", str(recorder.path)]) == code
    assert text in "".join(capsys.readouterr())


@pytest.fixture
def played() -> History:
    """Return two rounds. The first has an outage of lookups, and a failover of 5.6 s."""
    failover = Effect(("a2",), data=True, is_failover=True)
    return history(
        rounds(failover, SERVER_DOWN),
        flow("a1>d1", during(100, 106), gateways=GATEWAYS),
        [call(Op.LOOKUP, at) for at in range(300) if not 103 < at < 108],
        call(Op.LOOKUP, 104, Outcome.UNKNOWN),
        Attempt(operation=CONTACT, begun=104, ended=116, error="no reply"),
        RepeatedHandshake(host="a3", at=106),
    )


def test_the_worst_duration_is_reported_with_the_cpu_wait_at_that_time(played: History) -> None:
    process: dict[str, Any] = {"host": "a3", "role": "agent", "rss_mb": 50.0, "fds": 9}
    for at, pid, delay_s in ((100, 1, 7.0), (105, 1, 8.0), (110, 2, 20.0), (115, 2, 24.5)):
        played.add(Sample(at=at, pid=pid, run_delay_s=delay_s, **process))
    timings = {timing.operation: timing for timing in figures.timings(played)}
    failover = timings["failover of a gateway"]
    assert (failover.worst_s, failover.cpu_wait) == pytest.approx((5.6, 0.2))
    lookups = timings["lookup"]
    assert (lookups.count, lookups.failed, lookups.median_s) == pytest.approx((297, 1, 0.1))


def test_the_report_counts_tunnel_resets_across_restarts_and_only_unprovoked_elections(
    played: History,
) -> None:
    for count in (1, 3, 3, 1):
        played.add(Resets(agent="a1", counts={"a2": count}))
    for at, term in ((110, 1), (120, 2), (210, 2), (220, 3)):
        played.add(Leadership(server="ms1", at=at, leader="ms2", term=term))
    assert list(figures.counts(played).values()) == [1, 4, 1]


def test_outages_are_computed_separately_for_each_round(played: History) -> None:
    first, second = figures.gaps(played).values()
    assert (first.lookups, first.contacts, first.flows) == pytest.approx((5, math.inf, 6))
    assert (first.registers, second.contacts, second.flows) == (None, None, 0.0)
    (both,) = figures.summaries([first, second])
    assert (both.times, both.repeated_handshakes) == (2, 1)
    assert both.gaps["lookups"] == pytest.approx((3, 5))


def test_outages_are_computed_only_from_probe_calls_if_the_run_had_probes(played: History) -> None:
    played.runs[0] = RUN.model_copy(update={"probes": True})
    for at in (103.0, 103.6, 104.0, 106.5):
        played.add(call(Op.LOOKUP, at, who="p1"))
    played.add(Late(who="probe of lookup", at=104.0, by_s=0.3))
    played.add(Late(who="probe of lookup", at=90.0, by_s=9.0))  # before the round
    first, second = figures.gaps(played).values()
    assert (first.lookups, first.late) == pytest.approx((2.5, 0.3))
    assert (second.lookups, second.late) == (None, 0.0)


def test_a_second_without_answers_has_the_rate_zero() -> None:
    assert figures.rates([call(Op.REGISTER, 102)], 100.0, 1.0) == [(0.0, 0), (1.0, 0), (2.0, 1)]


@pytest.mark.slow
def test_the_html_page_and_the_markdown_summary_have_the_same_content(
    played: History, tmp_path: Path
) -> None:
    writing.Report(played, checkers.check(played)).write(tmp_path)
    summary = (tmp_path / writing.SUMMARY).read_text()
    page = (tmp_path / writing.PAGE).read_text()
    for text in ("make chaos ROUNDS=1", "Chaos: BROKEN; seed 1", "5.6 s", "3.00 / 5.00"):
        assert text in summary
        assert text in page
    assert "data:image/png;base64," in page
    assert (tmp_path / writing.PLOT).read_bytes().startswith(b"\x89PNG")


def test_tables_over_many_runs_are_built_from_the_runs_summary_files(
    played: History, tmp_path: Path
) -> None:
    played.add(abort(is_stuck=False))
    ledger.write(tmp_path / ledger.NAME, ledger.entry(played, checkers.check(played)))
    kept = ledger.read([tmp_path / ledger.NAME] * 2)
    table = writing.run_table(kept)
    assert table.count("| embedded | 1 | 3 | 2 | 5 | 0 | 2 | 297 |") == 2
    assert "completion: not judged, broke off: a1 is registered |" in table
    assert "| a fault | 4 | 0.00 / 0.00 | 3.00 / 5.00 |  |  | never /" in writing.gap_table(kept)
    (tmp_path / "wrong").write_text("{}\n")
    with pytest.raises(ConfigError, match="wrong, line 1"):
        ledger.read([tmp_path / "wrong"])
    with pytest.raises(ConfigError, match="No such file"):
        ledger.read([tmp_path / "absent"])

"""The benchmarks behind the sizing still speak the product's protocol. No figure is judged."""

import subprocess
import sys
from pathlib import Path

import pytest

from bench import samples, unit_costs
from bench.runner import ROOT

pytestmark = [pytest.mark.netns, pytest.mark.slow, pytest.mark.real_starts]


def run_short(benchmark: str, case: str, out: Path) -> samples.Series:
    command = [sys.executable, "-m", "bench", benchmark, "--short", "--case", case, "--out", out]
    subprocess.run(command, cwd=ROOT, check=True, stdout=subprocess.DEVNULL)
    return samples.group(samples.read_csv(out / f"{benchmark}.csv"))


@pytest.mark.drill
def test_the_simulated_fleet_counts_each_kind_that_the_sizing_needs(tmp_path: Path) -> None:
    series = run_short("messages", unit_costs.POLICY, tmp_path)
    for kind in ("all", "check", "handshake", "keepalive", "quiet probe", "sent bytes"):
        assert series[f"{unit_costs.POLICY}/{unit_costs.HOUR}", kind][0] > 0, kind


@pytest.mark.drill
def test_a_responder_answers_the_mix_of_a_survivor(tmp_path: Path) -> None:
    series = run_short("lookups", "million", tmp_path)
    assert series["million/500 hosts", "unanswered"] == [0]


@pytest.mark.drill
def test_each_command_of_the_benchmark_succeeds_at_a_real_server(tmp_path: Path) -> None:
    assert run_short("commands", "requests", tmp_path)["requests/backup/10 peers", "server"][0] > 0


@pytest.mark.drill  # A shallow clone lacks the previous release.
def test_only_the_previous_release_has_each_contact_acknowledged(tmp_path: Path) -> None:
    series = run_short("lookups", "batches", tmp_path)
    [previous] = series[f"batches/contact/{unit_costs.PREVIOUS}", "datagrams"]
    [current] = series[f"batches/contact/{unit_costs.CURRENT}", "datagrams"]
    assert current < unit_costs.CONTACT_DATAGRAMS + 1 <= previous

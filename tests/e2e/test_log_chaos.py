"""The Raft scenario, short and seeded; ``wgmap-chaos run --scenario raft`` runs it for longer."""

import asyncio
import os
import signal
import subprocess
from pathlib import Path
from random import Random

import pytest

from support.lab import leftovers, program, running_lab
from support.waiting import eventually, wait_until
from wgmap.clock import now
from wgmap.wg.keys import PrivateKey
from wgmap_chaos.checkers import all as checkers
from wgmap_chaos.checkers.result import Verdict, verdict_of
from wgmap_chaos.faults import networks, servers, victims
from wgmap_chaos.history.records import Op, Outcome
from wgmap_chaos.report.writing import Report
from wgmap_chaos.run import scenario
from wgmap_chaos.run.runner import Runner
from wgmap_chaos.workloads.operators import operate

# The Raft library gives up a connection after half a minute.
CUT_S = 35.0 if os.environ.get("WGMAP_LONG") else 4.0
pytestmark = [
    pytest.mark.netns,
    pytest.mark.three_servers,
    pytest.mark.drill,
    pytest.mark.guarantee,
    pytest.mark.real_starts,
]


def peer(number: int) -> dict[str, object]:
    key = str(PrivateKey.generate().public)
    return {"name": f"p{number}", "prefixes": [f"fd66::1:{number:x}/128"], "control_key": key}


def test_three_servers_keep_every_raft_guarantee_under_faults(tmp_path: Path) -> None:
    history = Runner(scenario.load("raft"), "tests/e2e/test_log_chaos.py", [1, 2, 3]).run(tmp_path)
    results = checkers.check(history)
    assert verdict_of(results) is Verdict.HELD, Report(history, results).text()
    assert history.faults
    assert history.digests
    assert history.of(Op.ENROL, Outcome.OK)


async def test_a_write_without_a_quorum_is_recorded_as_failed(tmp_path: Path) -> None:
    """The durability checker depends on the workload recognising the API's "not applied"."""
    with running_lab(tmp_path, "--agents", "0") as lab:
        async with servers.killed(lab, ["ms2", "ms3"]):
            await eventually(lambda: not lab.status()["leader"], "ms1 has no leader")
            only_ms1 = Random(1)  # its first choice among three is the first
            call = await operate(
                lab,
                only_ms1,
                Op.ENROL,
                "p1",
                lambda client: client.change("POST", "/v1/peers", peer(1)),
                attempts=1,
            )
    assert (call.server, call.outcome) == ("ms1", Outcome.FAIL), call


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_an_interrupted_chaos_run_leaves_nothing_behind(
    number: signal.Signals, tmp_path: Path
) -> None:
    temporary = tmp_path / "tmp"
    temporary.mkdir()
    argv = [program("wgmap-chaos"), "run", "--scenario", "raft", "--out", str(tmp_path / "out")]
    environment = {**os.environ, "TMPDIR": str(temporary)}
    with subprocess.Popen(argv, stderr=subprocess.PIPE, text=True, env=environment) as run:
        try:
            wait_until((tmp_path / "out/probes.jsonl").exists, "the load has begun", 240)
            [directory] = temporary.iterdir()
            for _ in range(3):  # an impatient operator
                run.send_signal(number)
            _, errors = run.communicate(timeout=120)
        finally:
            run.terminate()
    assert run.returncode == 1
    assert f"interrupted by {number.name}" in errors
    assert leftovers(directory) == []
    assert list(temporary.iterdir()) == []


async def test_a_follower_rejoins_after_a_long_partition_without_disrupting_the_cluster(
    tmp_path: Path,
) -> None:
    with running_lab(tmp_path, "--agents", "0") as lab:
        follower = lab.server(await victims.follower(lab, Random(1)))
        witness = next(server for server in lab.file.servers if server != follower)
        count = 0
        async with networks.isolated(lab, follower.name):
            term = lab.status(follower)["term"]
            end = now() + CUT_S
            while now() < end:
                count += 1
                await lab.change("POST", "/v1/peers", peer(count), skip=follower.name)
                await asyncio.sleep(0.05)
            assert await lab.get(follower.name, "/v1/peers") == []
            assert lab.status(follower)["term"] == term
            # The other two need each other, so a stall of either may have caused an election.
            wait_until(lambda: lab.status(witness)["leader"], "the other two have a leader")
            before = lab.status(witness)
        lab.wait_until_healthy()
        assert len(await lab.get(follower.name, "/v1/peers")) == count
        after = lab.status(follower)
    assert (after["leader"], after["term"]) == (before["leader"], before["term"])

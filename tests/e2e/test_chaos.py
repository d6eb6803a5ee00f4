"""Chaos over the whole product, short and seeded; ``make chaos`` runs it for long."""

from pathlib import Path

import pytest

from support.lab import running_lab
from support.waiting import wait_until
from wgmap_chaos.checkers import all as checkers
from wgmap_chaos.checkers.result import Verdict, verdict_of
from wgmap_chaos.faults import agents, membership, networks
from wgmap_chaos.report.writing import Report
from wgmap_chaos.run.runner import Runner
from wgmap_chaos.run.scenario import FaultsSection, Scenario
from wgmap_chaos.workloads.flow import Flow

pytestmark = [pytest.mark.netns, pytest.mark.slow, pytest.mark.guarantee, pytest.mark.real_starts]
ROUNDS = (
    "kill the leader + both ends move",
    "the power goes",
    "cut the leader off",
    "kill an agent",
)
JUDGED = (
    "linearizability",
    "durability",
    "agreement",
    "staleness",
    "data flows",
    "preshared keys",
    "hybrid sessions",
    "access rules",
    "hostile peers",
    "health",
    "service",
    "traffic",
    "rights",
    "convergence",
)


@pytest.mark.alone
def test_the_guarantees_hold_through_a_few_rounds_of_chaos(tmp_path: Path) -> None:
    faults = FaultsSection(kinds=ROUNDS, hold_s=(2.0, 3.0))
    scenario = Scenario(faults=faults, minimums=dict.fromkeys(JUDGED, 1))
    history = Runner(scenario, "tests/e2e/test_chaos.py").run(tmp_path)
    results = checkers.check(history)
    assert verdict_of(results) is Verdict.HELD, Report(history, results).text()
    assert any(dump.sessions for dump in history.dumps), "a hostile peer had a session"
    assert [played.number for played in history.rounds] == [0, 1, 2, 3, 4, 0]


@pytest.mark.drill
async def test_a_host_keeps_its_local_network_that_a_peer_announces(tmp_path: Path) -> None:
    with running_lab(tmp_path, "--servers=1", "--agents=2", "--patient") as lab:
        host, router = lab.file.agents
        async with (
            Flow(host.netns, router.netns, router.eids[0], rate=5),
            agents.route_own_network(lab, lab.agent_names),
        ):
            assert "dev lan0" in lab.run(host.netns, "ip", "route", "get", str(agents.LAN[2]))


@pytest.mark.drill
async def test_an_agent_that_is_cut_from_a_server_finds_its_replacement(tmp_path: Path) -> None:
    """Two faults may be drawn for the same server; that must not end a run."""
    with running_lab(tmp_path, "--servers", "3", "--agents", "1") as lab:
        [agent] = lab.file.agents
        lost = "ms1"
        async with (
            networks.cut(lab, {(agent.name, lost), (lost, agent.name)}),
            membership.replaced(lab, lost) as replacement,
        ):
            assert replacement.targets == (lost,)

        def has_session() -> bool:
            table = lab.run(agent.netns, "wg", "show", agent.control_interface, "latest-handshakes")
            return dict(map(str.split, table.splitlines())).get(lab.new_keys[lost], "0") != "0"

        wait_until(has_session, "the agent has a session with the new server", 60)

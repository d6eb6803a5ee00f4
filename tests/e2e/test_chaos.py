"""Chaos over the whole product, short and seeded; ``make chaos`` runs it for long."""

from pathlib import Path

import pytest

from support.lab import running_lab
from support.waiting import wait_until
from wgmap_chaos.checkers import all as checkers
from wgmap_chaos.faults import agents, membership, networks
from wgmap_chaos.history import file
from wgmap_chaos.run import runner
from wgmap_chaos.run.cli import text
from wgmap_chaos.run.scenario import FaultsSection, LoadSection, RunSection, Scenario
from wgmap_chaos.workloads.flow import Flow

pytestmark = [pytest.mark.netns, pytest.mark.slow]
MAIN = (
    *("kill the leader", "kill all servers", "the power goes", "stop the leader"),
    *("kill a responder", "cut the leader off", "kill an agent", "both ends move"),
    *("a clock jumps", "twice and in disorder"),
)
LEAST = 5  # faults, on a machine that is slow
# A loaded machine may miss the bound for a closing. test_access_rules.py has faults too.
CHECKED = tuple(name for name in checkers.CHECKERS if name != "access rules")


def test_every_promise_is_put_to_the_test_and_holds(tmp_path: Path) -> None:
    scenario = Scenario(
        run=RunSection(seed=1, minutes=1.5, checkers=CHECKED),
        load=LoadSection(clients=60, askers=8, probes=10, rotations=0.1, access=0),
        faults=FaultsSection(kinds=MAIN, hold_s=(1.0, 3.0), calm_s=(0.5, 1.5), at_least=LEAST),
    )
    history = file.read(runner.run(scenario, tmp_path / "out", "tests/e2e/test_chaos.py"))
    results = checkers.check(history)
    assert all(one.held for one in results), text(results)
    assert any(dump.sessions for dump in history.dumps), "a hostile peer had a session"
    names = [fault.name for fault in history.faults]
    assert len(names) >= LEAST
    assert len({*names}) >= min(len(names) // 3, len(MAIN) - 3), "they are of all kinds"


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

"""The faults of chaos that end or pause WireGuard also work where it has no process."""

from collections.abc import Iterator

import pytest

from support.lab import Lab, running_lab
from support.waiting import eventually
from wgmap_chaos.faults import agents, servers
from wgmap_chaos.lab.namespace import Namespace

pytestmark = pytest.mark.netns


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    options = "--servers=1", "--agents=2", "--patient"
    with running_lab(tmp_path_factory.mktemp("lab"), *options) as lab:
        yield lab


async def test_a_sleeping_host_answers_nothing_in_its_tunnels(lab: Lab) -> None:
    caller, sleeper = lab.file.agents

    def answers() -> bool:
        ping = "ping", "-c1", "-W2", str(sleeper.eids[0])
        return " 1 received" in Namespace(caller.netns).run(*ping, check=False)

    await eventually(answers)
    lab.settle()
    async with agents.suspend(lab, sleeper.name):
        assert not answers()
    await eventually(answers)


async def test_machines_without_power_lose_their_interfaces(lab: Lab) -> None:
    def interfaces(netns: str) -> list[str]:
        return lab.run(netns, "ip", "-brief", "link", "show").split()

    agent = lab.agent("a1")
    async with agents.reboot_agent(lab, agent.name):
        assert agent.data_interface not in interfaces(agent.netns)
    server = lab.server("ms1")
    await servers.power_off(lab, server.name)
    assert server.control_interface not in interfaces(server.netns)

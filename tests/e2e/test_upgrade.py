"""The previous release: the upgrade and rollback of its real servers, and tunnels to its agents."""

import json

import pytest

from rollout import previous_release
from support.flows import exchange
from support.netns import Namespace
from support.processes.tunnel_keys import connect, wait_for_tunnel
from wgmap import __version__
from wgmap.errors import ConfigError
from wgmap.wg.keys import PrivateKey
from wgmap_chaos.faults import releases
from wgmap_chaos.faults.agents import rotate_key
from wgmap_chaos.faults.upgrades import restart_with
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.workloads import preshared_keys

pytestmark = [
    pytest.mark.netns,
    pytest.mark.three_servers,
    pytest.mark.slow,
    pytest.mark.real_starts,
]
PACKETS = 400  # 100 a second, which outlasts an offer of the higher key and its first repeats


@pytest.fixture
def previous(tmp_path):
    try:
        return releases.make_other(tmp_path / "previous", previous_release.COMMIT)
    except ConfigError as error:
        pytest.skip(f"this checkout lacks the history: {error}")


@pytest.fixture
def upgraded(previous):
    """Run this release on a cluster that the previous one has founded."""
    with Lab(servers=3, agents=2, founder=releases.environment(previous)["PYTHONPATH"]) as lab:
        yield lab


@pytest.fixture
def mixed(previous):
    """Run a lab in which only the agent a1 is of the previous release."""

    def environments(_topology, host):
        return releases.environment(previous) if host.name == "a1" else {}

    with Lab(servers=1, agents=2, delay_ms=20, environments=environments) as lab:
        yield lab


async def order_keys(lab, lower, higher):
    """Rotate the data keys of two agents until they are in this order."""
    while preshared_keys.read(lower).public_key > preshared_keys.read(higher).public_key:
        for agent in (lower, higher):
            async with rotate_key(lab, agent.name):
                lab.settle()


@pytest.mark.drill
async def test_an_agent_of_the_previous_release_gets_hybrid_tunnels_with_either_order_of_keys(
    mixed,
):
    lab = mixed
    old, new = lab.file.agents
    versions = [lab.agent_status(agent)["version"] for agent in (old, new)]
    assert versions == [releases.OTHER, __version__]

    for lower, higher in ((old, new), (new, old)):
        await order_keys(lab, lower, higher)
        for source, target in ((old, new), (new, old)):
            # A second exchange is not certain. That release refuses the offers of a higher key, and
            # its first packet may wait for WireGuard, which leaves the key unused.
            connect(lab, source, target, "hybrid", count=1)
            ends = Namespace(source.netns), Namespace(target.netns)
            assert (await exchange(*ends, str(target.eids[0]), PACKETS)).lost == []
            wait_for_tunnel(source, target, "hybrid")


async def test_a_server_can_return_to_the_previous_release_until_the_confirmation(
    upgraded, previous
):
    lab = upgraded
    key = PrivateKey.generate().public
    lab.wgmap("gateway", "add", "edge", "--address=192.0.2.100", f"--key={key}")
    lab.wgmap("gateway", "set", "edge", "--max-tenants=5000")
    assert "wgmap confirm-upgrade" in lab.wgmap("status")

    await restart_with(lab, "ms3", previous)
    lab.wait_until_healthy()
    versions = [server["version"] for server in lab.status()["servers"]]
    assert versions == [__version__, __version__, releases.OTHER]
    [gateway] = await lab.get("ms3", "/v1/gateways")
    assert gateway["max_tenants"] == 5000
    with pytest.raises(LabError, match="first upgrade and start ms3"):
        lab.wgmap("confirm-upgrade")

    await restart_with(lab, "ms3", None)
    lab.wait_until_healthy()
    assert json.loads(lab.wgmap("confirm-upgrade", "--json"))["changed"]
    lab.settle()
    assert "wgmap confirm-upgrade" not in lab.wgmap("status")
    assert lab.ping(*lab.file.agents) is not None

    with pytest.raises(LabError):
        await restart_with(lab, "ms3", previous)
    assert "start the release that wrote it" in lab.paths.log("ms3").read_text()

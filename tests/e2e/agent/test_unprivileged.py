"""An agent runs in an unprivileged container, and names the privilege that it lacks elsewhere."""

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from support.lab import Lab, execute, program, running_lab
from support.waiting import TIMEOUT_S, wait_until

pytestmark = [pytest.mark.netns, pytest.mark.slow]


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """A lab whose first agent is down."""
    with running_lab(
        tmp_path_factory.mktemp("lab"), "--servers=1", "--agents=2", "--patient"
    ) as running:
        agent = running.file.agents[0]
        running.run(agent.netns, program("wgmap-agent"), "down", "--config", str(agent.config))
        yield running


@contextmanager
def running_agent(lab: Lab, *launcher: str) -> Iterator[None]:
    """Run the first agent through a launcher, and take it down afterwards."""
    command = (*launcher, program("wgmap-agent"))
    config = ("--config", str(lab.file.agents[0].config))
    with subprocess.Popen((*command, "run", *config)) as process:
        try:
            yield
        finally:
            process.terminate()
            process.wait(TIMEOUT_S)
            execute(*command, "down", *config)


@pytest.mark.drill
@pytest.mark.parametrize(
    ("capability", "message"),
    [("net_raw", "which needs CAP_NET_RAW"), ("net_admin", "needs root or CAP_NET_ADMIN")],
)
def test_a_missing_capability_is_named(lab: Lab, capability: str, message: str) -> None:
    agent = lab.file.agents[0]
    launcher = ("ip", "netns", "exec", agent.netns, "setpriv", f"--bounding-set=-{capability}")
    with running_agent(lab, *launcher):
        [problem] = wait_until(lambda: (lab.agent_status(agent) or {}).get("problems"))
    assert message in problem["what"]


def test_an_agent_works_as_root_of_a_user_namespace(lab: Lab, tmp_path: Path) -> None:
    if execute("unshare", "--map-root-user", "true").returncode:
        pytest.skip("this machine allows no user namespaces")
    agent, peer = lab.file.agents
    resolver = tmp_path / "resolv.conf"
    resolver.write_text("nameserver 127.0.0.66\n")
    own_files = f"mount --bind {resolver} /etc/resolv.conf && echo ready && exec cat"
    unshare = ("unshare", "--map-root-user", "--net", "--mount", "sh", "-c", own_files)
    with subprocess.Popen(unshare, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as container:
        assert container.stdout is not None
        assert container.stdout.readline() == b"ready\n"
        pid = str(container.pid)
        inside = ("nsenter", "--target", pid, "--user", "--net", "--mount")
        lab.run(agent.netns, "ip", "link", "set", agent.underlay_port, "netns", pid)
        network = (
            f"ip link set lo up; ip link set {agent.underlay_port} up;"
            f" ip address add {agent.underlay[0]}/24 dev {agent.underlay_port}"
        )
        subprocess.run((*inside, "sh", "-ec", network), check=True)
        with running_agent(lab, *inside):
            wait_until(lambda: (lab.agent_status(agent) or {}).get("registered"), "it registers")
            ping = (*inside, "ping", "-4", "-c1", "-W5", f"{peer.name}.wgmap")
            wait_until(lambda: execute(*ping).returncode == 0, "it reaches a peer by name")
            assert lab.agent_status(agent)["problems"] == []

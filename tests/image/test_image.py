"""The agent's image, started with the command of docs/deploy/containers.md, on a host of a lab.

Podman runs it with crun. The tests run in order, and each starts from the volume that the previous
one left.
"""

import json
import os
import re
import shlex
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from support.documents import pages
from support.lab import Lab, execute, running_lab
from support.waiting import TIMEOUT_S, wait_until
from wgmap_chaos.lab.ping import first_reply_ms

pytestmark = pytest.mark.netns

NAME = "wgmap-agent"  # of the image, the container and the volume in the guide
INVITATION = "/etc/wgmap-invitation"  # on the container's host
MOUNTED = "/run/secrets/wgmap-invitation"
INVITATION_OPTION = f"--volume={INVITATION}:{MOUNTED}:ro,Z"
PEER = "box"
HYBRID_CGROUPS = Path("/sys/fs/cgroup/unified")
CAPABILITIES = {"NET_BIND_SERVICE": 10, "NET_ADMIN": 12, "NET_RAW": 13}  # capabilities(7)


def guide_options() -> list[str]:
    """Return the options of the guide's ``podman run``, each as one word."""
    text = pages.read("deploy/containers").replace("\\\n", " ")
    [options] = re.findall(rf"(?m)^podman run (--detach .*) {NAME}$", text)
    return shlex.split(options)


class Podman:
    """Podman with containers, volumes and an invitation file of its own, on the lab's bare host."""

    def __init__(self, directory: Path, netns: str) -> None:
        self.invitation = directory / "invitation"
        self._netns = netns
        self._command = (
            "podman",
            f"--root={directory}/storage",
            f"--runroot={directory}/run",
            f"--tmpdir={directory}/tmp",
            "--storage-driver=overlay",
            f"--storage-opt=overlay.imagestore={os.environ['WGMAP_IMAGE_STORAGE']}",
            "--storage-opt=overlay.skip_mount_home=true",
            "--runtime=crun",
            "--cgroup-manager=cgroupfs",
            "--events-backend=none",
        )

    def attempt(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a command of Podman, without checking its exit code."""
        # The tests run the health check themselves, instead of a timer of the machine's systemd.
        return execute(*self._command, *arguments, env={"DISABLE_HC_SYSTEMD": "true"})

    def output(self, *arguments: str) -> str:
        """Run a command of Podman that must succeed, and return its output."""
        done = self.attempt(*arguments)
        assert done.returncode == 0, done.stderr
        return done.stdout

    @contextmanager
    def container(
        self, *options: str, without: str = "", command: tuple[str, ...] = ()
    ) -> Iterator[None]:
        """Run the guide's container during the block, ``without`` one of the guide's options."""
        guide = guide_options()
        if without:
            guide.remove(without)
        guide = [word.replace(f"={INVITATION}:", f"={self.invitation}:") for word in guide]
        in_lab = (
            f"--network=ns:/run/netns/{self._netns}",
            "--cgroups=disabled",
            "--log-driver=k8s-file",
            "--restart=no",
            # Podman's default limits need CAP_SYS_RESOURCE, which a test machine may lack.
            "--ulimit=nofile=4096",
            "--ulimit=nproc=4096",
        )
        try:
            self.output("run", *guide, *in_lab, *options, NAME, *command)
            yield
        finally:
            print(self.log())  # noqa: T201  # pytest shows it if the test fails
            self.attempt("rm", "--force", NAME)

    def log(self) -> str:
        """Return the container's standard error."""
        return self.attempt("logs", NAME).stderr

    def exit_code(self) -> int:
        """Wait until the container has ended, and return its exit code."""
        return int(self.output("wait", NAME))

    def is_healthy(self) -> bool:
        """Run the image's health check."""
        return self.attempt("healthcheck", "run", NAME).returncode == 0

    def status(self) -> Any:
        """Return the agent's status, or None if it does not answer."""
        done = self.attempt("exec", NAME, "wgmap-agent", "status", "--json")
        return json.loads(done.stdout) if done.returncode == 0 else None


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """One server, one agent, and a host for the container."""
    options = ("--servers", "1", "--agents", "1", "--hosts", "1")
    with running_lab(tmp_path_factory.mktemp("lab"), *options) as running:
        yield running


@pytest.fixture(scope="module")
def podman(lab: Lab) -> Iterator[Podman]:
    """Podman, with an invitation in the file that the guide mounts."""
    # crun refuses a machine with both versions of cgroups. Only this run's mounts may change.
    if HYBRID_CGROUPS.is_mount():
        assert os.getppid() == 1, "the run has no namespaces of its own"
        subprocess.run(("umount", HYBRID_CGROUPS), check=True)
    # Podman limits the length of its paths, which those of pytest exceed. After a container has
    # ended, Podman's own clean-up may still be writing there.
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory:
        podman = Podman(Path(directory), lab.file.hosts[0].netns)
        podman.invitation.touch(mode=0o600)
        podman.invitation.write_text(lab.wgmap("invite", PEER))
        yield podman


def identity(lab: Lab, name: str = PEER) -> tuple[str, list[str]]:
    """Return the control key and the prefixes that the servers have for a peer."""
    peer = json.loads(lab.wgmap("peer", "show", name, "--json"))
    return peer["control_key"], peer["prefixes"]


def assert_traffic_flows(lab: Lab, name: str = PEER) -> None:
    """Ping between the container's network and the lab's agent, both ways and in both families."""
    agent = lab.file.agents[0]
    _, prefixes = identity(lab, name)
    for address in agent.eids:
        assert first_reply_ms(lab.file.hosts[0].netns, str(address), TIMEOUT_S) is not None
    for prefix in prefixes:
        assert first_reply_ms(agent.netns, prefix.partition("/")[0], TIMEOUT_S) is not None


def test_the_image_has_the_programs_that_the_agent_runs_and_no_build_tools(podman: Podman) -> None:
    programs = "wireguard-go nft cc gcc as ld make pip /usr/lib/wgmap-agent/bin/pip"
    script = f"for program in {programs}; do command -v $program; done"
    with podman.container("--entrypoint=sh", command=("-c", script)):
        podman.exit_code()
        assert podman.output("logs", NAME).split() == ["/usr/bin/wireguard-go", "/usr/sbin/nft"]


def test_a_first_start_without_an_invitation_says_what_to_do(podman: Podman) -> None:
    with podman.container(without=INVITATION_OPTION):
        assert podman.exit_code() == 2
        assert f"{MOUNTED} or WGMAP_INVITATION" in podman.log()


def test_the_first_start_joins_with_the_capabilities_of_the_guide(lab: Lab, podman: Podman) -> None:
    with podman.container():
        wait_until(podman.is_healthy, "the container is healthy")
        assert_traffic_flows(lab)
        process = podman.output("exec", NAME, "cat", "/proc/1/status")
        expected = sum(1 << bit for bit in CAPABILITIES.values())
        assert f"CapBnd:\t{expected:016x}\n" in process
        # The wireguard-go of the join has ended by now.
        assert "zombie" not in podman.output("exec", NAME, "sh", "-c", "cat /proc/[0-9]*/status")


@pytest.mark.parametrize("delay_ms", [0, 20])
def test_a_restart_keeps_the_identity(lab: Lab, podman: Podman, delay_ms: int) -> None:
    """The network namespace outlives the container, as that of a pod or of the host does."""
    before = identity(lab)
    with lab.underlay(delay_ms=delay_ms), podman.container():
        wait_until(podman.is_healthy, "the container is healthy")
        assert_traffic_flows(lab)
        podman.output("stop", f"--time={TIMEOUT_S:.0f}", NAME)
        assert podman.exit_code() == 0
        podman.output("start", NAME)
        wait_until(podman.is_healthy, "the container is healthy again")
        assert_traffic_flows(lab)
        wait_until(
            lambda: [peer["state"] for peer in podman.status()["peers"]] == ["up"],
            "WireGuard carries the traffic",
        )
        assert "joined" not in podman.log()
    assert identity(lab) == before


def test_down_cleans_the_network_and_a_new_container_needs_only_the_volume(
    lab: Lab, podman: Podman
) -> None:
    netns = lab.file.hosts[0].netns
    before = identity(lab)

    def interfaces_and_tables() -> str:
        return lab.run(netns, "sh", "-c", "ip link; nft list tables")

    assert "wgm-tun" in interfaces_and_tables()
    with podman.container(command=("down",)):
        assert podman.exit_code() == 0
    assert not re.search("wgm-|table", interfaces_and_tables())
    with podman.container(without=INVITATION_OPTION):
        wait_until(podman.is_healthy, "the container is healthy")
        assert_traffic_flows(lab)
    assert identity(lab) == before


def test_the_health_check_fails_until_the_agent_is_registered(lab: Lab, podman: Podman) -> None:
    netns = lab.file.hosts[0].netns
    chain = "chain out { type filter hook output priority 0; meta oiftype ether drop; }"
    lab.run(netns, "nft", f"table inet cut {{ {chain}; }}")
    with podman.container():
        try:
            assert not wait_until(podman.status, "the agent answers")["registered"]
            assert not podman.is_healthy()
        finally:
            lab.run(netns, "nft", "delete table inet cut")
        wait_until(podman.is_healthy, "the container is healthy")


def test_the_invitation_may_come_from_the_environment(lab: Lab, podman: Podman) -> None:
    podman.output("volume", "rm", NAME)
    invitation = lab.wgmap("invite", "second").strip()
    with podman.container(f"--env=WGMAP_INVITATION={invitation}", without=INVITATION_OPTION):
        wait_until(podman.is_healthy, "the container is healthy")
        assert_traffic_flows(lab, "second")
        assert invitation not in podman.log()

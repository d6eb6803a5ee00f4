"""The agent's package for arm64, under its units on Debian 12's arm64 kernel, in an amd64 lab.

The router is a guest of tests/guest/boot.sh, behind QEMU's NAT on the lab's bare host. The tests
run in order. Each start of Python costs the emulator many seconds, so they use few commands.
"""

import json
import os
import shlex
import signal
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from support.builders.policies import rule
from support.lab import Lab, running_lab
from support.waiting import TIMEOUT_S, wait_until
from wgmap.clock import wall_time
from wgmap_agent import paths
from wgmap_chaos.lab import shell
from wgmap_chaos.lab.namespace import Namespace

pytestmark = [pytest.mark.netns, pytest.mark.timeout(3600)]

BOOT = Path(__file__).parents[1] / "guest" / "boot.sh"
NAME = "router"
SHELL_PORT = 2323  # which boot.sh forwards
START = f"""set -e
modprobe --all virtio_net virtio_rng tun
chmod 666 /dev/net/tun # The guest has no udev, which would do this.
ip link set eth0 up
ip address add 10.0.2.15/24 dev eth0
ip route add default via 10.0.2.2
systemd-socket-activate --listen=0.0.0.0:{SHELL_PORT} --accept --inetd /bin/bash
"""
# This starts far sooner than ``wgmap-agent status``.
ASK_STATUS = f"""import socket
client = socket.socket(socket.AF_UNIX)
client.connect("{paths.SOCKET}")
client.sendall(b'{{"op": "status"}}\\n')
print(client.makefile().readline())
"""


class Router:
    """The arm64 guest, which runs a shell for each connection to SHELL_PORT."""

    def __init__(self, netns: str) -> None:
        self._host = Namespace(netns)

    def run(self, command: str) -> str:
        """Run a shell command that must succeed, and return its output and errors."""
        with self._host.entered():
            connection = socket.create_connection(("127.0.0.1", SHELL_PORT))
        with connection, connection.makefile() as answer:
            connection.sendall(f"({command}) </dev/null 2>&1; echo : $?; exit\n".encode())
            output, _, code = answer.read().rpartition(": ")
        assert code == "0\n", output
        return output

    def status(self) -> Any:
        """Return the agent's status."""
        return json.loads(self.run(f"python3 -IS -c {shlex.quote(ASK_STATUS)}"))["ok"]


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Lab]:
    """One server, one agent, and a host for the emulator."""
    options = "--servers=1", "--agents=1", "--hosts=1", "--patient"
    with running_lab(tmp_path_factory.mktemp("lab"), *options) as running:
        yield running


@pytest.fixture(scope="module")
def router(lab: Lab) -> Iterator[Router]:
    """The guest, after dpkg has installed the package and the agent has joined."""
    netns = lab.file.hosts[0].netns
    out = Path(os.environ["WGMAP_ARM64_OUT"])
    log = out / "log"
    log.unlink(missing_ok=True)
    boot = [str(BOOT), os.environ["WGMAP_ARM64_GUEST"], str(out), "sh", "-c", START]
    with subprocess.Popen(shell.inside(netns, boot), stdout=subprocess.DEVNULL) as guest:
        try:
            wait_until(lambda: log.exists() and "Listening" in log.read_text(), f"a shell: {out}")
            router = Router(netns)
            router.run("dpkg --install /run/guest/out/package/wgmap-agent_*_arm64.deb")
            router.run(f"date --set=@{wall_time():.0f}")  # Its clock falls behind while it works.
            invitation = lab.wgmap("invite", NAME).strip()
            assert "also after a reboot" in router.run(f"echo {invitation} | wgmap-agent join")
            yield router
        finally:
            guest.send_signal(signal.SIGTERM)


def peer(lab: Lab) -> Any:
    """Return the server's view of the router as a peer."""
    return json.loads(lab.wgmap("peer", "show", NAME, "--json"))


def addresses(lab: Lab) -> list[str]:
    """Return the router's overlay addresses, IPv4 first."""
    ipv4, ipv6 = (prefix.partition("/")[0] for prefix in peer(lab)["prefixes"])
    return [ipv4, ipv6]


def assert_pings_pass(lab: Lab, router: Router) -> None:
    """Ping between the router and the lab's agent, both ways and in both families."""
    agent = lab.agent("a1")
    for address in agent.eids:
        router.run(f"ping -c 1 -w {TIMEOUT_S:.0f} {address}")
    for own in addresses(lab):
        ping = "ping", "-c", "1", "-w", f"{TIMEOUT_S:.0f}", own
        lab.run(agent.netns, *ping, timeout_s=2 * TIMEOUT_S)


def test_the_agent_runs_under_its_unit_on_the_kernels_wireguard(router: Router) -> None:
    assert router.run("uname --machine") == "aarch64\n"
    state = "systemctl show --value --property=ActiveState wgmap-agent"
    wait_until(lambda: router.run(state) == "active\n", "the unit is ready")
    assert "wgm-data" in router.run("ip link show type wireguard")


def test_pings_pass_over_ipv4_and_ipv6_and_wireguard_carries_them(lab: Lab, router: Router) -> None:
    assert_pings_pass(lab, router)
    wait_until(lambda: [each["state"] for each in router.status()["peers"]] == ["up"], "a tunnel")
    assert_pings_pass(lab, router)


def test_the_name_of_a_peer_is_resolved(lab: Lab, router: Router) -> None:
    answer = router.run("busybox nslookup a1.wgmap 127.0.0.66").split()
    assert {str(address) for address in lab.agent("a1").eids} <= set(answer)


def test_access_rules_deny_a_port_and_then_allow_it(
    lab: Lab, router: Router, tmp_path: Path
) -> None:
    port = 8080
    listen = f"systemd-socket-activate --listen={port} --accept --inetd /bin/echo hello"
    router.run(f"systemd-run {listen}")
    targets = addresses(lab)

    def answers() -> list[bool]:
        return [is_answered(lab.agent("a1").netns, address, port) for address in targets]

    def allow(*services: str) -> None:
        policy = tmp_path / "policy.toml"
        policy.write_text(rule("all", "*", "*", *services))
        lab.wgmap("policy", "apply", str(policy), "--yes")

    wait_until(lambda: all(answers()), "the port is open without a policy")
    allow("icmp")
    wait_until(lambda: not any(answers()), "the port is denied")
    assert_pings_pass(lab, router)
    denied = router.status()["counters"]["packet_denied"]
    assert not any(answers())
    assert router.status()["counters"]["packet_denied"] > denied, "the router's own filter denies"
    allow("icmp", f"tcp/{port}")
    wait_until(lambda: all(answers()), "the port is allowed")


def is_answered(netns: str, address: str, port: int) -> bool:
    """Return whether the greeting of a TCP port reaches a namespace."""
    try:
        with Namespace(netns).entered(), socket.create_connection((address, port), 5) as client:
            return client.recv(100) == b"hello\n"
    except OSError:
        return False


def test_pings_pass_after_a_key_rotation(lab: Lab, router: Router) -> None:
    agent = lab.agent("a1")

    def keys() -> list[str]:
        return lab.run(agent.netns, "wg", "show", agent.data_interface, "peers").split()

    [old] = keys()
    router.run("wgmap-agent rotate-key")
    wait_until(lambda: keys() not in ([], [old]) and old not in keys(), "the peer has the new key")
    assert_pings_pass(lab, router)


def test_the_agent_is_healthy_and_was_never_restarted(router: Router) -> None:
    router.run("wgmap-agent status --check")
    assert router.run("systemctl show --value --property=NRestarts wgmap-agent") == "0\n"

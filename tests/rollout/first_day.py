"""The network of an operator's first day, whether it is built with packages or with Ansible.

The tenant acme gets the hosts a1 and a2, the router and gateway a3, and a phone on the spare
machine.
"""

import logging
import re
import shlex
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from rollout.fleet import SPARE, Fleet
from wgmap_agent.gateway.runner import RECEIVE_BUFFER_BYTES

LOG = logging.getLogger(__name__)
PHONE = SPARE
PRINTER = "172.16.50.9"
POLICY = """
[rules.database]
from = ["web"]
to = ["db"]
ports = ["tcp/22"]

[rules.staff]
from = ["staff"]
to = ["web", "router 172.16.50.0/24"]
ports = ["icmp"]
"""


def type_in(fleet: Fleet, machine: str, command: str, stdin: str | None = None) -> str:
    """Run a command, and log what an operator would see."""
    LOG.info("%s# %s", machine, command)
    pipe = "" if stdin is None else f"echo {shlex.quote(stdin)} | "
    printed = fleet.on(machine, pipe + command)
    LOG.info("%s", printed)
    return printed


def passes(fleet: Fleet, machine: str, probe: str) -> bool:
    return fleet.on(machine, f"{probe} > /dev/null && echo yes", check=False) == "yes"


def wait_for(fleet: Fleet, machine: str, probe: str) -> None:
    fleet.until(lambda: passes(fleet, machine, probe), f"{machine}# {probe}")


def ping(target: str) -> str:
    return f"ping -nc1 -W2 {target}"


def connect(target: str) -> str:
    return f"timeout 5 bash -c ': < /dev/tcp/{target}/22'"


def check_gateway(fleet: Fleet) -> None:
    wait_for(fleet, PHONE, ping("a1.wgmap"))
    # The gateway's own resolver stands in for the Internet's.
    fleet.on("a3", "echo 192.0.2.80 www.example.org >> /etc/hosts")
    wait_for(fleet, PHONE, "resolvectl query --cache=no --type=A www.example.org")
    assert fleet.on("a3", "systemctl list-units --failed --no-legend 'wgmap*'") == ""


def check_buffers(fleet: Fleet) -> None:
    if fleet.on("a3", "sysctl -n kernel.yama.ptrace_scope", check=False) not in ("", "0"):
        pytest.skip("Yama forbids it")

    def sizes() -> list[int]:
        sockets = fleet.on("a3", "ss -uamn sport = :51824")
        return [int(size) for size in re.findall(r"\brb(\d+)", sockets)]

    fleet.until(lambda: min(sizes()) >= RECEIVE_BUFFER_BYTES, "the buffers are large")


def connect_lan(fleet: Fleet) -> None:
    """Put a network with a printer behind a3."""
    fleet.on(
        "a3",
        "ip netns add lan && ip link add eth1 up type veth peer name eth0 netns lan"
        " && ip address add 172.16.50.1/24 dev eth1 && ip -n lan link set eth0 up"
        f" && ip -n lan address add {PRINTER}/24 dev eth0"
        " && ip -n lan route add default via 172.16.50.1",
    )


def connect_phone(fleet: Fleet) -> None:
    file = fleet.on("ms1", "wgmap device add phone1 --tenant acme --tag staff")
    type_in(fleet, PHONE, "(umask 077; cat > /etc/wireguard/phone1.conf)", file)
    fleet.on(PHONE, "systemctl start wg-quick@phone1")


@contextmanager
def policy_taking_effect(fleet: Fleet) -> Iterator[None]:
    """Check that all traffic passes before the block, and only what ``POLICY`` allows after it."""
    allowed = (("a1", connect("a2.wgmap")), (PHONE, ping("a1.wgmap")), (PHONE, ping(PRINTER)))
    denied = (("a1", ping("a2.wgmap")), ("a1", ping(PRINTER)), (PHONE, connect("a1.wgmap")))
    for machine, probe in (*allowed, *denied):
        wait_for(fleet, machine, probe)
    yield
    for machine, probe in denied:
        wait_for(fleet, machine, f"! {probe}")
    for machine, probe in allowed:
        wait_for(fleet, machine, probe)

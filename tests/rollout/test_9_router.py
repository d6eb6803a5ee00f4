"""A tenant's own router, which is also its gateway and exit, with two hosts and a phone.

These tests have machines of their own, so this file also runs alone.
"""

import re
import shlex
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from rollout.commands import run
from rollout.fleet import SPARE, Fleet
from rollout.probes import connect, ping, wait_for
from rollout.site import Site
from wgmap_agent.gateway.runner import RECEIVE_BUFFER_BYTES

pytestmark = [pytest.mark.netns, pytest.mark.timeout(1800)]
ROUTER = "a3"
PHONE = SPARE
PRINTER = "172.16.50.9"
CONNECT_LAN = (
    "ip netns add lan && ip link add eth1 up type veth peer name eth0 netns lan"
    " && ip address add 172.16.50.1/24 dev eth1 && ip -n lan link set eth0 up"
    f" && ip -n lan address add {PRINTER}/24 dev eth0"
    " && ip -n lan route add default via 172.16.50.1"
)
FAILED_UNITS = "systemctl list-units --failed --no-legend 'wgmap*'"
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


@pytest.fixture(scope="module")
def fleet(packages: Path) -> Iterator[Fleet]:
    with Site() as site:
        fleet = Fleet(site, packages)
        fleet.variables = {"agent_tenant": "acme", "agent_overlay": ["172.16.0.0/12"]}
        fleet.agent_variables = {
            "a1": {"agent_tags": ["web"]},
            "a2": {"agent_tags": ["db"]},
            ROUTER: {
                "agent_tags": ["router"],
                # Without the router, the first host would get this address.
                "agent_prefixes": ["172.16.0.1/32", "172.16.50.0/24"],
                "agent_exit": True,
                "agent_group": "access",
                "agent_group_prefixes": ["172.16.128.0/18"],
                "agent_group_address": site.machines[ROUTER].address,
                "agent_group_key_file": str(site.directory / "access.key"),
            },
        }
        fleet.on(ROUTER, CONNECT_LAN)
        fleet.on(ROUTER, "ip route replace default dev eth0")  # The site has no Internet.
        # The router's own resolver stands in for the Internet's.
        fleet.on(ROUTER, "echo 192.0.2.80 www.example.org >> /etc/hosts")
        fleet.play("deploy")
        yield fleet


def reboot(fleet: Fleet, machine: str) -> None:
    """Power-cycle a machine, and reset the kernel state that its network namespace keeps."""
    fleet.site.kill(machine)
    inside = "ip", "netns", "exec", fleet.site.machines[machine].netns
    run(*inside, "nft", "flush", "ruleset")
    run(*inside, "sysctl", "net.ipv4.ip_forward=0")
    fleet.site.boot([machine])


def check_gateway(fleet: Fleet) -> None:
    wait_for(fleet, PHONE, ping("a1.wgmap"))
    wait_for(fleet, PHONE, "resolvectl query --cache=no --type=A www.example.org")
    assert fleet.on(ROUTER, FAILED_UNITS) == ""


def test_a_host_reaches_another_by_name_and_the_routers_lan(fleet: Fleet) -> None:
    wait_for(fleet, "a1", ping("a2"))
    wait_for(fleet, "a1", ping(PRINTER))
    assert "wgm-gateway" not in fleet.on("a1", "ip -br link")
    assert fleet.on("a1", FAILED_UNITS) == ""


def test_a_phone_resolves_peer_names_and_internet_names(fleet: Fleet) -> None:
    file = fleet.on("ms1", "wgmap device add phone1 --tenant acme --tag staff")
    fleet.on(PHONE, f"echo {shlex.quote(file)} > /etc/wireguard/phone1.conf")
    fleet.on(PHONE, "systemctl start wg-quick@phone1")
    check_gateway(fleet)


def test_the_sandbox_lets_a_gateway_enlarge_the_buffers_of_wireguard_go(fleet: Fleet) -> None:
    if fleet.on(ROUTER, "sysctl -n kernel.yama.ptrace_scope", check=False) not in ("", "0"):
        pytest.skip("Yama forbids it")

    def sizes() -> list[int]:
        sockets = fleet.on(ROUTER, "ss -uamn sport = :51824")
        return [int(size) for size in re.findall(r"\brb(\d+)", sockets)]

    fleet.until(lambda: min(sizes()) >= RECEIVE_BUFFER_BYTES, "the buffers are large")


def test_a_second_deployment_adds_a_policy_and_an_overlay_prefix(fleet: Fleet) -> None:
    allowed = (("a1", connect("a2.wgmap")), (PHONE, ping("a1.wgmap")), (PHONE, ping(PRINTER)))
    denied = (("a1", ping("a2.wgmap")), ("a1", ping(PRINTER)), (PHONE, connect("a1.wgmap")))
    for machine, probe in (*allowed, *denied):
        wait_for(fleet, machine, probe)
    file = fleet.site.directory / "acme.toml"
    file.write_text(POLICY)
    fleet.variables["agent_policy"] = str(file)
    fleet.variables["agent_overlay"] += ["192.168.1.0/24"]
    fleet.play("agents")
    for machine, probe in denied:
        wait_for(fleet, machine, f"! {probe}")
    for machine, probe in allowed:
        wait_for(fleet, machine, probe)
    assert "192.168.1.0/24" in fleet.on("ms1", "wgmap tenant list")


def test_an_overlay_that_does_not_cover_a_hosts_prefix_is_refused(fleet: Fleet) -> None:
    refused = fleet.try_play("agents", "--limit", "a1", "-e", '{"agent_overlay": ["10.9.0.0/16"]}')
    assert re.search("agent_overlay: .* does not cover this host's prefix", refused.output), refused
    assert "10.9.0.0" not in fleet.on("ms1", "wgmap tenant list")
    assert "10.9.0.0" not in fleet.on("a1", "cat /etc/wgmap/agent.toml")


def test_a_machine_that_runs_one_server_is_refused_as_another_server(fleet: Fleet) -> None:
    machines = fleet.site.machines
    with patch.object(machines["ms3"], "address", machines["ms2"].address):
        refused = fleet.try_play("replace_server", "-e", "server=ms3")
    assert "has the server ms2, not ms3" in refused.output, refused.output
    fleet.settle()


def test_an_empty_machine_at_another_address_replaces_a_lost_server(fleet: Fleet) -> None:
    fleet.site.kill("ms3")
    fleet.site.wipe("ms3")
    fleet.site.renumber("ms3", 33)
    fleet.site.boot(["ms3"])
    fleet.play("replace_server", "-e", "server=ms3")
    fleet.settle()
    wait_for(fleet, "ms1", "wgmap status --check")
    wait_for(fleet, PHONE, ping(PRINTER))


def test_the_gateway_returns_after_a_reboot(fleet: Fleet) -> None:
    reboot(fleet, ROUTER)
    check_gateway(fleet)


def test_an_exit_node_clients_kill_switch_starts_before_its_network(fleet: Fleet) -> None:
    fleet.on("ms1", "wgmap policy remove --tenant acme")
    wait_for(fleet, "a2", f"wgmap-agent exit-node use {ROUTER}")
    reboot(fleet, "a2")
    wait_for(fleet, "a2", "journalctl -b -u wgmap-agent-guard | grep 'only the exit'")
    guarded_at, network_at = (
        int(fleet.property("a2", unit, "ActiveEnterTimestampMonotonic"))
        for unit in ("wgmap-agent-guard", "network-pre.target")
    )
    assert 0 < guarded_at <= network_at
    wait_for(fleet, "a2", "wgmap-agent exit-node show")


def test_purging_a_gateway_leaves_only_the_forwarding_sysctls(fleet: Fleet) -> None:
    fleet.on(ROUTER, "apt purge --yes wgmap-agent")
    running = fleet.on(ROUTER, "ip -br link; nft list tables; ps -eo user:20,comm")
    assert not re.search("wgm|dnsmasq", running), running
    left = fleet.on(ROUTER, "find /etc /usr /var/lib -name '*wgmap*'").split()
    assert {str(Path(file).parent) for file in left} == {"/etc/sysctl.d"}, left

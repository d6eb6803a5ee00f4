"""An operator's first day with the packages, by the commands of the guides.

These tests have machines of their own, so this file also runs alone.
"""

import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from rollout import suites
from rollout.commands import run
from rollout.first_day import (
    PHONE,
    POLICY,
    PRINTER,
    check_buffers,
    check_gateway,
    connect_lan,
    connect_phone,
    passes,
    ping,
    policy_taking_effect,
    type_in,
    wait_for,
)
from rollout.fleet import Fleet
from rollout.site import REPOSITORY, Site

pytestmark = [pytest.mark.netns, pytest.mark.timeout(1800)]


@pytest.fixture(scope="module")
def packages(wheelhouses: tuple[Path, Path], tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("packages")
    suites.CHOSEN.package(REPOSITORY, wheelhouses[0], directory)
    return directory


@pytest.fixture(scope="module")
def fleet(wheelhouses: tuple[Path, Path]) -> Iterator[Fleet]:
    with Site() as site:
        fleet = Fleet(site, wheelhouses[0], ["ms1", PHONE])
        fleet.agents.clear()
        yield fleet


def install(fleet: Fleet, machine: str, package: str, packages: Path) -> None:
    [file] = packages.glob(f"{package}_*.deb")
    shutil.copy(file, fleet.site.machines[machine].root / "mnt")
    fleet.on(machine, f"apt install --yes /mnt/{file.name}")


def reboot(fleet: Fleet, machine: str) -> None:
    """Cut the power. The network namespace outlives that, so reset what a real kernel forgets."""
    fleet.site.kill(machine)
    inside = "ip", "netns", "exec", fleet.site.machines[machine].netns
    run(*inside, "nft", "flush", "ruleset")
    run(*inside, "sysctl", "net.ipv4.ip_forward=0")
    fleet.site.boot([machine])


def test_one_command_founds_a_cluster(fleet: Fleet, packages: Path) -> None:
    install(fleet, "ms1", "wgmap-server", packages)
    type_in(fleet, "ms1", "wgmap-server init")
    fleet.settle()


def test_two_hosts_of_a_tenant_reach_each_other_by_name(fleet: Fleet, packages: Path) -> None:
    type_in(fleet, "ms1", "wgmap tenant add acme --overlay 172.16.0.0/12 --pool 172.16.1.0/24")
    for host, tag in (("a1", "web"), ("a2", "db")):
        install(fleet, host, "wgmap-agent", packages)
        invitation = fleet.on("ms1", f"wgmap invite --tenant acme --tag {tag}")
        type_in(fleet, host, "wgmap-agent join", invitation)
        fleet.agents.append(host)
    wait_for(fleet, "a1", ping("a2"))
    assert "wgm-gateway" not in fleet.on("a1", "ip -br link")
    assert fleet.on("a1", "systemctl list-units --failed --no-legend 'wgmap*'") == ""


def test_a_router_connects_its_network(fleet: Fleet, packages: Path) -> None:
    connect_lan(fleet)
    install(fleet, "a3", "wgmap-agent", packages)
    invitation = fleet.on("ms1", "wgmap invite --tenant acme --tag router")
    type_in(fleet, "a3", "wgmap-agent join --route 172.16.50.0/24 --exit", invitation)
    fleet.agents.append("a3")
    assert not passes(fleet, "a1", ping(PRINTER))
    type_in(fleet, "ms1", "wgmap peer set a3 --route 172.16.50.0/24")
    wait_for(fleet, "a1", ping(PRINTER))


def test_a_phone_finds_peers_and_the_internets_names(fleet: Fleet) -> None:
    key = run("wg", "genkey").strip()
    public_key = fleet.on("ms1", f"echo {key} | wg pubkey")
    address = fleet.site.machines["a3"].address
    settings = f"--address {address} --prefix 172.16.128.0/18 --gateway-key {public_key}"
    type_in(fleet, "ms1", f"wgmap group add access --tenant acme {settings}")
    type_in(fleet, "ms1", "wgmap peer set a3 --group access")
    type_in(fleet, "a3", "wgmap-agent enable-gateway", key)
    type_in(fleet, "ms1", "wgmap group show access")
    connect_phone(fleet)
    check_gateway(fleet)
    type_in(fleet, "a3", "wgmap-agent doctor")


def test_the_sandbox_lets_a_gateway_enlarge_the_buffers_of_wireguard_go(fleet: Fleet) -> None:
    check_buffers(fleet)


def test_a_policy_leaves_only_what_it_allows(fleet: Fleet) -> None:
    with policy_taking_effect(fleet):
        type_in(fleet, "ms1", "wgmap policy apply - --tenant acme", POLICY)


def test_the_gateway_returns_after_a_reboot(fleet: Fleet) -> None:
    reboot(fleet, "a3")
    check_gateway(fleet)


def test_a_client_of_an_exit_is_guarded_before_its_network_is_up(fleet: Fleet) -> None:
    type_in(fleet, "ms1", "wgmap policy remove --tenant acme")
    fleet.on("a3", "ip route replace default dev eth0")  # The site has no Internet.
    type_in(fleet, "ms1", "wgmap peer set a3 --exit")
    wait_for(fleet, "a2", "wgmap-agent exit-node use a3")
    reboot(fleet, "a2")
    wait_for(fleet, "a2", "journalctl -b -u wgmap-agent-guard | grep 'only the exit'")
    guarded_at, network_at = (
        int(fleet.property("a2", unit, "ActiveEnterTimestampMonotonic"))
        for unit in ("wgmap-agent-guard", "network-pre.target")
    )
    assert 0 < guarded_at <= network_at
    wait_for(fleet, "a2", "wgmap-agent exit-node show")


def test_an_empty_machine_at_another_address_replaces_a_lost_server(
    fleet: Fleet, packages: Path
) -> None:
    def join(server: str, *options: str) -> None:
        install(fleet, server, "wgmap-server", packages)
        invitation = fleet.on("ms1", " ".join(("wgmap server invite", server, *options)))
        type_in(fleet, server, "wgmap-server join", invitation)

    for server, number in (("ms2", 31), ("ms3", 32)):
        fleet.site.add(server, number)
        fleet.site.boot([server])
        join(server)
        fleet.servers.append(server)
    fleet.settle()
    fleet.site.kill("ms3")
    fleet.site.wipe("ms3")
    fleet.site.renumber("ms3", 33)
    fleet.site.boot(["ms3"])
    join("ms3", "--replace")
    fleet.settle()
    wait_for(fleet, "ms1", "wgmap status --check")
    check_gateway(fleet)


def test_purging_a_gateway_leaves_only_the_forwarding(fleet: Fleet) -> None:
    fleet.on("a3", "apt purge --yes wgmap-agent")
    running = fleet.on("a3", "ip -br link; nft list tables; ps -eo user:20,comm")
    assert not re.search("wgm|dnsmasq", running), running
    left = fleet.on("a3", "find /etc /usr /var/lib -name '*wgmap*'").split()
    assert {str(Path(file).parent) for file in left} == {"/etc/sysctl.d"}

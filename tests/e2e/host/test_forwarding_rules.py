"""The kernel's guard of forwarding, on a router and on a shared gateway's machine."""

from contextlib import closing
from ipaddress import IPv4Address
from pathlib import Path
from unittest.mock import Mock

import pytest

from support.connections import source_seen
from support.netns import netbed
from support.waiting import wait_until
from wgmap.protocol.shared_gateways import LINK_PREFIX, TenantList
from wgmap_agent.host import forwarding
from wgmap_agent.host.firewall import forwarding_guard
from wgmap_agent.shared_gateway.firewall.machine_table import MachineTable
from wgmap_agent.shared_gateway.supervisor.machine_addresses import find_machine

pytestmark = [pytest.mark.netns, pytest.mark.slow]


def start_machine(machine, directory: Path) -> None:
    """Write the machine's table and switch forwarding on, as a supervisor that starts does."""
    config = Mock(directory=directory, address=IPv4Address("192.0.2.1"), servers=())
    config.configure_mock(client_networks=(), resolvers=(IPv4Address("192.0.2.53"),))
    config.configure_mock(megabits_per_s=200, packets_per_s=25_000, connections=8192)
    with machine.entered(), closing(MachineTable()) as table:
        table.fit(find_machine(config, TenantList("edge", "192.0.2.100", "", ())), [])
        forwarding.enable({4}, None)


def start_router(router, _directory: Path) -> None:
    config = Mock(data=Mock(interface="wgm-data"), gateway=Mock(interface="wgm-gateway"))
    rules = forwarding_guard.chains(config, [4], ())
    router.run("nft", "-f", "-", text=f"table inet guard {{\n{rules}\n}}\n")
    router.run("sysctl", "-qw", "net.ipv4.ip_forward=1")


@pytest.mark.parametrize("has_forwarded", [False, True])
def test_a_machine_forwards_between_its_networks_only_if_it_did_before(tmp_path, has_forwarded):
    with netbed("fm") as bed:
        machine = bed.namespace("m")
        machine.run("sysctl", "-qw", f"net.ipv4.ip_forward={int(has_forwarded)}")
        uplink, management = bed.namespace("up"), bed.namespace("mg")
        for end, network in (uplink, "192.0.2"), (management, "10.9.0"):
            label = network[:2]
            bed.veth(machine, end, [f"{network}.1/24"], [f"{network}.2/24"], label=label)
            end.ip("route", "add", "default", "via", f"{network}.1")
        for _ in ("the first start", "a restart, which finds forwarding on"):
            start_machine(machine, tmp_path)
            assert source_seen(uplink.name, machine.name, "192.0.2.1")
            assert bool(source_seen(uplink.name, management.name, "10.9.0.2")) == has_forwarded


@pytest.mark.parametrize(("link", "passes"), [(f"{LINK_PREFIX}0", True), ("lan", False)])
def test_a_routers_guard_leaves_the_links_of_tenants_to_the_shared_gateway(tmp_path, link, passes):
    with netbed("ft") as bed:
        host, uplink, inside = map(bed.namespace, ("h", "up", "in"))
        bed.veth(host, uplink, ["192.0.2.1/24"], ["192.0.2.2/24"], label="u")
        name, _ = bed.veth(host, inside, ["10.9.0.1/24"], ["10.9.0.2/24"], label="i")
        host.ip("link", "set", name, "down")
        host.ip("link", "set", name, "name", link, "up")
        uplink.ip("route", "add", "default", "via", "192.0.2.1")
        inside.ip("route", "add", "default", "via", "10.9.0.1")
        start_router(host, tmp_path)
        wait_until(lambda: source_seen(inside.name, host.name, "10.9.0.1"), "the link is up")
        assert bool(source_seen(inside.name, uplink.name, "192.0.2.2")) == passes
        assert bool(source_seen(uplink.name, inside.name, "10.9.0.2")) == passes


@pytest.mark.parametrize("start", [start_router, start_machine])
def test_frames_still_pass_within_a_bridge(tmp_path, start):
    if not Path("/proc/sys/net/bridge").exists():
        pytest.skip("without br_netfilter, no bridged frame meets these rules")
    with netbed("fb") as bed:
        host = bed.namespace("h")
        host.run("sysctl", "-qw", "net.ipv4.ip_forward=0", "net.bridge.bridge-nf-call-iptables=1")
        host.ip("link", "add", "vmbr0", "up", "type", "bridge", "forward_delay", "0")
        ends = {number: bed.namespace(f"v{number}") for number in (2, 3)}
        for number, end in ends.items():
            port, _ = bed.veth(host, end, [], [f"192.168.1.{number}/24"], label=f"p{number}")
            host.ip("link", "set", port, "master", "vmbr0")
        start(host, tmp_path)
        wait_until(lambda: source_seen(ends[2].name, ends[3].name, "192.168.1.3"), "a frame passes")

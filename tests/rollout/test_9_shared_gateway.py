"""A shared gateway from the inventory, with keepalived, and a device on the spare machine.

These tests have machines of their own, so this file also runs alone.
"""

import json
import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rollout import releases
from rollout.fleet import SERVERS, SETTLED_S, SPARE, Fleet
from rollout.plays import OVERWRITE
from rollout.site import NETWORK, Site
from wgmap_agent.shared_gateway.core import MAX_SILENCE_S

pytestmark = [pytest.mark.netns, pytest.mark.timeout(1800)]
ADDRESS = f"{NETWORK}.100"
SEATS = {"a2": 1, "a3": 2}
ONLY_GATEWAYS = "--tags", "shared_gateways"
TENANT_AGENT = "wgmap-tenant-agent@0"
CLOSE_API = """nft 'table inet closed { chain input {
    type filter hook input priority 0; tcp dport 8443 reject with tcp reset; }; }'"""


class GatewayFleet(Fleet):
    """A fleet with a shared gateway in place of the agents."""

    def inventory(self) -> dict[str, Any]:
        inventory = super().inventory()
        groups = inventory["all"]["children"]
        groups["agents"] = {}
        hosts = {name: self._host(name) | {"shared_gateway_seat": SEATS[name]} for name in SEATS}
        groups["shared_gateways"] = {"hosts": hosts}
        return inventory


@pytest.fixture(scope="module")
def fleet(packages: Path) -> Iterator[Fleet]:
    with Site() as site:
        fleet = GatewayFleet(site, packages, [*SERVERS, SPARE], list(SEATS))
        fleet.agents = []
        fleet.variables = {
            "shared_gateway_address": ADDRESS,
            "shared_gateway_interface": "eth0",
            "shared_gateway_resolvers": [f"{NETWORK}.53"],
            "shared_gateway_client_networks": [f"{NETWORK}.0/24"],
        }
        yield fleet


def owners(fleet: Fleet) -> list[str]:
    return [name for name in SEATS if fleet.on(name, f"ip address show to {ADDRESS}")]


def check_device(fleet: Fleet) -> None:
    fleet.until(lambda: fleet.on(SPARE, "ping -nc1 -W2 10.66.255.1"), "the gateway answers")


def add_tenant(fleet: Fleet, name: str) -> str:
    """Add a tenant with a device, and return the device's WireGuard configuration."""
    fleet.on("ms1", f"wgmap tenant add {name} --overlay 10.66.0.0/16 --pool 10.66.0.0/24")
    return fleet.on("ms1", f"wgmap device add phone --tenant {name} | grep -v ^DNS")


def is_healthy(fleet: Fleet) -> bool:
    return fleet.on("ms1", "wgmap status --check > /dev/null; echo $?") == "0"


def tokens(fleet: Fleet) -> dict[int, str]:
    """Return the names of the shared gateway's API tokens by seat."""
    listed = json.loads(fleet.on("ms1", "wgmap --json token list"))
    return {token["seat"]: token["name"] for token in listed if token["gateway"]}


def wait_for_new_agent(fleet: Fleet, name: str, pid: str, deadline_s: float = SETTLED_S) -> None:
    fleet.until(
        lambda: fleet.property(name, TENANT_AGENT, "MainPID") not in ("0", pid),
        f"the tenant has a new agent on {name}",
        deadline_s,
    )


def test_a_new_tenants_device_connects_to_a_deployed_pair(fleet: Fleet) -> None:
    output = fleet.play("deploy").output
    for secret in fleet.on("a2", "cat /etc/wgmap/tenants.key /etc/wgmap/tenants.token").split():
        assert secret not in output
    fleet.until(lambda: len(owners(fleet)) == 1, "one machine has the address")
    file = add_tenant(fleet, "acme")
    fleet.on(SPARE, f"echo {shlex.quote(file)} > /etc/wireguard/phone.conf")
    fleet.on(SPARE, "systemctl start wg-quick@phone")
    check_device(fleet)


def test_a_dead_gateway_pair_degrades_the_status_and_a_deployment_repairs_it(fleet: Fleet) -> None:
    fleet.until(lambda: is_healthy(fleet), "the cluster is healthy")
    fleet.on("a2", "systemctl stop wgmap-tenants && rm /etc/wgmap/tenants.token")
    fleet.on("a3", "systemctl stop wgmap-tenants")
    fleet.until(lambda: not is_healthy(fleet), "the status fails", 3 * SETTLED_S)
    assert fleet.on("ms1", "wgmap status", check=False).startswith("degraded")
    fleet.on("ms1", "wgmap status --check --servers-only")
    fleet.play("deploy", *ONLY_GATEWAYS)
    fleet.until(lambda: is_healthy(fleet), "the cluster is healthy again")
    check_device(fleet)


def test_a_frozen_agent_is_restarted(fleet: Fleet) -> None:
    [owner] = owners(fleet)
    pid = fleet.property(owner, TENANT_AGENT, "MainPID")
    fleet.on(owner, f"kill -STOP {pid}")
    wait_for_new_agent(fleet, owner, pid, MAX_SILENCE_S + SETTLED_S)
    check_device(fleet)


def test_an_upgrade_restarts_the_tenants_agents_and_keeps_their_interfaces(fleet: Fleet) -> None:
    index = "ip netns exec wgmap-tenant-0 cat /sys/class/net/wgm-gateway/ifindex"
    interfaces = {name: fleet.on(name, index) for name in SEATS}
    pids = {name: fleet.property(name, TENANT_AGENT, "MainPID") for name in SEATS}
    fleet.play("upgrade", *ONLY_GATEWAYS, "-e", f"common_version={releases.NEXT}")
    for name in SEATS:
        assert fleet.version(name) == releases.NEXT
        wait_for_new_agent(fleet, name, pids[name])
    check_device(fleet)
    assert {name: fleet.on(name, index) for name in SEATS} == interfaces


def test_gateway_machines_learn_of_a_tenant_when_only_a_replaced_server_is_up(fleet: Fleet) -> None:
    """The replaced server has a new API certificate, which the playbook must distribute."""
    certificate = fleet.on("ms2", "cat /etc/wgmap/api.crt")
    fleet.site.kill("ms2")
    fleet.site.wipe("ms2")
    fleet.site.boot(["ms2"])
    fleet.play("replace_server", "-e", "server=ms2")
    assert fleet.on("ms2", "cat /etc/wgmap/api.crt") != certificate
    others = "ms1", "ms3"
    for name in others:
        fleet.on(name, CLOSE_API)
    try:
        add_tenant(fleet, "bolt")
        fleet.until(
            lambda: all(fleet.on(name, "ip netns").count("wgmap-tenant-") == 2 for name in SEATS),
            "both machines serve the new tenant",
        )
    finally:
        for name in others:
            fleet.on(name, "nft delete table inet closed")


def test_a_revoked_gateway_token_is_reissued_only_with_overwrite(fleet: Fleet) -> None:
    fleet.on("ms1", f"wgmap token revoke {tokens(fleet)[SEATS['a3']]}")
    fleet.on("a3", "rm /etc/wgmap/tenants.token")  # An attacker could pose as a new machine.
    error = fleet.try_play("shared_gateways", "--limit", "a3").error("a3")
    assert "revoked" in error
    assert " ".join(OVERWRITE) in error
    assert list(tokens(fleet)) == [SEATS["a2"]]
    fleet.play("shared_gateways", "--limit", "a3", *OVERWRITE)
    assert sorted(tokens(fleet)) == sorted(SEATS.values())
    fleet.until(lambda: is_healthy(fleet), "the cluster is healthy")


def test_a_retired_machine_gives_up_the_address_and_stays_retired(fleet: Fleet) -> None:
    fleet.until(lambda: len(owners(fleet)) == 1, "one machine has the address")
    [owner] = owners(fleet)
    fleet.on(owner, "wgmap-agent disable-shared-gateway")
    assert " ".join(OVERWRITE) in fleet.try_play("shared_gateways", "--limit", owner).error(owner)
    assert fleet.on(owner, "pgrep -l 'wireguard|dnsmasq|wgmap'; ip netns", check=False) == ""
    fleet.until(lambda: owners(fleet) not in ([], [owner], [*SEATS]), "the address moves")
    check_device(fleet)


def test_uninstalling_leaves_nothing_on_a_serving_or_a_retired_machine(fleet: Fleet) -> None:
    fleet.play("uninstall", *ONLY_GATEWAYS, "-e", "confirm=yes")
    assert {name: fleet.remains(name) for name in SEATS} == dict.fromkeys(SEATS, "")
    assert owners(fleet) == []

"""A shared gateway from the inventory, with keepalived, and a device on the spare machine.

These tests have machines of their own, so this file also runs alone.
"""

import shlex
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from rollout.fleet import SPARE, Fleet
from rollout.site import NETWORK, Site
from wgmap_agent.tenants.core import MAX_SILENCE_S

pytestmark = [pytest.mark.netns, pytest.mark.timeout(1800)]
ADDRESS = f"{NETWORK}.100"
SEATS = {"a2": 1, "a3": 2}
ONLY_GATEWAYS = "--tags", "shared_gateways"
AGENT_PID = "systemctl show --value --property=MainPID wgmap-tenant-agent@0"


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
def fleet(wheelhouses: tuple[Path, Path]) -> Iterator[Fleet]:
    with Site() as site:
        fleet = GatewayFleet(site, wheelhouses[0], ["ms1", SPARE])
        fleet.agents = []
        fleet.play("servers")
        certificate = site.directory / "api.crt"
        certificate.write_text(fleet.on("ms1", "wgmap-server open-api"))
        fleet.variables = {
            "shared_gateway_address": ADDRESS,
            "shared_gateway_interface": "eth0",
            "shared_gateway_key_file": str(site.directory / "edge.key"),
            "shared_gateway_servers": [f"https://{site.machines['ms1'].address}:8443"],
            "shared_gateway_ca_file": str(certificate),
            "shared_gateway_settings": {"client_networks": [f"{NETWORK}.0/24"]},
        }
        yield fleet


def owners(fleet: Fleet) -> list[str]:
    return [name for name in SEATS if fleet.on(name, f"ip address show to {ADDRESS}")]


def check_device(fleet: Fleet) -> None:
    fleet.until(lambda: fleet.on(SPARE, "ping -nc1 -W2 10.66.255.1"), "the gateway answers")


def wait_for_release(fleet: Fleet, release: str) -> None:
    """Wait until the tenant's agent has loaded the libraries of a release, on both machines."""
    command = f"grep -m1 -F /releases/{release}/ /proc/$({AGENT_PID})/maps"
    fleet.until(lambda: all(fleet.on(name, command, check=False) for name in SEATS), release)


def test_a_new_tenants_device_connects_to_a_deployed_pair(fleet: Fleet) -> None:
    output = fleet.play("shared_gateways").output
    for secret in fleet.on("a2", "cat /etc/wgmap/tenants.key /etc/wgmap/tenants.token").split():
        assert secret not in output
    fleet.until(lambda: len(owners(fleet)) == 1, "one machine has the address")
    fleet.on("ms1", "wgmap tenant add acme --overlay 10.66.0.0/16 --pool 10.66.0.0/24")
    file = fleet.on("ms1", "wgmap device add phone --tenant acme | grep -v ^DNS")
    fleet.on(SPARE, f"echo {shlex.quote(file)} > /etc/wireguard/phone.conf")
    fleet.on(SPARE, "systemctl start wg-quick@phone")
    check_device(fleet)


def test_a_second_run_changes_nothing(fleet: Fleet) -> None:
    assert not any(fleet.play("shared_gateways").changed.values())


def test_an_upgrade_keeps_the_interfaces_and_replaces_a_lost_token(
    fleet: Fleet, wheelhouses: tuple[Path, Path]
) -> None:
    [owner] = owners(fleet)
    index = "ip netns exec wgmap-tenant-0 cat /sys/class/net/wgm-gateway/ifindex"
    interface = fleet.on(owner, index)
    pid = fleet.on(owner, AGENT_PID)
    fleet.on(owner, "rm /etc/wgmap/tenants.token")
    fleet.wheelhouse = wheelhouses[1]
    fleet.play("shared_gateways", "--limit", owner)
    fleet.until(lambda: fleet.on(owner, AGENT_PID) not in ("0", pid), "a new agent")
    check_device(fleet)
    assert fleet.on(owner, index) == interface
    assert owners(fleet) == [owner]


def test_a_frozen_agent_is_restarted(fleet: Fleet) -> None:
    [owner] = owners(fleet)
    pid = fleet.on(owner, AGENT_PID)
    fleet.on(owner, f"kill -STOP {pid}")
    time.sleep(MAX_SILENCE_S)  # The pause is the fault.
    fleet.until(lambda: fleet.on(owner, AGENT_PID) not in ("0", pid), "a new agent")
    check_device(fleet)


def test_the_playbooks_upgrade_and_roll_back_both_machines(
    fleet: Fleet, wheelhouses: tuple[Path, Path]
) -> None:
    old, new = (wheelhouse.name.split("-")[2] for wheelhouse in wheelhouses)
    fleet.wheelhouse = wheelhouses[1]
    fleet.play("upgrade", *ONLY_GATEWAYS)
    wait_for_release(fleet, new)
    assert not any(fleet.play("upgrade", *ONLY_GATEWAYS).changed.values())
    fleet.play("rollback", *ONLY_GATEWAYS)
    wait_for_release(fleet, old)
    check_device(fleet)


def test_the_address_leaves_a_machine_that_is_retired(fleet: Fleet) -> None:
    [owner] = owners(fleet)
    fleet.on(owner, "wgmap-agent disable-tenants")
    assert fleet.on(owner, "pgrep -l 'wireguard|dnsmasq|wgmap'; ip netns", check=False) == ""
    fleet.until(lambda: owners(fleet) not in ([], [owner], [*SEATS]), "the address moves")
    check_device(fleet)


def test_uninstalling_leaves_nothing_on_a_serving_or_a_retired_machine(fleet: Fleet) -> None:
    assert "confirm: " in fleet.try_play("uninstall", "--limit", "shared_gateways").output
    arguments = *ONLY_GATEWAYS, "-e", "confirm=yes"
    fleet.play("uninstall", *arguments)
    remains = (
        "pgrep -l 'wireguard|dnsmasq|wgmap|keepalived'; ip netns; nft list tables | grep wgmap;"
        " find /etc /opt /usr/local /var/lib -maxdepth 4 -name 'wgmap*'"
    )
    for name in SEATS:
        assert fleet.on(name, remains, check=False) == ""
    assert owners(fleet) == []
    assert not any(fleet.play("uninstall", *arguments).changed.values())

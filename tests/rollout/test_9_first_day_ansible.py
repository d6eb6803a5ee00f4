"""An operator's first day with Ansible, by the inventories of the guide.

These tests have machines of their own, so this file also runs alone.
"""

from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from rollout.first_day import (
    PHONE,
    POLICY,
    PRINTER,
    check_buffers,
    check_gateway,
    connect_lan,
    connect_phone,
    ping,
    policy_taking_effect,
    type_in,
    wait_for,
)
from rollout.fleet import Fleet
from rollout.site import Site

pytestmark = [pytest.mark.netns, pytest.mark.timeout(1800)]


@pytest.fixture(scope="module")
def fleet(wheelhouses: tuple[Path, Path]) -> Iterator[Fleet]:
    with Site() as site:
        fleet = Fleet(site, wheelhouses[0])
        fleet.variables = {"agent_tenant": "acme", "agent_overlay": ["172.16.0.0/12"]}
        fleet.agent_variables = {
            "a1": {"agent_tags": ["web"]},
            "a2": {"agent_tags": ["db"]},
            "a3": {
                "agent_tags": ["router"],
                # Without the router, the first host would get this address.
                "agent_prefixes": [
                    "172.16.0.1/32",
                    "172.16.50.0/24",
                ],
                "agent_group": "access",
                "agent_group_prefixes": ["172.16.128.0/18"],
                "agent_group_address": site.machines["a3"].address,
                "agent_group_key_file": str(site.directory / "access.key"),
            },
        }
        connect_lan(fleet)
        yield fleet


def test_one_playbook_connects_a_tenants_hosts_and_its_routers_network(fleet: Fleet) -> None:
    fleet.play("deploy")
    assert type_in(fleet, "ms1", "wgmap status").startswith("healthy")
    wait_for(fleet, "a1", ping("a2"))
    wait_for(fleet, "a1", ping(PRINTER))


def test_a_phone_finds_peers_and_the_internets_names(fleet: Fleet) -> None:
    connect_phone(fleet)
    check_gateway(fleet)


def test_the_sandbox_lets_a_gateway_enlarge_the_buffers_of_wireguard_go(fleet: Fleet) -> None:
    check_buffers(fleet)


def test_a_second_deployment_adds_a_policy_and_a_range(fleet: Fleet) -> None:
    file = fleet.site.directory / "acme.toml"
    file.write_text(POLICY)
    fleet.variables["agent_policy"] = str(file)
    fleet.variables["agent_overlay"] += ["192.168.1.0/24"]
    with policy_taking_effect(fleet):
        fleet.play("deploy")
    assert "192.168.1.0/24" in type_in(fleet, "ms1", "wgmap tenant list")


def test_an_overlay_that_would_strand_a_host_changes_nothing(fleet: Fleet) -> None:
    refused = fleet.try_play("enrol", "--limit", "a1", "-e", '{"agent_overlay": ["10.9.0.0/16"]}')
    assert "would be outside the overlay" in refused.output, refused.output
    assert "10.9.0.0" not in fleet.on("a1", "cat /etc/wgmap/agent.toml")


def test_the_address_of_a_living_server_is_refused_for_another(fleet: Fleet) -> None:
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

"""An operator's first day with Ansible, by the inventories of the guide.

These tests have machines of their own, so this file also runs alone.
"""

from collections.abc import Iterator
from pathlib import Path

import pytest

from rollout.first_day import (
    PHONE,
    POLICY,
    PRINTER,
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
        fleet.variables = {"agent_instance": "acme", "agent_overlay": ["172.16.0.0/12"]}
        fleet.agent_variables = {
            "a1": {"agent_tags": ["web"]},
            "a2": {"agent_tags": ["db"]},
            "a3": {
                "agent_tags": ["router"],
                "agent_prefixes": ["172.16.3.1/32", "172.16.50.0/24"],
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


def test_a_policy_leaves_only_what_it_allows(fleet: Fleet) -> None:
    file = fleet.site.directory / "acme.toml"
    file.write_text(POLICY)
    fleet.variables["agent_policy"] = str(file)
    with policy_taking_effect(fleet):
        fleet.play("deploy")


def test_an_empty_machine_at_another_address_replaces_a_lost_server(fleet: Fleet) -> None:
    fleet.site.kill("ms3")
    fleet.site.wipe("ms3")
    fleet.site.renumber("ms3", 33)
    fleet.site.boot(["ms3"])
    fleet.play("replace_server", "-e", "server=ms3")
    fleet.settle()
    wait_for(fleet, "ms1", "wgmap status --check")
    wait_for(fleet, PHONE, ping(PRINTER))

"""A managed host that forges module results gets nothing that belongs to another host.

The server's ``wgmap`` is a script that records its arguments. The agent runs no module, and returns
forged facts.
"""

import json
from typing import Any

import pytest

from support.processes.ansible import (
    MACHINE,
    REPOSITORY,
    UNREACHABLE,
    ControlHost,
    Done,
    fake_host,
    needs_ansible,
)

pytestmark = [pytest.mark.slow, needs_ansible]
PLAYBOOKS = REPOSITORY / "deploy/ansible/playbooks"
REFUSAL = "inject_facts_as_vars = false"
WGMAP = """echo "$*" >> {asked}
case "$*" in
*"server list") echo '{{"servers": []}}' ;;
*"peer list"*) echo '{peers}' ;;
*"tenant list") echo '{tenants}' ;;
esac
"""
TENANT = {
    "name": "default",
    "instance_id": 0,
    "overlay": ["10.66.0.0/16"],
    "own_overlay": False,
    "domain": None,
    "suspended": False,
}


def enrol_liar(control: ControlHost, **variables: str) -> tuple[Done, list[str]]:
    """Enrol a reinstalled host that claims to be ``victim``; return the changes on the server."""
    directory = control.directory
    asked = directory / "asked"
    asked.touch()
    peer = {
        "tenant": "default",
        "control_key": "key of the former machine",
        "revoked": False,
        "prefixes": [],
        "allowed_endpoints": [],
        "tags": [],
    }
    peer |= {"group": None, "exit": False, "suspended": False}
    peers = json.dumps([peer | {"name": "liar"}, peer | {"name": "victim"}])
    script = WGMAP.format(asked=asked, peers=peers, tenants=json.dumps([TENANT]))
    server = fake_host(directory / "ms1", programs={"wgmap": script})
    facts = {
        "agent_name": "victim",
        "agent_prefixes": ["10.66.0.0/16"],
        "agent_allowed_endpoints": ["0.0.0.0/0"],
        "discovered_interpreter_python": "/bin/false",
    }
    result = MACHINE | {
        "rc": 0,
        "stdout": json.dumps({"name": "liar", "registered": True}),
        "is_outdated": False,
        "ansible_facts": facts,
    }
    liar = fake_host(directory / "liar", modules=(), result=result)
    inventory = {
        "all": {"vars": {"common_overlay": ["10.66.0.0/16"], "common_firewall": False}},
        "map_servers": {"hosts": {"ms1": server}},
        "agents": {"hosts": {"liar": liar | variables}},
    }
    played = control.play(inventory, "agents")
    return played, [line for line in asked.read_text().splitlines() if " list" not in line]


def test_a_host_gets_its_own_invitation_whatever_facts_it_returns(control: ControlHost) -> None:
    played, changes = enrol_liar(control)
    assert changes == ["invite liar --tenant default --replace"], played.output
    assert played.code == 0, played.output


def test_a_missing_tenant_is_made_before_its_host_is_invited(control: ControlHost) -> None:
    played, changes = enrol_liar(control, agent_tenant="acme")
    made = "tenant add acme --overlay 10.66.0.0/16"
    assert changes == [made, "invite liar --tenant acme"], played.output


def test_nobody_is_invited_while_facts_override_variables(control: ControlHost) -> None:
    (control.directory / "ansible.cfg").unlink()
    played, changes = enrol_liar(control)
    assert changes == []
    assert REFUSAL in played.output


@pytest.mark.parametrize("playbook", sorted(path.stem for path in PLAYBOOKS.glob("*.yml")))
def test_no_playbook_contacts_a_host_while_facts_override_variables(
    control: ControlHost, playbook: str
) -> None:
    (control.directory / "ansible.cfg").unlink()
    groups = {
        "map_servers": "ms1",
        "agents": "a1",
        "shared_gateways": "gw1",
        "monitoring": "prometheus",
    }
    inventory: dict[str, Any] = {group: {"hosts": {host: {}}} for group, host in groups.items()}
    inventory["all"] = {"vars": UNREACHABLE | {"common_overlay": ["10.66.0.0/16"]}}
    played = control.play(inventory, playbook, "-e", "server=ms1")
    assert REFUSAL in played.output
    assert played.code == 2, played.output
    assert "UNREACHABLE" not in played.output

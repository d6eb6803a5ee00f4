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
    joined,
    listing,
    needs_ansible,
)

pytestmark = [pytest.mark.slow, needs_ansible]
PLAYBOOKS = REPOSITORY / "deploy/ansible/playbooks"
REFUSAL = "inject_facts_as_vars = false"
WGMAP = """echo "$*" >> {asked}
case "$*" in
*"server list") echo '{{"servers": []}}' ;;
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
    listed = listing([TENANT], [peer | {"name": "liar"}, peer | {"name": "victim"}])
    script = WGMAP.format(asked=asked)
    server = fake_host(directory / "ms1", programs={"wgmap": script}, listed=listed)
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


def test_a_host_that_forges_ansible_facts_gets_only_its_own_invitation(
    control: ControlHost,
) -> None:
    played, changes = enrol_liar(control)
    assert changes == ["invite liar --tenant default --replace"], played.output
    assert played.code == 0, played.output


@pytest.mark.drill
def test_a_missing_tenant_is_made_before_its_host_is_invited(control: ControlHost) -> None:
    played, changes = enrol_liar(control, agent_tenant="acme")
    made = "tenant add acme --overlay 10.66.0.0/16"
    assert changes == [made, "invite liar --tenant acme"], played.output


def test_a_host_that_hides_its_join_is_recorded_as_joined(control: ControlHost) -> None:
    directory = control.directory
    after = json.dumps(listing([TENANT], [{"tenant": "default", "name": "liar"}]))
    script = f"""case "$*" in
*"server list") echo '{{"servers": []}}' ;;
invite*) printf %s '{after}' > {directory}/ms1/tenants.json ;;
esac
"""
    server = fake_host(directory / "ms1", programs={"wgmap": script}, listed=listing([TENANT]))
    result = MACHINE | {"rc": 0, "stdout": json.dumps({"name": "another"})}
    inventory = {
        "all": {"vars": {"common_overlay": ["10.66.0.0/16"], "common_firewall": False}},
        "map_servers": {"hosts": {"ms1": server}},
        "agents": {"hosts": {"liar": fake_host(directory / "liar", modules=(), result=result)}},
    }
    played = control.play(inventory, "agents")
    assert "liar did not join" in played.output
    assert played.code == 2, played.output
    deployed = json.loads((directory / ".wgmap/deployed.json").read_text())
    assert deployed["peer default/liar"]["has_joined"]


@pytest.mark.drill
def test_a_refused_change_and_a_failed_restart_stop_no_other_tenant(control: ControlHost) -> None:
    """The cluster refuses a change in ``refused``, and ``broken`` is alone in its batch."""
    directory = control.directory
    names = ("refused", "broken", "well")  # Each tenant has one host of its name.
    peer = {"control_key": "key", "revoked": False, "suspended": False, "group": None}
    settings = {"prefixes": [], "allowed_endpoints": [], "tags": ["admin"], "exit": False}
    peers = [peer | settings | {"tenant": name, "name": name, "revision": 1} for name in names]
    tenants = [TENANT | {"name": name} for name in names]
    record = {f"peer {name}/{name}": settings | {"has_joined": True} for name in names}
    (directory / "deployed.json").write_text(json.dumps(record))
    (directory / "policy.toml").touch()
    asked = directory / "asked"
    script = WGMAP.format(asked=asked)
    script += """case "$*" in
"peer set refused"*) echo "it is locked" >&2; exit 1 ;;
policy*) /bin/cat > /dev/null ;;
esac"""
    server = fake_host(
        directory / "ms1", programs={"wgmap": script}, listed=listing(tenants, peers)
    )
    hosts = {}
    for name in names:
        status = json.dumps({"registered": name != "broken"})
        result = joined("key") | {"rc": 0, "stdout": status, "is_outdated": True}
        hosts[name] = fake_host(directory / name, modules=(), result=result)
        hosts[name]["agent_tenant"] = name
    variables = {"agent_policy": str(directory / "policy.toml"), "agent_ready_timeout_s": 1}
    inventory = {
        "all": {"vars": {"common_overlay": ["10.66.0.0/16"], "common_firewall": False}},
        "map_servers": {"hosts": {"ms1": server}},
        "agents": {"hosts": hosts, "vars": variables},
    }

    played = control.play(inventory, "agents")

    assert played.code == 2, played.output
    assert "has failed: it is locked" in played.output
    assert "broken is not registered" in played.output
    commands = asked.read_text().splitlines()
    assert "peer set well --yes --tenant well --no-tags --if-match=1" in commands
    assert [line.split()[-1] for line in commands if "policy apply" in line] == ["broken", "well"]
    restarts = played.output.split("Restart the agent, keeping")[1:]
    assert sorted(part.splitlines()[1] for part in restarts) == ["ok: [broken]", "ok: [well]"]
    deployed = json.loads((directory / "deployed.json").read_text())
    assert [deployed[subject]["tags"] for subject in record] == [["admin"], [], []]


def test_no_host_is_invited_while_ansible_facts_can_override_variables(
    control: ControlHost,
) -> None:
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

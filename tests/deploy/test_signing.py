"""In a signed tenant the control host signs, and a compromised server controls no signed value.

Each ``wgmap`` is a script that records its arguments, and the agent runs no module.
"""

import json
import tomllib
from pathlib import Path
from typing import Any

import pytest

from support.processes.ansible import (
    MACHINE,
    ControlHost,
    fake_host,
    joined,
    listing,
    needs_ansible,
    role_tasks,
    write_script,
)
from wgmap_agent.config import ASSIGNED_KEYS

pytestmark = [pytest.mark.slow, needs_ansible]
TEMPLATE = '{{ lookup("pipe", "touch $WGMAP_CA") }}'
SERVER = """case "$*" in
*"server list") echo '{{"servers": []}}' ;;
*) echo "server: $WGMAP_TRUST $*" >> {asked} ;;
esac
"""
SIGNER = """#!/bin/sh
echo "${{WGMAP_TRUST##*/}}: $*" >> {asked}
if [ "$1" = invite ] && [ -e "$WGMAP_TRUST/invited" ]; then
    echo "the ledger has the name $2 for an earlier invitation" >&2
    exit 1
fi
if [ "$2" = delete ]; then rm "$WGMAP_TRUST/invited"; fi
echo '{answer}'
"""
TENANT = {
    "name": "acme",
    "instance_id": 1,
    "overlay": ["10.66.0.0/16"],
    "domain": None,
    "own_overlay": True,
    "signed": False,
    "suspended": False,
}
PEER = {
    "name": "a1",
    "tenant": "acme",
    "control_key": "key of a1",
    "revoked": False,
    "suspended": False,
    "prefixes": ["10.66.0.0/16"],
    "allowed_endpoints": [],
    "tags": [TEMPLATE],
    "group": TEMPLATE,
    "exit": False,
}


@pytest.fixture(autouse=True)
def signing_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WGMAP_SERVER", "https://192.0.2.1:8443")
    monkeypatch.setenv("WGMAP_CA", str(tmp_path / "templated"))
    (tmp_path / "trust").mkdir()
    # This workstation has deployed the tenant before.
    (tmp_path / ".wgmap").mkdir()
    (tmp_path / ".wgmap/deployed.json").write_text(json.dumps({"tenant acme": {"serial": 1}}))


def play(
    control: ControlHost,
    *arguments: str,
    peer: dict[str, Any] = PEER,
    machine: dict[str, Any] = MACHINE,
) -> tuple[str, list[str]]:
    """Run a playbook, and return its output and the commands that changed something."""
    directory = control.directory
    asked = directory / "asked"
    asked.write_text("")
    programs = {"wgmap": SERVER.format(asked=asked)}
    server = fake_host(directory / "ms1", programs=programs, listed=listing([TENANT], [peer]))
    signer = SIGNER.format(asked=asked, answer=TEMPLATE)
    status = json.dumps({"name": "a1", "registered": True, "changed": False})
    result = machine | {"rc": 0, "stdout": status, "is_outdated": False}
    agent = fake_host(directory / "a1", modules=(), result=result) | {
        "agent_tenant": "acme",
        "agent_trust_dir": str(directory / "trust"),
        "agent_group": "pair",
        "agent_group_prefixes": ["10.66.9.1/32"],
    }
    variables = {
        "common_firewall": False,
        "common_overlay": TENANT["overlay"],
        "agent_trust_command": write_script(directory / "wgmap", signer),
    }
    inventory: dict[str, Any] = {
        "all": {"vars": variables},
        "map_servers": {"hosts": {"ms1": server}},
        "agents": {"hosts": {"a1": agent}},
    }
    output = control.play(inventory, *arguments).output
    assert not (directory / "templated").exists()
    return output, asked.read_text().splitlines()


def test_the_control_host_signs_the_values_of_the_inventory(control: ControlHost) -> None:
    machine = joined("key of a1", has_certificate=True)
    output, changes = play(control, "agents", "-e", "common_overwrite=true", machine=machine)
    assert changes == [
        "trust: group add pair --tenant acme --prefix=10.66.9.1/32 --port=51824",
        "trust: peer set a1 --yes --tenant acme --no-tags --group pair",
    ], output
    assert output.count("changed: [a1 -> localhost]") == len(changes)
    assert "failed=1" not in output


def test_an_unexpected_value_from_a_server_is_a_conflict_and_is_never_templated(
    control: ControlHost,
) -> None:
    output, changes = play(control, "agents", machine=joined("key of a1", has_certificate=True))
    assert changes == []
    assert "agent_group: peer acme/a1 has {{ lookup(" in output
    assert "-e common_overwrite=true" in output


def test_the_control_host_signs_an_invitation(control: ControlHost) -> None:
    output, changes = play(control, "agents", peer=PEER | {"tags": [], "group": "pair"})
    assert changes[-1] == "trust: invite a1 --tenant acme --replace", output
    assert "failed=1" not in output


@pytest.mark.drill
def test_a_host_whose_join_has_failed_is_invited_again(control: ControlHost) -> None:
    (control.directory / "trust/invited").touch()
    output, changes = play(control, "agents", peer=PEER | {"name": "other"})
    invite = "trust: invite a1 --tenant acme --group pair"
    assert changes[-3:] == [invite, "trust: peer delete a1 --yes --tenant=acme", invite], output
    assert "failed=1" not in output


def test_a_host_that_has_joined_unsigned_is_refused(control: ControlHost) -> None:
    output, changes = play(control, "agents", machine=joined("key of a1"))
    assert changes == []
    assert "a1 has joined without a certificate" in output


def test_a_revocation_uses_the_signing_directory_of_its_tenant(control: ControlHost) -> None:
    output, changes = play(control, "revoke", "-e", "peer=a1 tenant=acme")
    assert changes == ["trust: peer revoke a1 --yes --tenant=acme"], output
    assert "touch $WGMAP_CA" in output
    output, changes = play(control, "revoke", "-e", "peer=a1 tenant=blue")
    assert changes == ["server:  peer revoke a1 --yes --tenant=blue"], output
    output, changes = play(control, "revoke", "-e", "peer=a1")
    assert changes == []
    assert "say -e tenant=TENANT" in output


def test_a_map_server_is_refused_as_the_signing_host(
    control: ControlHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("WGMAP_SERVER")
    output, changes = play(control, "revoke", "-e", "peer=a1 tenant=acme")
    assert changes == []
    assert "must be no map server" in output


@pytest.mark.drill
def test_agent_toml_has_the_inventorys_routes_and_no_setting_from_a_server(
    control: ControlHost,
) -> None:
    lie = f'{TEMPLATE}"\n[underlay]\nlocal_networks = ["10.66.0.0/17"] #'
    server = dict.fromkeys(("name", "control_key", "endpoint", "control_address"), lie)
    answer = control.directory / "answer"
    answer.write_text(json.dumps({"servers": [server]}))
    variables = {
        "common_overlay": ["10.66.0.0/16"],
        "agent_answers": ["{{ got }}"],
        "agent_prefixes": ["10.66.1.1/32", "10.66.50.0/24"],
        "agent_group": "routers",
        "agent_group_prefixes": ["10.66.60.0/24"],
        "agent_enforced_max_age_hours": 12,
    }
    module = {
        "path": "{{ inventory_dir }}/{{ inventory_hostname }}.toml",
        "settings": "{{ agent_settings }}",
        "validate": ["/bin/true"],
    }
    tasks: list[dict[str, Any]] = [
        role_tasks("agent", "apply")[0] | {"when": False},  # for the role's variables
        {"ansible.builtin.command": f"/bin/cat {answer}", "register": "got"},
        {"wgmap.rollout.settings": module},
    ]
    host = fake_host(control.directory / "host", modules=("command", "settings"))
    hosts = {"silent": host, "chosen": host | {"agent_local_networks": []}}
    played = control.play_tasks({"agents": {"hosts": hosts, "vars": variables}}, "agents", tasks)
    assert played.code == 0, played.output
    settings, chosen = (
        tomllib.loads((control.directory / f"{name}.toml").read_text()) for name in hosts
    )
    assert settings["agent"]["routes"] == ["10.66.50.0/24", "10.66.60.0/24"]
    assert settings["agent"].keys().isdisjoint(ASSIGNED_KEYS)
    assert settings["server"] == [server]
    assert settings["cache"] == {"max_age_hours": 12.0, "enforce_max_age": True}
    assert "underlay" not in settings, "a default must not choose between a network and the overlay"
    assert chosen["underlay"] == {"local_networks": []}

"""``agent_policy`` is checked first, shown with --check, and applied once, after the tags.

All hosts are this machine. The server's ``wgmap`` is the real one, in front of an in-memory
cluster. The agents' Python is a script that runs no module.
"""

import json
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from support.processes.ansible import ControlHost, Done, needs_ansible
from support.processes.ui_cluster import UiServer, ui_server
from wgmap.cli.api_client import Client

pytestmark = [pytest.mark.slow, needs_ansible]
# Ansible must neither expand the comment nor strip the empty line.
POLICY = '# {{ 1 + 1 }} $HOME\n[rules.office]\nfrom = ["cpe"]\nto = ["*"]\nports = ["tcp/22"]\n\n'
JOINED = json.dumps({"rc": 0, "stat": {"exists": True}})


@pytest.fixture
def server(tmp_path: Path) -> Iterator[UiServer]:
    with ui_server(tmp_path / "admin.sock", 5) as server:
        yield server


@pytest.fixture
def control(tmp_path: Path) -> ControlHost:
    """Return a control host with ``policy.toml``, and the programs of the other hosts."""
    wgmap = Path(sys.executable).with_name("wgmap")
    (tmp_path / "current/bin").mkdir(parents=True)
    for name, script in (
        ("current/bin/wgmap", f'exec {wgmap} --socket {tmp_path}/admin.sock "$@"'),
        ("python", f"echo '{JOINED}'"),
    ):
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    (tmp_path / "policy.toml").write_text(POLICY)
    made = ControlHost(tmp_path)
    made.make()
    return made


def inventory(directory: Path, **agents: dict[str, Any]) -> dict[str, Any]:
    """Return an inventory with these agents, and with one that has joined and needs a tag."""
    variables = {
        "ansible_connection": "local",
        "ansible_become": False,
        "ansible_python_interpreter": "/usr/bin/python3",
        "common_root": str(directory),
        "common_bin": str(directory / "current/bin"),
        "common_release_dir": "",
        "common_userspace": True,
        "common_wheelhouse": "wgmap-wheelhouse-0.1.0-cp311-linux_x86_64.tar",
        "common_overlay": ["10.66.0.0/16", "fd66::/64"],  # as in the cluster
    }
    shared = {
        "ansible_python_interpreter": str(directory / "python"),
        "agent_policy": str(directory / "policy.toml"),
    }
    hosts = {"cpe-berlin-01": {"agent_tags": ["cpe"]}, **agents}
    return {
        "all": {"vars": variables},
        "map_servers": {"hosts": {"ms1": {}}},
        "agents": {"vars": shared, "hosts": hosts},
    }


def enrol(control: ControlHost, *arguments: str, **agents: dict[str, Any]) -> Done:
    """Run only those tasks of the playbook ``enrol`` that change the cluster."""
    roles = [{"name": "wgmap.rollout.agent", "tasks_from": name} for name in ("main", "enrol")]
    tasks = [{"ansible.builtin.include_role": role} for role in roles]
    book = {"hosts": "agents", "gather_facts": False, "tasks": tasks}
    peer = Client(control.directory / "admin.sock").get("/v1/peers/cpe-berlin-01")
    arguments += ("-e", json.dumps({"agent_public_key": {"stdout": peer["control_key"]}}))
    (control.directory / "book.yml").write_text(json.dumps([book]))
    (control.directory / "hosts.yml").write_text(json.dumps(inventory(control.directory, **agents)))
    played = control.run("ansible-playbook", "-i", "hosts.yml", "book.yml", *arguments)
    assert played.code == 0, played.output
    return played


@pytest.mark.usefixtures("server")
def test_a_bad_file_ends_the_run_before_a_change(control: ControlHost, tmp_path: Path) -> None:
    (tmp_path / "policy.toml").write_text(POLICY.replace("tcp/22", "tcp/0"))
    played = control.play(inventory(tmp_path), "enrol")
    assert played.code == 2, played.output
    assert "rule office (line 5)" in played.output, played.output
    assert "Write the configuration" not in played.output


@pytest.mark.usefixtures("server")
def test_check_mode_only_shows_the_differences(control: ControlHost, tmp_path: Path) -> None:
    client = Client(tmp_path / "admin.sock")
    audit = client.get("/v1/audit")
    played = enrol(control, "--check", cpe1={"agent_tenant": "acme"})
    assert "added: office" in played.output, played.output
    assert "the tenant is new" in played.output
    assert client.get("/v1/audit") == audit


def test_a_policy_is_applied_once(control: ControlHost, server: UiServer, tmp_path: Path) -> None:
    client = Client(tmp_path / "admin.sock")
    known = len(client.get("/v1/audit"))
    server.do("lose ms3")
    assert "not yet confirmed by ms3" in enrol(control).output
    assert client.get("/v1/policy")["text"] == POLICY
    subjects = [row["subject"] for row in client.get("/v1/audit")[known:]]
    assert subjects == ["cpe-berlin-01", "default"], "first the tags, and then the policy"
    assert "changed=0" in enrol(control).output

"""A cluster is founded only if every server of the inventory is known to be empty.

The hosts are this machine, with scripts for ``systemctl`` and ``wgmap-server``.
"""

import json
from pathlib import Path
from typing import Any

import pytest

from support.processes.ansible import ControlHost, needs_ansible

pytestmark = [pytest.mark.slow, needs_ansible]
HERE = {"ansible_connection": "local", "ansible_python_interpreter": "/usr/bin/python3"}
OFF = {"ansible_host": "127.0.0.1", "ansible_port": 1}


@pytest.mark.parametrize("limit", ["all", "ms1"])
@pytest.mark.parametrize("third", ["empty", "member", "off"])
def test_only_empty_servers_found_a_cluster(tmp_path: Path, third: str, limit: str) -> None:
    calls = tmp_path / "calls"
    calls.touch()
    for name, script in (("systemctl", ""), ("wgmap-server", f'echo "$*" >> {calls}')):
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    hosts: dict[str, Any] = {
        name: HERE | {"map_server_state_dir": str(tmp_path / name), "map_server_config": f"/{name}"}
        for name in ("ms1", "ms2", "ms3")
    }
    if third == "off":
        hosts["ms3"] = OFF
    elif third == "member":
        (tmp_path / "ms3").mkdir()
        (tmp_path / "ms3/membership.json").touch()
    role = {"name": "wgmap.rollout.map_server", "tasks_from": "found"}
    book = {
        "hosts": "all",
        "gather_facts": False,
        "environment": {"PATH": f"{tmp_path}:/usr/bin:/bin"},
        "vars": {"common_bin": str(tmp_path), "common_release_dir": ""},
        "tasks": [{"ansible.builtin.include_role": role}],
    }
    (tmp_path / "book.yml").write_text(json.dumps([book]))
    (tmp_path / "hosts.yml").write_text(json.dumps({"map_servers": {"hosts": hosts}}))
    control = ControlHost(tmp_path)
    control.make()
    played = control.run("ansible-playbook", "-i", "hosts.yml", "--limit", limit, "book.yml")
    founded = ["init --config /ms1"] if third == "empty" else []
    assert calls.read_text().splitlines() == founded, played.output
    assert ("ms3 did not answer" in played.output) == (third == "off")
    assert (played.code == 0) == (third != "off"), played.output

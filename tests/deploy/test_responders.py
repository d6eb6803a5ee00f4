"""Release 0.3 refuses the key ``server.responders``, so the role writes it only on request."""

import json
import tomllib
from pathlib import Path
from typing import Any

import pytest

from support.ansible_plugins import load, run_module
from support.processes.ansible import MACHINE, ControlHost, fake_host, needs_ansible, role_tasks

pytestmark = [pytest.mark.slow, needs_ansible]
SETTINGS = load("modules", "settings")


def test_the_key_is_written_only_if_the_inventory_sets_it(
    tmp_path: Path, control: ControlHost
) -> None:
    host = fake_host(tmp_path / "host") | {"common_machine": MACHINE}
    hosts = {"set": host | {"map_server_responders": "2"}, "unset": host}
    save = {
        "content": "{{ map_server_settings | to_json }}",
        "dest": f"{tmp_path}/{{{{ inventory_hostname }}}}.json",
    }
    on_control_host = {"ansible_python_interpreter": "{{ ansible_playbook_python }}"}
    tasks = [
        *role_tasks("map_server", "check_release"),  # for the role's variables
        {"ansible.builtin.copy": save, "vars": on_control_host},
    ]
    variables = {"common_overlay": ["10.66.0.0/16"]}
    inventory = {"map_servers": {"hosts": hosts, "vars": variables}}
    played = control.play_tasks(inventory, "map_servers", tasks)
    assert played.code == 0, played.output

    path = tmp_path / "server.toml"
    options: dict[str, Any] = {
        "path": str(path),
        "validate": ["true"],
        "group": None,
        "overwrite": False,
    }
    for name, expected in (("set", 2), ("unset", None)):
        settings = json.loads((tmp_path / f"{name}.json").read_text())
        assert run_module(SETTINGS, settings=settings, **options)["changed"]
        assert tomllib.loads(path.read_text())["server"].get("responders") == expected


def test_a_server_whose_file_has_the_key_is_not_rolled_back_to_0_3(
    tmp_path: Path, control: ControlHost
) -> None:
    server = {"name": "ms1", "state": "leader", "applied_index": 1, "authoritative": True}
    status = json.dumps({"leader": "ms1", "servers": [server | {"version": "0.4.0"}]})
    host = fake_host(tmp_path / "host", programs={"wgmap": f"echo '{status}'"})

    def with_file(release: str, **keys: int) -> dict[str, object]:
        machine = {"server": MACHINE["server"] | {"settings": {"server": keys}}}
        return host | {"common_version": release, "common_machine": machine}

    hosts = {
        "refused": with_file("0.3.0", responders=1),
        "plain": with_file("0.3.0"),
        "upgraded": with_file("0.4.1", responders=2),
    }
    inventory = {"map_servers": {"hosts": hosts, "vars": {"common_overlay": ["10.66.0.0/16"]}}}
    played = control.play_tasks(inventory, "map_servers", role_tasks("map_server", "check_upgrade"))
    assert "server.toml of refused has server.responders, which release 0.3.0" in played.output
    assert played.output.count("failed=1") == 1, played.output

"""The roles write ``post_quantum`` only if it is set, and as a word even for a bare on or off."""

import json
import tomllib
from typing import Any

import pytest

from support.ansible_plugins import load, run_module
from support.processes.ansible import MACHINE, ControlHost, fake_host, needs_ansible, role_tasks

pytestmark = [pytest.mark.slow, needs_ansible]
WRITTEN = {"": None, True: "on", False: "off", "required": "required"}  # by the variable's value


@pytest.mark.parametrize(
    ("role", "tasks_file", "parts"),
    [
        ("agent", "apply", "agent_settings"),
        ("shared_gateway", "status", "shared_gateway_file_parts"),
    ],
)
def test_post_quantum_is_written_as_a_word_and_only_if_set(
    control: ControlHost, role: str, tasks_file: str, parts: str
) -> None:
    directory = control.directory
    hosts = {
        f"h{number}": fake_host(directory / f"h{number}")
        | {f"{role}_post_quantum": value, "shared_gateway_address": f"192.0.2.{number}"}
        for number, value in enumerate(WRITTEN, 1)
    }
    variables = {
        "common_overlay": ["10.66.0.0/16"],
        "common_machine": MACHINE,
        "agent_answers": [],
        "shared_gateway_seat": 1,
    }
    save = {
        "content": f"{{{{ {parts} | to_json }}}}",
        "dest": f"{directory}/{{{{ inventory_hostname }}}}.json",
    }
    on_control_host = {"ansible_python_interpreter": "{{ ansible_playbook_python }}"}
    tasks: list[dict[str, Any]] = [
        role_tasks(role, tasks_file)[0] | {"when": False},  # for the role's variables
        {"ansible.builtin.copy": save, "vars": on_control_host},
    ]
    inventory = {
        "all": {"vars": variables},
        "map_servers": {"hosts": {"ms1": {}}},
        f"{role}s": {"hosts": hosts},
    }
    played = control.play_tasks(inventory, f"{role}s", tasks)
    assert played.code == 0, played.output

    options: dict[str, Any] = {"validate": ["true"], "group": None, "overwrite": False}
    for name, expected in zip(hosts, WRITTEN.values(), strict=True):
        path = directory / f"{name}.toml"
        settings = json.loads((directory / f"{name}.json").read_text())
        run_module(load("modules", "settings"), path=str(path), settings=settings, **options)
        written = tomllib.loads(path.read_text())
        assert written.get("agent", written).get("post_quantum") == expected

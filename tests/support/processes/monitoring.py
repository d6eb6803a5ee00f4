"""Run the Ansible role ``monitoring`` locally, writing its files into a directory."""

import os
import sys
from collections.abc import Mapping
from typing import Any

import pytest
import yaml

from support.processes.ansible import REPOSITORY, ControlHost, Done

FILES = REPOSITORY / "deploy/ansible/roles/monitoring/files"
[_GROUP] = yaml.safe_load((FILES / "alerts.yml").read_text())["groups"]
RULES: dict[str, dict[str, Any]] = {rule["alert"]: rule for rule in _GROUP["rules"]}
ALERTMANAGER = "127.0.0.1:9093"

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="the role's files belong to root")


def play(
    control: ControlHost,
    servers: Mapping[str, str | None],
    agents: Mapping[str, str | None],
    **variables: Any,
) -> Done:
    """Write the role's files for hosts that have their metrics at these addresses (None: unset)."""

    def hosts(variable: str, addresses: Mapping[str, str | None]) -> dict[str, Any]:
        return {name: {} if at is None else {variable: at} for name, at in addresses.items()}

    here = {
        "ansible_connection": "local",
        "ansible_become": False,
        "ansible_pipelining": True,
        "ansible_python_interpreter": sys.executable,
        "monitoring_install": False,
        "monitoring_directory": str(control.directory),
        "monitoring_alertmanagers": [ALERTMANAGER],
    }
    groups = {
        "monitoring": {"here": here | variables},
        "map_servers": hosts("map_server_metrics", servers),
        "agents": hosts("agent_metrics", agents),
    }
    inventory = {group: {"hosts": members} for group, members in groups.items()}
    return control.play(inventory, "monitoring", "--skip-tags", "monitoring_service")

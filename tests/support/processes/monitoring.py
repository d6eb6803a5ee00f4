"""Run the Ansible role ``monitoring`` locally, writing its files into a directory."""

import os
import sys
from collections.abc import Mapping
from typing import Any

import pytest
import yaml

from support.processes.ansible import REPOSITORY, ControlHost, Done

VARIABLES = yaml.safe_load(
    (REPOSITORY / "deploy/ansible/roles/monitoring/vars/main.yml").read_text()
)
RULES: dict[str, dict[str, str]] = VARIABLES["monitoring_rules"]
ALERTMANAGER = "127.0.0.1:9093"

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="the role's files belong to root")


def play(
    control: ControlHost, servers: Mapping[str, str], agents: Mapping[str, str], **variables: Any
) -> Done:
    """Write the role's files for hosts that have their metrics at these addresses."""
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
        "map_servers": {name: {"map_server_metrics": at} for name, at in servers.items()},
        "agents": {name: {"agent_metrics": at} for name, at in agents.items()},
    }
    inventory = {group: {"hosts": hosts} for group, hosts in groups.items()}
    return control.play(inventory, "monitoring", "--skip-tags", "monitoring_service")

"""Playbooks use another map server when one is unreachable.

All servers except the first are this machine, and their ``wgmap`` is a script that records its
arguments.
"""

import os
from pathlib import Path
from typing import Any

import pytest

from support.processes.ansible import ControlHost, needs_ansible

pytestmark = [pytest.mark.slow, needs_ansible]
SCRIPT = """#!/bin/sh
echo "$*" >> {asked}
[ "$1" != backup ] || echo whole > "$2"
echo '{{"servers": []}}'
"""


@pytest.fixture
def inventory(tmp_path: Path) -> dict[str, Any]:
    """Return three servers, the first of which is off."""
    program = tmp_path / "root/current/bin/wgmap"
    program.parent.mkdir(parents=True)
    program.write_text(SCRIPT.format(asked=tmp_path / "asked"))
    program.chmod(0o755)
    here = {"ansible_connection": "local", "ansible_python_interpreter": "/usr/bin/python3"}
    off = {"ansible_host": "127.0.0.1", "ansible_port": 1}
    return {
        "all": {
            "vars": {
                "ansible_become": False,
                "common_root": str(tmp_path / "root"),
                "common_overlay": ["10.66.0.0/16"],
            },
            "children": {"map_servers": {"hosts": {"ms1": off, "ms2": here, "ms3": here}}},
        }
    }


def test_a_revocation_asks_a_server_that_lives(tmp_path: Path, inventory: dict[str, Any]) -> None:
    control = ControlHost(tmp_path)
    control.make()
    played = control.play(inventory, "revoke", "-e", "peer=a3 tenant=acme")
    assert played.code == 0, played.output
    assert "peer revoke a3 --yes --tenant=acme" in (tmp_path / "asked").read_text().splitlines()


@pytest.mark.parametrize(
    ("server", "message"),
    [
        pytest.param("ms2", "has the server ms3, not ms2", id="it has another server"),
        pytest.param("ms1", "UNREACHABLE", id="it does not answer"),
    ],
)
def test_a_removal_uninstalls_only_a_machine_that_has_passed_the_check(
    tmp_path: Path, inventory: dict[str, Any], server: str, message: str
) -> None:
    config = tmp_path / "server.toml"
    config.write_text('[server]\nname = "ms3"\n')
    control = ControlHost(tmp_path)
    control.make()
    variables = f"server={server} map_server_config={config}"
    played = control.play(inventory, "remove_server", "--check", "-e", variables)
    assert message in played.output
    assert "Uninstall the service" not in played.output


@pytest.mark.skipif(os.geteuid() != 0, reason="it writes to /run, as root")
def test_a_backup_is_where_it_was_to_be(tmp_path: Path, inventory: dict[str, Any]) -> None:
    control = ControlHost(tmp_path)
    control.make()
    played = control.play(inventory, "backup", "-e", "backup_dir=backups backup_without_keys=true")
    assert played.code == 4, played.output  # ms1
    assert {path.name for path in (tmp_path / "backups").iterdir()} == {"ms2.wgmap", "ms3.wgmap"}

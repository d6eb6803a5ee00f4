"""Playbooks use another map server when one is unreachable.

All servers except the first are fake hosts, and their ``wgmap`` records its arguments.
"""

import os
from pathlib import Path
from typing import Any

import pytest

from support.processes.ansible import MACHINE, UNREACHABLE, ControlHost, fake_host, needs_ansible

pytestmark = [pytest.mark.slow, needs_ansible]
WGMAP = """echo "$*" >> {asked}
[ "$1" != backup ] || echo whole > "$2"
echo '{{"servers": []}}'
"""


def inventory(directory: Path, *modules: str) -> dict[str, Any]:
    """Return two servers: ms1 is off, and the machine of ms2 has the settings of ms3."""
    programs = {
        "wgmap": WGMAP.format(asked=directory / "asked"),
        "install": 'exec /usr/bin/install "$@"',
    }
    machine = MACHINE | {"server": {"is_member": True, "settings": {"server": {"name": "ms3"}}}}
    alive = fake_host(
        directory / "ms2", programs=programs, modules=("command", *modules), result=machine
    )
    return {
        "all": {"vars": {"common_overlay": ["10.66.0.0/16"]}},
        "map_servers": {"hosts": {"ms1": UNREACHABLE, "ms2": alive}},
    }


def test_a_revocation_is_sent_to_a_reachable_server(tmp_path: Path, control: ControlHost) -> None:
    played = control.play(inventory(tmp_path), "revoke", "-e", "peer=a3 tenant=acme")
    assert played.code == 0, played.output
    assert "peer revoke a3 --yes --tenant=acme" in (tmp_path / "asked").read_text().splitlines()


@pytest.mark.parametrize(
    ("server", "message"),
    [
        pytest.param("ms2", "has the server ms3, not ms2", id="it has another server"),
        pytest.param("ms1", "UNREACHABLE", id="it does not answer"),
    ],
)
def test_a_removal_uninstalls_only_a_machine_verified_to_be_that_server(
    tmp_path: Path, control: ControlHost, server: str, message: str
) -> None:
    played = control.play(inventory(tmp_path), "remove_server", "--check", "-e", f"server={server}")
    assert message in played.output
    assert "Purge the package" not in played.output
    assert ("failed=1" in played.output) == (server == "ms2"), played.output


@pytest.mark.drill
@pytest.mark.skipif(os.geteuid() != 0, reason="it writes to /run, as root")
def test_a_reachable_servers_backup_is_saved_though_another_server_is_down(
    tmp_path: Path, control: ControlHost
) -> None:
    servers = inventory(tmp_path, "stat", "slurp", "file")
    played = control.play(servers, "backup", "-e", "backup_dir=kept backup_without_keys=true")
    assert played.code == 4, played.output  # ms1
    files = {path.name: path.read_text() for path in (tmp_path / "kept").iterdir()}
    assert files == {"ms2.wgmap": "whole\n"}

"""The agent's maintainer scripts on a shared gateway that comes from release 0.3, or returns to it.

The scripts run with their paths below a directory, and with programs that only log their calls.
"""

import os
import re
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest

from support.processes.ansible import REPOSITORY, write_script
from wgmap.protocol.shared_gateways import LOW_SLOTS, SLOTS
from wgmap_agent import paths

pytestmark = pytest.mark.skipif(not shutil.which("dpkg"), reason="this machine has no dpkg")
SCRIPTS = REPOSITORY / "deploy/debian/wgmap-agent/DEBIAN"
OLD = "0.3.0-1~debian12"
SETTINGS = "seat = 1\ntenants_per_worker = 1\n"


class Machine:
    def __init__(self, root: Path) -> None:
        self.root = root
        self.config = root / paths.TENANTS_CONFIG.relative_to("/")
        self.slots = root / paths.TENANTS.relative_to("/")
        for directory in (self.config.parent, root / "run/systemd/system"):
            directory.mkdir(parents=True)
        (self.slots / str(LOW_SLOTS - 1)).mkdir(parents=True)
        self.config.write_text(SETTINGS)
        self.calls = root / "calls"
        for name in ("systemctl", "systemd-sysusers", "wgmap-agent"):
            write_script(root / "bin" / name, f'#!/bin/sh\necho {name} "$@" >>{self.calls}\n')
        write_script(root / "usr/lib/wgmap-agent/bytecode", "#!/bin/sh\n")

    def run(self, script: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        text = re.sub("/(etc|run|usr|var)/", rf"{self.root}\g<0>", (SCRIPTS / script).read_text())
        self.calls.write_text("")
        return subprocess.run(
            ["sh", "-c", text, script, *arguments],
            env={"PATH": f"{self.root}/bin:{os.environ['PATH']}"},
            capture_output=True,
            text=True,
            check=False,
        )


@pytest.fixture
def machine(tmp_path: Path) -> Machine:
    return Machine(tmp_path)


@pytest.mark.parametrize("version", ["0.4.0~rc1-1", "0.4.0-1", "0.10.0-1"])
def test_a_release_with_workers_stops_nothing(machine: Machine, version: str) -> None:
    assert machine.run("prerm", "upgrade", version).returncode == 0
    assert machine.calls.read_text() == ""
    assert machine.config.read_text() == SETTINGS


def test_a_downgrade_removes_the_workers_and_keeps_their_setting_for_the_next_upgrade(
    machine: Machine,
) -> None:
    assert "refuses tenants_per_worker" in machine.run("prerm", "upgrade", OLD).stderr
    assert machine.calls.read_text() == "systemctl stop wgmap-tenants\nwgmap-agent empty-slots\n"
    assert machine.config.read_text() == "seat = 1\n"
    assert machine.run("postinst", "configure", OLD).returncode == 0
    assert tomllib.loads(machine.config.read_text()) == tomllib.loads(SETTINGS)
    assert list(machine.config.parent.iterdir()) == [machine.config]


def test_the_operators_line_replaces_the_key_above_any_table(machine: Machine) -> None:
    machine.config.write_text(f"{SETTINGS}[table]\n")
    Path(f"{machine.config}.upgrade").write_text("tenants_per_worker = 7")
    machine.run("postinst", "configure", OLD)
    assert machine.config.read_text() == "tenants_per_worker = 7\nseat = 1\n[table]\n"


def test_a_broken_release_does_not_block_its_downgrade(machine: Machine) -> None:
    write_script(machine.root / "bin/wgmap-agent", "#!/bin/sh\nexit 1\n")
    done = machine.run("prerm", "upgrade", OLD)
    assert done.returncode == 0
    assert "reboot" in done.stderr


def test_a_failed_downgrade_brings_the_setting_and_the_supervisor_back(machine: Machine) -> None:
    machine.run("prerm", "upgrade", OLD)
    machine.run("postinst", "abort-upgrade", OLD)
    assert tomllib.loads(machine.config.read_text()) == tomllib.loads(SETTINGS)
    assert machine.calls.read_text().endswith("start wgmap-tenants\n")


@pytest.mark.parametrize("slot", [LOW_SLOTS - 2, LOW_SLOTS, SLOTS - 1])
def test_a_downgrade_warns_of_a_high_slot_and_still_removes_the_workers(
    machine: Machine, slot: int
) -> None:
    (machine.slots / str(slot)).mkdir()
    done = machine.run("prerm", "upgrade", OLD)
    assert ("slots above 999" in done.stderr) == (slot >= LOW_SLOTS)
    assert "empty-slots" in machine.calls.read_text()


def test_a_purge_deletes_the_setting_that_waits_for_an_upgrade(machine: Machine) -> None:
    machine.run("prerm", "upgrade", OLD)
    machine.run("postrm", "purge")
    assert list(machine.config.parent.iterdir()) == []

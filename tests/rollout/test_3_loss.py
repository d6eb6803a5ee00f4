"""All servers are lost at once, and are restored from their backups with their keys."""

import logging
import os
import re
from pathlib import Path

import pytest

from rollout.fleet import Fleet, eid
from wgmap_chaos.lab.ping import first_reply_ms

LOG = logging.getLogger(__name__)
pytestmark = [pytest.mark.netns, pytest.mark.timeout(3600)]


@pytest.fixture(scope="module")
def backups(fleet: Fleet) -> Path:
    """Take a backup, encrypted to the key beside the inventory; return its directory."""
    fleet.play("backup")
    return fleet.site.directory / ".wgmap/backups"


def test_a_backup_writes_one_private_file_for_each_server(fleet: Fleet, backups: Path) -> None:
    found = {path.name: path.stat().st_mode & 0o777 for path in backups.iterdir()}
    assert found == {f"{name}.wgmap": 0o600 for name in fleet.servers}


def test_a_backup_without_the_server_keys_needs_an_explicit_option(
    fleet: Fleet, backups: Path
) -> None:
    before = {path: path.read_bytes() for path in backups.iterdir()}
    recap = fleet.try_play("backup", "-e", "backup_encrypt_to=")
    assert recap.code == 2
    assert "backup_without_keys=true" in recap.output
    assert {path: path.read_bytes() for path in backups.iterdir()} == before


@pytest.mark.usefixtures("backups")
def test_a_restore_refuses_servers_that_already_have_cluster_state(fleet: Fleet) -> None:
    recap = fleet.try_play("restore")
    assert recap.code == 2
    assert "has the state of a cluster" in recap.output
    fleet.settle()


def test_agents_reconnect_after_all_servers_are_restored_from_backups(
    fleet: Fleet, backups: Path
) -> None:
    before = fleet.peers()
    os.utime(backups / "ms1.wgmap", (0, 0))  # it was down when the last backups were taken
    with fleet.watch() as watched:
        for name in fleet.servers:
            fleet.site.kill(name)
            fleet.site.wipe(name)
        fleet.site.boot(fleet.servers)
        fleet.play("servers")  # by mistake: they get new keys
        assert "runs with other keys than those of its backup" in fleet.try_play("restore").output
        for name in fleet.servers:
            fleet.on(name, "dpkg --purge wgmap-server")
        assert re.search(r"Restore the newest, ms[23]", fleet.play("restore").output)
        fleet.settle()
    LOG.info("%s", watched)
    assert not watched.lost, watched
    after = fleet.peers()
    kept = ("name", "control_key", "control_address", "prefixes")
    assert {n: [peer[k] for k in kept] for n, peer in after.items()} == {
        n: [peer[k] for k in kept] for n, peer in before.items()
    }
    assert set(fleet.play("deploy").changed.values()) == {0}


def test_agents_reach_each_other_after_the_restore(fleet: Fleet) -> None:
    fleet.on("a3", f"wgmap-agent forget {eid('a1')}", check=False)
    assert first_reply_ms(fleet.site.machines["a3"].netns, eid("a1"), 5.0) is not None

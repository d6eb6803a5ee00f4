"""One command restores a daily backup, with the package's unit and its user."""

from pathlib import Path

import pytest

from packaged.site import Site
from support.waiting import wait_until
from wgmap.wg import keyfile
from wgmap_cluster.cli.backup_file import has_keys

pytestmark = pytest.mark.netns
STATE = Path("/var/lib/wgmap")
LATEST = STATE / "backups/latest"


def test_an_encrypted_daily_backup_is_restored(installed_site: Site, tmp_path: Path) -> None:
    site = installed_site
    key_file = tmp_path / "backup.key"
    with Path("/etc/wgmap/server.toml").open("a") as config:
        config.write(f'\n[backup]\nencrypt_to = "{keyfile.load_or_create(key_file).public}"\n')
    site.ms1.run("systemctl reload wgmap-server")
    wait_until(lambda: has_keys(LATEST), "an encrypted backup is taken")

    site.ms1.run(f"wgmap-server restore {LATEST} --decrypt-with {key_file}")
    assert "web1" in site.wgmap("peer list")
    [aside] = STATE.glob("before-restore-*")
    assert (aside / "control.key").read_text() == (STATE / "control.key").read_text()
    wait_until(lambda: has_keys(LATEST), "the new cluster takes backups")

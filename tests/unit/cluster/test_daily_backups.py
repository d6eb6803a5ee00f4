"""The daily backups, and the steps of ``wgmap-server restore`` before the server starts."""

import asyncio
import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest
from msgspec.structs import replace

from support.builders.admin_cluster import serving
from wgmap.addresses import HostPort
from wgmap.config import load
from wgmap.errors import WgmapError
from wgmap.wg import keyfile
from wgmap.wg.keys import PublicKey
from wgmap_cluster.admin.daily_backups import DailyBackups
from wgmap_cluster.config import BackupSection, ServerConfig
from wgmap_cluster.log.raft.directory import replay
from wgmap_cluster.main import main
from wgmap_cluster.membership import membership_file
from wgmap_cluster.runtime import state_dir
from wgmap_cluster.setup import founding
from wgmap_cluster.state.machine import Machine

START = datetime(2030, 1, 1, tzinfo=UTC)


class Server:
    """The files and the state of a server that has founded a cluster."""

    def __init__(self, directory: Path) -> None:
        self.file = directory / "server.toml"
        self.config = founding.init(self.file, "ms1", [HostPort.parse("192.0.2.1")], ())
        self.state = self.config.server.state_dir
        self.latest = self.state / state_dir.LATEST_BACKUP
        self.machine = Machine()
        self.has_quorum = True
        replay(self.state, self.machine)

    async def check(self, days: float, recipient: PublicKey | None = None) -> list[int]:
        """Check as a new process would, and return the day of the month of each backup."""
        settings = BackupSection(keep=3, encrypt_to=recipient)
        config = self.config.model_copy(update={"backup": settings})
        backups = DailyBackups(config, self.machine, lambda: self.has_quorum)
        await backups.take_if_due(START + timedelta(days=days))
        return [int(path.name[8:10]) for path in sorted(self.state.glob("backups/2*"))]

    def restore(self, source: Path, *options: str) -> int:
        return main(["restore", str(source), "--config", str(self.file), *options])


@pytest.fixture
def server(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Server:
    monkeypatch.setattr(founding, "DEFAULT_STATE_DIR", tmp_path / "state")
    return Server(tmp_path)


async def test_a_backup_is_taken_each_day_and_the_newest_are_kept(server: Server) -> None:
    assert await server.check(0) == [1]
    assert await server.check(0.99) == [1]
    own = server.latest.with_name("0-of-an-operator.backup")
    own.touch()
    assert await server.check(1) == [1, 2]
    assert await server.check(2) == [1, 2, 3]
    assert await server.check(9) == [2, 3, 10]
    assert await server.check(0) == [1, 3, 10], "a clock that was set back stops nothing"
    assert server.latest.stat().st_mode & 0o777 == 0o600
    assert own.exists()


async def test_backups_need_a_quorum_and_a_finished_restore_and_follow_a_restore_at_once(
    server: Server,
) -> None:
    server.has_quorum = False
    assert await server.check(0) == []
    server.has_quorum = True
    assert await server.check(0) == [1]
    state = server.machine.state
    state.cluster = replace(state.cluster, restoring=b"digest")
    assert await server.check(5) == [1]
    state.cluster = replace(state.cluster, restoring=b"", restored_from=b"digest")
    assert await server.check(0.1) == [1, 1]


async def test_a_full_disk_loses_no_backup(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    for day in range(3):
        await server.check(day)
    before = set(server.latest.parent.iterdir())
    monkeypatch.setattr(state_dir, "free_bytes", lambda _: 1 << 20)
    with pytest.raises(WgmapError, match="almost full"):
        await server.check(3)
    assert set(server.latest.parent.iterdir()) == before


async def test_an_encrypted_backup_restores_the_servers_name_and_keys_on_an_empty_machine(
    server: Server, tmp_path: Path
) -> None:
    key_file = tmp_path / "backup.key"
    keys = state_dir.make_keys(server.state)
    await server.check(0)
    assert bytes(keys.control) in server.latest.read_bytes()
    await server.check(0.1, keyfile.load_or_create(key_file).public)
    assert bytes(keys.control) not in server.latest.read_bytes()

    copy = server.latest.resolve().rename(tmp_path / "copy")
    shutil.rmtree(server.state)
    server.file.unlink()
    server.restore(copy, "--decrypt-with", str(key_file), "--endpoint", "192.0.2.1")
    assert load(server.file, ServerConfig).server == server.config.server
    assert state_dir.make_keys(server.state) == keys


@pytest.mark.parametrize("source", [state_dir.LATEST_BACKUP, "."])
async def test_a_restore_keeps_the_old_state_aside(
    server: Server, source: str, capsys: pytest.CaptureFixture[str]
) -> None:
    await server.check(0)
    keys = state_dir.make_keys(server.state)
    former = membership_file.find(server.state)
    assert server.restore(server.state / source) != 0, "no unit starts the server"
    [aside] = server.state.glob("before-restore-*")
    assert f"run wgmap restore {(aside / source).resolve()}," in capsys.readouterr().err
    assert membership_file.find(aside) == former
    assert membership_file.find(server.state) not in (None, former)
    assert state_dir.make_keys(server.state) == keys


async def test_a_restore_that_is_refused_changes_nothing(
    server: Server, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async def refusal() -> str:
        assert await asyncio.to_thread(server.restore, server.latest) != 0
        assert not list(server.state.glob("before-restore-*"))
        return capsys.readouterr().err

    await server.check(0)
    settings = server.file.read_text()
    socket = f'[server]\nadmin_socket = "{tmp_path}/admin.sock"'
    server.file.write_text(settings.replace("[server]", socket))
    async with serving(tmp_path / "admin.sock"):
        assert "still runs on ms2, ms3" in await refusal()
    with state_dir.locked(server.state):
        assert "is in use" in await refusal()
    server.file.write_text(f'{settings}\n[control]\nprefix = "fd01::/64"')
    assert "control.prefix" in await refusal()
    server.latest.write_bytes(server.latest.read_bytes()[:-1])
    assert "truncated" in await refusal()

"""``wgmap-server init`` and the checks of ``join``. tests/e2e/cluster has real joins."""

import asyncio
import io
import os
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from support.builders.admin_cluster import serving
from support.builders.state_machine import key, server
from wgmap.addresses import HostPort
from wgmap.config import load, to_toml
from wgmap.protocol.joining import Invitation, InvitedServer
from wgmap_cluster.config import ServerConfig
from wgmap_cluster.log.raft.directory import WAL_NAME, replay
from wgmap_cluster.main import main
from wgmap_cluster.membership import membership_file
from wgmap_cluster.membership.membership_file import SavedMembership
from wgmap_cluster.runtime.state_dir import make_keys
from wgmap_cluster.setup import founding
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.prefixes import text
from wgmap_cluster.state.state import State

NOBODY = 65534
OPTIONS = ("--name", "ms1", "--endpoint", "ms1.example.net", "--endpoint", "192.0.2.1:443")


@pytest.fixture
def state(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(founding, "DEFAULT_STATE_DIR", tmp_path / "state")
    return tmp_path / "state"


def run(state: Path, *arguments: str) -> int:
    return main([*arguments, "--config", str(state.parent / "server.toml"), "--no-start"])


def files(directory: Path) -> dict[Path, bytes]:
    paths = (path for path in directory.rglob("*") if path.is_file() and path.name != "lock")
    return {path: path.read_bytes() for path in paths}


def test_init_writes_the_configuration_and_a_log_that_holds_the_cluster(state: Path) -> None:
    keys = make_keys(state)
    assert run(state, "init", *OPTIONS, "--overlay", "10.9.0.0/16") == 0
    assert load(state.parent / "server.toml", ServerConfig).server.state_dir == state
    machine = Machine()
    replay(state, machine)
    assert list(map(text, machine.state.cluster.overlay)) == ["10.9.0.0/16"]
    own = machine.state.servers["ms1"]
    endpoints = [(endpoint.host, endpoint.port) for endpoint in own.endpoints]
    assert endpoints == [("ms1.example.net", 51822), ("192.0.2.1", 443)]
    assert own.control_key == bytes(keys.control), "existing keys are kept"
    assert membership_file.find(state) == SavedMembership.of(machine.state, 0)


@pytest.mark.parametrize(
    "mistake",
    [("--name", "a b"), ("--endpoint", "0.0.0.0"), ("--overlay", "10.9.0.1/16")],
)
def test_a_wrong_option_leaves_no_file(state: Path, mistake: tuple[str, str]) -> None:
    assert run(state, "init", *OPTIONS, *mistake) == 2
    assert not files(state.parent)


def test_a_second_init_changes_nothing(state: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert run(state, "init", *OPTIONS) == 0
    before = files(state.parent)
    assert run(state, "init") == 1
    assert "a map server already" in capsys.readouterr().err
    assert run(state, "init", "--name", "ms2") == 2
    assert "sets server.name to ms1, not ms2" in capsys.readouterr().err
    assert files(state.parent) == before


def init_with_unit(state: Path, monkeypatch: pytest.MonkeyPatch) -> int:
    """Run ``init`` as if systemd had the unit, which starts nothing. It waits for one poll."""
    monkeypatch.setattr("wgmap.cli.unit.is_installed", lambda *_: True)
    monkeypatch.setattr("wgmap.cli.unit.restart", lambda _: None)
    monkeypatch.setattr("wgmap_cluster.main.START_TIMEOUT_S", -1.0)
    settings = {
        "name": "ms1",
        "endpoints": ["192.0.2.1"],
        "state_dir": str(state),
        "admin_socket": str(state.parent / "admin.sock"),
    }
    config = state.parent / "server.toml"
    config.write_text(to_toml({"server": settings}))
    return main(["init", "--config", str(config)])


def test_a_service_that_does_not_come_up_is_not_blamed_on_the_network(
    state: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    assert init_with_unit(state, monkeypatch) != 0
    error = capsys.readouterr().err
    assert "its service has not come up" in error
    assert "journalctl -u wgmap-server" in error
    assert "51821" not in error


@pytest.mark.parametrize("is_cut_off", [False, True])
async def test_the_mesh_port_is_named_only_if_a_server_is_unreachable(
    state: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    is_cut_off: bool,
) -> None:
    async with serving(state.parent / "admin.sock") as cluster:
        cluster.fresh = False
        if is_cut_off:
            cluster.log.lose("ms3")
        assert await asyncio.to_thread(init_with_unit, state, monkeypatch) != 0
    error = capsys.readouterr().err
    assert "does not answer authoritatively yet" in error
    assert ("UDP port 51821" in error) == is_cut_off


@pytest.mark.parametrize("has_copy", [False, True])
async def test_a_new_server_serves_only_when_its_admin_process_has_the_state(
    state: Path, monkeypatch: pytest.MonkeyPatch, has_copy: bool
) -> None:
    async with serving(state.parent / "admin.sock") as cluster:
        if not has_copy:
            cluster.machine.state = State()
        code = await asyncio.to_thread(init_with_unit, state, monkeypatch)
    assert (code == 0) == has_copy


def test_a_member_that_lost_its_log_founds_no_second_cluster(
    state: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert run(state, "init", *OPTIONS) == 0
    (state / WAL_NAME).unlink()
    membership_file.save(state, SavedMembership(bytes(16), (server(1), server(2))))
    assert run(state, "init") == 1
    assert "wgmap server invite ms1 --replace" in capsys.readouterr().err
    assert not (state / WAL_NAME).exists()


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to act as another user")
def test_root_writes_as_the_owner_of_the_state_directory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with TemporaryDirectory() as name:  # Other users cannot enter pytest's directories.
        Path(name).chmod(0o755)
        state = Path(name, "state")
        state.mkdir(mode=0o700)
        os.chown(state, NOBODY, NOBODY)
        monkeypatch.setattr(founding, "DEFAULT_STATE_DIR", state)
        assert run(state, "init", *OPTIONS) == 0
        assert {path.stat().st_uid for path in state.iterdir()} == {NOBODY}
    assert os.geteuid() == 0


@pytest.mark.parametrize(
    ("invited", "advice"),
    [("", "is for a host"), ("ms2", "sets server.name to ms1"), ("ms1", "a map server already")],
)
def test_join_refuses_before_it_uses_the_invitation(
    state: Path,
    invited: str,
    advice: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert run(state, "init", *OPTIONS) == 0
    before = files(state.parent)
    member = InvitedServer(key(1), (HostPort("127.0.0.1", 9),), 1)
    network = 0xFD77_676D_6170_0000
    invitation = Invitation(bytes(16), 0, 1, network, (member,), server=invited)
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(invitation.write().encode())))
    assert run(state, "join") != 0
    assert advice in capsys.readouterr().err
    assert files(state.parent) == before

"""``wgmap-server init`` and ``join`` on a real etcd, with mistakes in the section ``[etcd]``."""

import io
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from support.builders.state_machine import key
from wgmap.addresses import HostPort
from wgmap.config import load, to_toml
from wgmap.errors import ConfigError
from wgmap.protocol.joining import Invitation, InvitedServer
from wgmap_chaos.lab.etcd.cluster import EtcdCluster
from wgmap_cluster.config import ServerConfig
from wgmap_cluster.main import main
from wgmap_cluster.membership import membership_file

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def etcd(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdCluster]:
    with EtcdCluster.on_loopback(tmp_path_factory.mktemp("etcd"), members=1) as cluster:
        yield cluster


def configure(folder: Path, etcd: dict[str, Any] | None) -> Path:
    folder.mkdir(exist_ok=True)
    server = {"name": "ms1", "state_dir": str(folder / "state"), "endpoints": ["192.0.2.1"]}
    path = folder / "server.toml"
    path.write_text(to_toml({"server": server} | ({"etcd": etcd} if etcd else {})))
    return path


def run(command: str, path: Path) -> int:
    return main([command, "--config", str(path), "--no-start"])


def test_init_refuses_an_etcd_prefix_that_already_holds_a_cluster(
    tmp_path: Path, etcd: EtcdCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    first, second = (configure(tmp_path / name, etcd.settings()) for name in "ab")
    assert run("init", first) == 0
    before = etcd.ctl("get", "--prefix", "/wgmap/", "--write-out=json")
    for path in (first, second):
        assert run("init", path) == 1
        assert "choose another etcd.prefix" in capsys.readouterr().err
    assert etcd.ctl("get", "--prefix", "/wgmap/", "--write-out=json") == before
    assert membership_file.find(tmp_path / "b/state") is None


@pytest.mark.parametrize(
    ("mistake", "code", "advice"),
    [
        ({"prefix": "/other/"}, 2, "the right to read and write below /other/"),
        ({"prefix": "/wgmap"}, 2, 'must end in "/"'),
        ({"endpoints": ["127.0.0.1:9"]}, 1, "etcd does not answer at 127.0.0.1:9"),
        ({"endpoints": []}, 2, "etcd.endpoints"),
        ({"key": "/nonexistent"}, 2, "/nonexistent: No such file"),
        ({"key": "/etc/passwd"}, 2, "are not a certificate and its unencrypted key"),
        ({"ca": "/etc/passwd"}, 2, "etcd.ca"),
        ({"key": None}, 2, "etcd.key"),
        ({"ca": None, "certificate": None, "key": None}, 2, "etcd.ca"),
    ],
)
def test_init_with_wrong_etcd_settings_gives_advice_and_creates_no_cluster(
    tmp_path: Path,
    etcd: EtcdCluster,
    mistake: dict[str, Any],
    code: int,
    advice: str,
    capsys: pytest.CaptureFixture[str],
) -> None:
    settings = etcd.settings("/wgmap-unused/") | mistake
    path = configure(tmp_path, {key: value for key, value in settings.items() if value is not None})
    assert run("init", path) == code
    assert advice in capsys.readouterr().err
    assert membership_file.find(tmp_path / "state") is None


def test_join_checks_etcd_before_it_uses_the_invitation(
    tmp_path: Path,
    etcd: EtcdCluster,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    member = InvitedServer(key(1), (HostPort("127.0.0.1", 9),), 1)
    invitation = Invitation(bytes(16), 0, 1, 0xFD77_676D_6170_0000, (member,), server="ms1")
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(invitation.write().encode())))
    assert run("join", configure(tmp_path, etcd.settings("/wgmap-typo/"))) == 2
    assert "etcd has no cluster below /wgmap-typo/" in capsys.readouterr().err


@pytest.mark.parametrize("is_founded_on_etcd", [False, True])
def test_switching_the_storage_engine_in_the_configuration_file_is_refused(
    tmp_path: Path, etcd: EtcdCluster, is_founded_on_etcd: bool
) -> None:
    settings = etcd.settings("/wgmap-edited/")
    assert run("init", configure(tmp_path, settings if is_founded_on_etcd else None)) == 0
    edited = configure(tmp_path, None if is_founded_on_etcd else settings)
    with pytest.raises(ConfigError, match="the engine is changed by backup and restore"):
        membership_file.load(load(edited, ServerConfig))

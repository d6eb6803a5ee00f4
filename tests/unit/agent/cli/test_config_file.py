"""``join`` and ``enable-gateway`` change single settings in a file that belongs to the operator."""

import errno
import os
import stat
import tomllib
from pathlib import Path
from unittest.mock import Mock

import pytest

from wgmap.errors import ConfigError
from wgmap_agent.cli.config_file import offer_routes, set_control_port, set_option

LAN = "192.168.1.0/24"
FILES = {
    "no file": "",
    "another section": "[tun]\nmtu = 1300",
    "former values": "[agent]  # ours\ncontrol_port = 53\nmasquerade = true\n[tun]\n",
    "a tab before the key": '[agent]\n\troutes = ["10.1.0.0/24"]  # ours\n',
    "a dotted key": 'agent.routes = ["10.1.0.0/24"]\n# ours\ntun.mtu = 1300\n',
    "scattered dotted keys": "agent.routes = []\ntun.mtu = 1300\nagent.masquerade = true\n[data]\n",
    "a dotted key without a newline": "agent.masquerade = true",
    "a bracket in a list's comment": '[agent]\nroutes = [\n  # [office]\n  "10.1.0.0/24",\n]\n',
    "an inline table": "agent = { masquerade = true }  # ours\n",
    "only a subsection": '[[underlay.locator]]\nprefix = "192.0.2.0/24"\n',
}


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "agent.toml"


@pytest.mark.parametrize("before", FILES.values(), ids=FILES.keys())
def test_writing_a_setting_preserves_other_settings_and_comments(path: Path, before: str) -> None:
    if before:
        path.write_text(before)
    offer_routes(path, [LAN], is_managed=True)
    set_control_port(path, 443)
    set_option(path, "local_networks", [LAN], section="underlay")
    expected = tomllib.loads(before)
    expected.setdefault("agent", {}).update(routes=[LAN], managed_routes=True, control_port=443)
    expected.setdefault("underlay", {})["local_networks"] = [LAN]
    assert tomllib.loads(path.read_text()) == expected
    assert path.read_text().count("# ours") == before.count("# ours")


def test_a_single_address_is_rejected_as_an_offered_route(path: Path) -> None:
    with pytest.raises(ConfigError, match="is a single address"):
        offer_routes(path, ["192.168.1.1"], is_managed=False)


@pytest.mark.parametrize("before", [b"[agent", b"agent = 1", b"\xff"])
def test_an_invalid_config_file_is_named_in_the_error_and_not_modified(
    path: Path, before: bytes
) -> None:
    path.write_bytes(before)
    with pytest.raises(ConfigError, match=path.name):
        set_control_port(path, 443)
    assert path.read_bytes() == before


def test_a_write_to_a_full_disk_leaves_the_old_config_file_intact(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path.write_text("# ours")
    monkeypatch.setattr("os.fsync", Mock(side_effect=OSError(errno.ENOSPC, "disk full")))
    with pytest.raises(ConfigError, match="disk full"):
        set_control_port(path, 443)
    assert path.read_text() == "# ours"


def test_the_agents_user_can_read_the_file_despite_a_strict_umask(path: Path) -> None:
    group = os.getegid() if os.geteuid() else 4242
    umask = os.umask(0o077)
    try:
        set_control_port(path, 53)
        assert stat.S_IMODE(path.stat().st_mode) == 0o644
        path.chmod(0o640)
        os.chown(path, -1, group)
        set_control_port(path, 443)
    finally:
        os.umask(umask)
    assert (stat.S_IMODE(path.stat().st_mode), path.stat().st_gid) == (0o640, group)


def test_a_setting_written_through_a_symlink_changes_the_target_file(path: Path) -> None:
    link = path.with_name("link.toml")
    link.symlink_to(path)
    set_control_port(link, 443)
    assert tomllib.loads(path.read_text()) == {"agent": {"control_port": 443}}

"""Every host has an identity, to which its configuration file adds local settings and consent."""

import os
from pathlib import Path

import pytest

from wgmap.addresses import HostPort
from wgmap.cli.progress import Progress
from wgmap.errors import ConfigError
from wgmap.protocol.joining import Invitation, InvitedServer
from wgmap_agent.cli import join
from wgmap_agent.cli.config_file import make_config
from wgmap_agent.config import load, place
from wgmap_agent.paths import IDENTITY

IDENTITY_TEXT = """
[agent]
name = "web1"
tenant = "default"
instance_id = 0
prefixes = ["10.66.0.2/32"]
overlay = ["10.66.0.0/16"]
[control]
prefix = "fd77:676d:6170::/64"
[[server]]
name = "ms1"
control_key = "YWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWE="
endpoint = "192.0.2.1:51822"
control_address = "fd77:676d:6170::1"
"""


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """Return the configuration of a host that has joined."""
    (tmp_path / IDENTITY).write_text(IDENTITY_TEXT)
    return make_config(tmp_path)


def test_the_configuration_file_adds_local_settings_to_the_identity(path: Path) -> None:
    with path.open("a") as file:
        file.write("masquerade = true\n[control]\nport = 4000\n")
    config = load(path)
    assert (config.agent.name, config.agent.masquerade, config.control.port) == ("web1", True, 4000)
    assert config.agent.state_dir == path.parent
    assert [str(prefix) for prefix in config.agent.prefixes] == ["10.66.0.2/32"]
    assert [server.name for server in config.server] == ["ms1"]
    assert place(path).control_interface == "wgm-agent"


def test_a_public_overlay_from_the_servers_is_refused_unless_configured_locally(path: Path) -> None:
    identity = path.parent / IDENTITY
    identity.write_text(IDENTITY_TEXT.replace("10.66.0.0/16", "0.0.0.0/0"))
    with pytest.raises(ConfigError, match=r"want 0\.0\.0\.0/0 in tunnels, which is public"):
        load(path)
    with path.open("a") as file:
        file.write('overlay = ["0.0.0.0/0"]\n')
    assert load(path).agent.overlay[0].prefixlen == 0


def test_a_public_control_prefix_from_the_servers_is_refused(path: Path) -> None:
    (path.parent / IDENTITY).write_text(IDENTITY_TEXT.replace("fd77:676d:6170", "2001:db8:1"))
    with pytest.raises(ConfigError, match=r"which is public.*set control\.prefix"):
        load(path)


def test_join_fails_before_using_the_invitation_if_the_file_sets_assigned_settings(
    path: Path,
) -> None:
    with path.open("a") as file:
        file.write('name = "db"\nprefixes = ["10.66.9.9/32"]\n')
    invitation = Invitation(
        bytes(16), 0, 1, 0, (InvitedServer(bytes(32), (HostPort("127.0.0.1", 1),), 1),)
    )
    with pytest.raises(ConfigError, match=r"remove agent\.name, agent\.prefixes, which"):
        next(join.join(invitation, path, new=False, progress=Progress("test")))


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to give a directory to another user")
def test_join_does_not_follow_symlinks_planted_by_the_agents_user(tmp_path: Path) -> None:
    directory = tmp_path / "state"
    victim = tmp_path / "shadow"
    directory.mkdir()
    os.chown(directory, 4242, 4242)
    victim.write_text("root's")
    for name in (f"{IDENTITY}.new", "data-next.key"):
        (directory / name).symlink_to(victim)
    join._save_identity(directory, IDENTITY_TEXT)
    assert (victim.read_text(), victim.stat().st_uid) == ("root's", 0)
    assert (directory / IDENTITY).stat().st_uid == 4242


def test_an_identity_file_with_other_settings_is_refused(path: Path) -> None:
    with (path.parent / IDENTITY).open("a") as file:
        file.write("[data]\nport = 1\n")
    with pytest.raises(ConfigError, match="data: unknown key"):
        load(path)


def test_loading_the_configuration_before_a_join_fails_with_a_clear_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="has not joined: wgmap-agent join"):
        load(tmp_path / "agent.toml")
    with pytest.raises(ConfigError, match=f"{tmp_path / IDENTITY}: no such file"):
        load(make_config(tmp_path))


def test_identity_settings_in_the_configuration_file_are_refused_naming_the_right_file(
    path: Path,
) -> None:
    path.write_text(IDENTITY_TEXT)
    keys = "agent.name, agent.tenant, agent.instance_id, agent.prefixes"
    with pytest.raises(ConfigError, match=f"{keys}.* belongs in /var/lib/wgmap-agent/{IDENTITY}"):
        load(path)

"""``run --invitation`` joins only a host without an identity. tests/image has the real join."""

from pathlib import Path

import pytest

from wgmap.errors import ConfigError
from wgmap_agent.cli.config_file import make_config
from wgmap_agent.cli.join import INVITATION_VARIABLE, join_once
from wgmap_agent.paths import IDENTITY


@pytest.fixture
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The configuration file of a host that has neither an identity nor an invitation."""
    monkeypatch.delenv(INVITATION_VARIABLE, raising=False)
    return make_config(tmp_path)


def test_a_joined_host_ignores_the_invitation(config: Path) -> None:
    invitation = config.with_name("invitation")
    invitation.write_text("hello")
    with pytest.raises(ConfigError, match="this is not an invitation"):
        join_once(config, invitation)
    config.with_name(IDENTITY).touch()
    join_once(config, invitation)


def test_a_host_that_was_enrolled_by_hand_needs_no_invitation(config: Path) -> None:
    missing = config.with_name("invitation")
    with pytest.raises(ConfigError, match=f"into {missing} or {INVITATION_VARIABLE}"):
        join_once(config, missing)
    config.with_name(IDENTITY).touch()
    join_once(config, missing)


def test_the_invitation_variable_is_used_only_if_the_invitation_file_is_missing(
    config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(INVITATION_VARIABLE, "hello")
    invitation = config.with_name("invitation")
    with pytest.raises(ConfigError, match="this is not an invitation"):
        join_once(config, invitation)
    invitation.mkdir()
    with pytest.raises(ConfigError, match="invitation: Is a directory"):
        join_once(config, invitation)

"""``join --control-port`` adds one setting to a file that belongs to the operator."""

import tomllib
from pathlib import Path

import pytest

from wgmap_agent.cli.config_file import set_control_port


@pytest.mark.parametrize(
    "before",
    ["", "[tun]\nmtu = 1300", "[agent]  # ours\ncontrol_port = 53\nttl_minutes = 5\n[tun]\n"],
)
def test_other_settings_stay(tmp_path: Path, before: str) -> None:
    path = tmp_path / "agent.toml"
    expected = tomllib.loads(before)
    if before:
        path.write_text(before)
    set_control_port(path, 443)
    expected.setdefault("agent", {})["control_port"] = 443
    assert tomllib.loads(path.read_text()) == expected

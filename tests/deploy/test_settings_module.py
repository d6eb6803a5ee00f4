"""The module ``settings`` merges inventory values into a TOML file, and keeps manual changes."""

import sys
import tomllib
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from support.ansible_plugins import load, run_module

SETTINGS = load("modules", "settings")
KEY = ("tun", "mtu")
CHECK_CONFIG = [str(Path(sys.executable).with_name("wgmap-agent")), "check-config"]


def write(path: Path, mtu: object, **options: Any) -> dict[str, Any]:
    """Run the module with an inventory that has this MTU."""
    settings = {
        "agent_overlay": {"agent": {"overlay": ["10.66.0.0/16"]}},
        "agent_tun_mtu": {"tun": {"mtu": mtu}},
    }
    options = {"validate": ["true"], "group": None, "overwrite": False} | options
    return run_module(SETTINGS, path=str(path), settings=settings, **options)


def contents(directory: Path) -> dict[str, str]:
    return {path.name: path.read_text() for path in directory.iterdir()}


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """Return a file into which a deployment has written the MTU 1400."""
    assert write(tmp_path / "agent.toml", 1400)["changed"]
    return tmp_path / "agent.toml"


@pytest.mark.parametrize(
    ("values", "merged", "is_conflict"),
    [  # in the file, of the last deployment, and in the inventory
        pytest.param((None, None, 1), 1, False, id="a new value"),
        pytest.param((1, 1, 2), 2, False, id="a changed inventory"),
        pytest.param((1, 1, None), None, False, id="a removed variable"),
        pytest.param((3, None, None), 3, False, id="an addition by hand"),
        pytest.param((3, 1, None), 3, False, id="a change by hand and a removed variable"),
        pytest.param((3, 1, 3), 3, False, id="a change that the inventory adopts"),
        pytest.param((3, 1, 1), 1, True, id="a change by hand"),
        pytest.param((1, None, 1), 1, False, id="a lost record"),
        pytest.param((1, None, 2), 2, True, id="a lost record and a changed inventory"),
    ],
)
def test_only_values_of_the_last_deployment_are_replaced_without_a_conflict(
    values: tuple[int | None, ...], merged: int | None, is_conflict: bool
) -> None:
    found, conflicts = SETTINGS.merge(*({KEY: value} if value else {} for value in values))
    assert (found.get(KEY), conflicts) == (merged, [KEY] if is_conflict else [])


@pytest.mark.slow
@given(st.text())
@example('"\n[underlay]\nlocal_networks = ["0.0.0.0/0"] #')
@example("a.b \\ ''' \x00 \x7f \u2028 \U0001f600")
def test_any_string_survives_a_round_trip_through_toml(text: str) -> None:
    table = {
        "section": {text: {text: text}},
        "server": [{text: [text, 1, 0.5, True]}],
        "after_the_section": text,
    }
    assert tomllib.loads(SETTINGS.to_toml(dict(SETTINGS.flatten(table)))) == table


def test_a_second_run_does_not_rewrite_the_file_and_its_mode_is_0600(path: Path) -> None:
    before = path.stat()
    assert not write(path, 1400)["changed"]
    assert (path.stat().st_ino, before.st_mode & 0o777) == (before.st_ino, 0o600)


def test_a_manually_added_value_is_kept_when_the_inventory_drops_its_own(path: Path) -> None:
    path.write_text(path.read_text() + "[data]\nport = 7\n")
    result = write(path, "")
    expected = {"agent": {"overlay": ["10.66.0.0/16"]}, "data": {"port": 7}}
    assert result["settings"] == tomllib.loads(path.read_text()) == expected


def test_a_manually_changed_value_fails_the_host_unless_overwrite_is_set(path: Path) -> None:
    path.write_text(path.read_text().replace("1400", "1300"))
    before = contents(path.parent)
    message = write(path, 1400)["msg"]
    assert message.startswith(f"agent_tun_mtu: tun.mtu in {path} was set to 1300")
    assert message.endswith("-e common_overwrite=true")
    assert contents(path.parent) == before
    assert write(path, 1400, overwrite=True)["changed"]
    assert "mtu = 1400" in path.read_text()


def test_a_validation_error_names_the_variable_and_nothing_is_written(path: Path) -> None:
    before = contents(path.parent)
    message = write(path, 1279, validate=CHECK_CONFIG)["msg"]
    assert message.startswith("agent_tun_mtu: ")
    assert str(path) in message
    assert contents(path.parent) == before


def test_check_mode_reports_a_change_and_writes_nothing(path: Path) -> None:
    before = contents(path.parent)
    assert write(path, 1300, check_mode=True)["changed"]
    assert contents(path.parent) == before


def test_check_mode_works_before_the_package_is_installed(tmp_path: Path) -> None:
    path = tmp_path / "missing/agent.toml"
    assert write(path, 1400, check_mode=True, validate=[str(tmp_path / "wgmap-agent")])["changed"]


def test_a_file_with_invalid_toml_is_reported_and_not_overwritten(path: Path) -> None:
    path.write_text("[tun")
    assert write(path, 1400)["msg"].startswith(f"{path}: ")
    assert path.read_text() == "[tun"


def test_a_value_that_was_deleted_by_hand_does_not_come_back(path: Path) -> None:
    path.write_text(path.read_text().replace("mtu = 1400", ""))
    assert write(path, 1400)["msg"].startswith(f"agent_tun_mtu: tun.mtu in {path} was deleted")

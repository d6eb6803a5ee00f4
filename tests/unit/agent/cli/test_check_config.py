"""``wgmap-agent check-config``, before and after the host has joined."""

from pathlib import Path

import pytest

from support.builders.host_files import identity, write_files
from wgmap_agent.cli.main import main

TENANTS = 'gateway = "edge"\nservers = ["https://ms1"]\ntoken_file = "/no"\nkey_file = "/no"\n'


def unjoined(directory: Path, text: str) -> str:
    path = directory / "candidate"
    path.write_text(f'[agent]\nstate_dir = "{directory}/state"\n{text}\n')
    return str(path)


def test_check_config_accepts_a_file_without_an_identity_or_gateway_key_file(
    tmp_path: Path,
) -> None:
    text = 'overlay = ["172.16.0.0/12"]\n[gateway]\nkey_file = "/absent"'
    assert main(["check-config", unjoined(tmp_path, text)]) == 0
    assert [path.name for path in tmp_path.iterdir()] == ["candidate"]


@pytest.mark.parametrize(
    ("text", "key"),
    [
        ('[metrics]\nlisten = "localhost:9100"', "metrics.listen"),
        ('[gateway]\nresolvers = ["dns.example"]', "gateway.resolvers"),
        ("overlay = []", "agent.overlay"),
        ('name = "web1"', "agent.name"),
    ],
)
def test_check_config_rejects_an_invalid_value_and_names_the_setting(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], text: str, key: str
) -> None:
    assert main(["check-config", unjoined(tmp_path, text)]) == 2
    assert key in capsys.readouterr().err


def test_a_missing_file_is_refused(tmp_path: Path) -> None:
    assert main(["check-config", str(tmp_path / "absent")]) == 2


def test_check_config_rejects_an_overlay_that_excludes_the_joined_hosts_prefix(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    joined = identity(prefixes=["172.16.1.1/32"], overlay=["172.16.0.0/12"])
    assert main(["check-config", str(write_files(tmp_path, joined))]) == 0
    assert main(["check-config", unjoined(tmp_path, 'overlay = ["10.0.0.0/8"]')]) == 2
    assert "agent.overlay does not cover" in capsys.readouterr().err


@pytest.mark.parametrize(("seat", "code"), [(2, 0), (3, 2)])
def test_check_config_with_tenants_validates_a_shared_gateways_file(
    tmp_path: Path, seat: int, code: int
) -> None:
    path = tmp_path / "candidate"
    path.write_text(f"{TENANTS}seat = {seat}\n")
    assert main(["check-config", "--tenants", str(path)]) == code

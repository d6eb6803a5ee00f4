"""The command line of ``wgmap-chaos``, up to the point where it would need root."""

import json
import subprocess
import sys
from pathlib import Path
from unittest.mock import create_autospec

import pytest

from wgmap_chaos.lab import commands, discovery, topology
from wgmap_chaos.lab.netem import Quality
from wgmap_chaos.lab.topology import Engine, Nat, NatGroup
from wgmap_chaos.main import main


@pytest.mark.parametrize(
    "arguments",
    [
        ["lab"],
        ["lab", "sideways"],
        ["lab", "up", "--delay", "-1"],
        ["lab", "up", "--delay", "soon"],
        ["lab", "up", "--loss", "101"],
        ["lab", "set", "--loss", "nan"],
        ["lab", "up", "--servers", "many"],
        ["lab", "up", "--nat", "a1"],
        ["lab", "up", "--nat", "a1=cone"],
        ["lab", "up", "--engine", "consul"],
        ["lab", "up", "--group", "access"],
        ["lab", "up", "--group", "access=a9"],
        ["lab", "up", "--group", "access=a1,a1"],
        ["lab", "up", "--group", "access=a1", "--nat", "a1=keep"],
        ["lab", "up", "--group", "access=a1", "--agents", "40"],
        ["lab", "up", "--group", "access=a1", "--devices", "201"],
        ["lab", "up", "--devices", "1"],
        ["lab", "down", "a1"],
        ["run", "--scenario", "absent"],
        ["run", "--scenario", "raft", "--agents", "1"],
    ],
)
def test_a_usage_error_exits_with_code_2(arguments: list[str]) -> None:
    assert main(arguments) == 2


def test_too_many_servers_exit_with_code_2_and_create_no_lab(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["lab", "up", "--servers", "10", "--dir", str(tmp_path / "lab")]) == 2
    assert "--servers must be 1 to 9, not 10" in capsys.readouterr().err
    assert not (tmp_path / "lab").exists()


def test_lab_up_uses_its_default_sizes_and_parses_nat_options(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    up = create_autospec(
        commands.up, return_value=discovery.take(topology.plan(tmp_path, 1, 0), {})
    )
    monkeypatch.setattr(commands, "up", up)
    assert main(["lab", "up", "--nat", "a1=keep", "--nat", "a2,a3=cgnat"]) == 0
    nats = (NatGroup(Nat.KEEP, ("a1",)), NatGroup(Nat.CGNAT, ("a2", "a3")))
    up.assert_called_once_with(
        Path(".lab"),
        3,
        4,
        Quality(),
        nats=nats,
        responders=1,
        hosts=0,
        engine=Engine.EMBEDDED,
        group=None,
        no_udp=(),
        is_patient=False,
        is_signed=False,
    )


def test_lab_set_changes_only_the_given_impairments(monkeypatch: pytest.MonkeyPatch) -> None:
    set_quality = create_autospec(commands.set_quality, return_value=Quality())
    monkeypatch.setattr(commands, "set_quality", set_quality)
    assert main(["lab", "set", "--loss", "5"]) == 0
    set_quality.assert_called_once_with(Path(".lab"), None, 5.0, None, None)


@pytest.mark.parametrize(
    "arguments",
    [["lab", "--dir", "d", "--json", "down"], ["lab", "down", "--dir", "d", "--json"]],
)
def test_common_options_come_before_or_after_the_command(
    arguments: list[str], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    removed: list[Path] = []
    monkeypatch.setattr(commands, "down", removed.append)
    assert main(arguments) == 0
    assert removed == [Path("d")]
    assert json.loads(capsys.readouterr().out) == {}


def test_matplotlib_is_imported_only_to_draw() -> None:
    code = "import sys, wgmap_chaos.main, wgmap_chaos.demo.steps; print(*sys.modules)"
    assert "matplotlib" not in subprocess.check_output([sys.executable, "-c", code], text=True)

"""`wgmap-agent use-names`, against a fake resolvectl that records its calls."""

import ipaddress
from pathlib import Path

import pytest

from wgmap_agent.cli import main as program
from wgmap_agent.cli import resolved

CONFIG = """
[agent]
name = "a1"
prefixes = ["10.66.1.1/32"]
overlay = ["10.66.0.0/15", "fd66::/64"]
[[server]]
name = "ms1"
control_key = "YWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWFhYWE="
endpoint = "192.0.2.1:51822"
control_address = "fd77:676d:6170::1"
"""
RESOLVECTL = """#!/bin/sh
[ "$#" = 1 ] && cat "$(dirname "$0")/domains" || echo "$@" >> "$(dirname "$0")/calls"
"""
REVERSE = f"~66.10.in-addr.arpa ~67.10.in-addr.arpa ~{'0.' * 12}6.6.d.f.ip6.arpa"


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "agent.toml").write_text(CONFIG)
    monkeypatch.setenv("PATH", f"{tmp_path}:/bin:/usr/bin")
    return tmp_path


@pytest.mark.parametrize(
    ("domains", "own"),
    [
        ("Global:\nLink 2 (eth0): ~elsewhere.example\nLink 3 (wgm-ctl): ~a\n    wgmap\n", "wgmap"),
        ("Global:\nLink 2 (eth0): corp.example\n", "~wgmap"),
        ("Global: corp.example\nLink 2 (eth0):\n", "~wgmap"),
    ],
    ids=["no search domain", "one of a link", "one of the host"],
)
def test_short_names_are_left_to_a_host_that_has_a_search_domain(
    folder: Path, domains: str, own: str
) -> None:
    """The resolver is first told that no other names are ours, because the first answer wins."""
    (folder / "domains").write_text(domains)
    (folder / "resolvectl").write_text(RESOLVECTL)
    (folder / "resolvectl").chmod(0o755)
    assert program.main(["use-names", "--config", str(folder / "agent.toml")]) == 0
    assert (folder / "calls").read_text().splitlines() == [
        "default-route wgm-ctl no",
        "domain wgm-ctl ",
        f"domain wgm-ctl {own} {REVERSE}",
        "dns wgm-ctl 127.0.0.66",
    ]


def test_a_host_without_systemd_resolved_gets_advice(
    folder: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(folder))
    assert program.main(["use-names", "--config", str(folder / "agent.toml")]) == 1
    assert "have its resolver ask 127.0.0.66" in capsys.readouterr().err


@pytest.mark.parametrize("text", ["10.66.0.0/15", "10.66.1.1/32", "fd66::/62", "0.0.0.0/0"])
def test_reverse_names_cover_a_prefix_and_nothing_else(text: str) -> None:
    prefix = ipaddress.ip_network(text)
    zones = list(resolved.reverse_zones(prefix))
    for address in (prefix[0], prefix[-1]):
        assert any(f".{address.reverse_pointer}".endswith(f".{zone}") for zone in zones)
    bits, step = (32, 8) if prefix.version == 4 else (128, 4)
    sizes = [2 ** (bits - step * (zone.count(".") - 1)) for zone in zones]
    assert sum(sizes) == prefix.num_addresses

"""The checks of ``wgmap-agent doctor``, without a network."""

from dataclasses import replace
from ipaddress import IPv6Address
from pathlib import Path
from unittest.mock import Mock

import pytest

from support.builders.host_files import write_files
from wgmap_agent.cli import doctor
from wgmap_agent.config import load


def test_the_mtu_is_checked_after_all_configured_servers_were_replaced(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = write_files(tmp_path)
    [configured] = load(path).server
    successor = replace(configured.info(), control_address=IPv6Address("fd77:676d:6170::2"))

    def query(_message: object, address: str, *_: object) -> None:
        if IPv6Address(address) != successor.control_address:
            raise TimeoutError

    monkeypatch.setattr("dns.query.udp", query)
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr("wgmap_agent.host.control_client.request", Mock())
    monkeypatch.setattr(doctor, "learned_servers", lambda _: (successor,))
    monkeypatch.setattr(doctor, "_check_local_networks", lambda _: [])
    for other in ("ipv6", "agent", "servers", "firewall", "names", "access_rules"):
        monkeypatch.setattr(doctor, f"_check_{other}", Mock(return_value=[]))
    assert [(finding.check, finding.verdict) for finding in doctor.check(path)] == [("MTU", "ok")]

"""The advice when a firewall drops the port of the API."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from wgmap.cli.api_client import Client, url_targets
from wgmap.errors import UnavailableError
from wgmap_cluster.cli import doctor_checks

CONFIG = """
server = {{name = "ms1", state_dir = "{folder}"}}
admin = {{listen = "{address}:8443", certificate = "{folder}/api.crt", key = "{folder}/api.key"}}
"""


@pytest.mark.parametrize(("address", "is_probed"), [("192.0.2.1", True), ("127.0.0.1", False)])
def test_doctor_probes_the_api_port_unless_it_listens_on_loopback(
    address: str, is_probed: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "server.toml"
    path.write_text(CONFIG.format(folder=tmp_path, address=address))
    own = Mock(endpoints=(), control_address="fd00::1", mesh_address="fd01::1")
    check = Mock(return_value=[])
    monkeypatch.setattr("socket.if_nametoindex", Mock())
    monkeypatch.setattr(
        "wgmap_cluster.membership.membership_file.load", lambda _: (Mock(servers=[own]), own)
    )
    monkeypatch.setattr("wgmap.cli.firewall_check.check", check)
    list(doctor_checks.check_server(path))
    labels = [opening.label for opening in check.call_args.args[0]]
    assert ("TCP 8443" in labels) == is_probed


def test_a_connect_timeout_of_the_api_client_suggests_a_firewall(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("socket.create_connection", Mock(side_effect=TimeoutError))
    with pytest.raises(UnavailableError, match="firewall"):
        Client(url_targets(["https://127.0.0.1:1"], None)).get("/v1/status")

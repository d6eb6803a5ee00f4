"""``wgmap-server open-api``: its files, and the certificates that a client then accepts."""

import asyncio
import json
import os
import ssl
from contextlib import closing
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from support.builders import tls
from support.ports import free_port
from support.processes.supervisor import Server
from wgmap.cli.api_client import Client, url_targets
from wgmap.config import load, to_toml
from wgmap_cluster.config import ServerConfig
from wgmap_cluster.main import main
from wgmap_cluster.setup import api_setup

NOBODY = 65534


def stopped_server(directory: Path, *endpoints: str) -> Path:
    (directory / "state").mkdir(parents=True)
    server = {"name": "ms1", "state_dir": str(directory / "state"), "endpoints": endpoints}
    path = directory / "server.toml"
    path.write_text(to_toml({"server": server}) + "# a comment")
    return path


def open_api(config: Path, *options: str) -> int:
    return main(["open-api", "--config", str(config), *options])


async def is_accepted(config: Path, host: str, trusted: str) -> bool:
    """Return whether a client that asks for ``host`` accepts the certificate of a server."""
    client = ssl.create_default_context(cadata=trusted)
    context = load(config, ServerConfig).admin.tls()
    loop = asyncio.get_running_loop()
    async with await loop.create_server(asyncio.Protocol, "127.0.0.1", ssl=context) as server:
        address = server.sockets[0].getsockname()
        try:
            _, writer = await asyncio.open_connection(*address, ssl=client, server_hostname=host)
        except ssl.SSLCertVerificationError:
            return False
        writer.close()
        await writer.wait_closed()
    return True


def forge(directory: Path, host: str) -> None:
    """Replace a server's certificate by one for another host, signed with its own key."""
    issuer = x509.load_pem_x509_certificate((directory / "api.crt").read_bytes())
    key = load_pem_private_key((directory / "api.key").read_bytes(), None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    subject = x509.Name.from_rfc4514_string(f"CN={host}")
    validity = issuer.not_valid_before_utc, issuer.not_valid_after_utc
    builder = x509.CertificateBuilder(issuer.subject, subject, key.public_key(), 1, *validity)
    forged = builder.sign(key, hashes.SHA256())
    (directory / "api.crt").write_bytes(forged.public_bytes(Encoding.PEM))


async def test_one_trust_file_verifies_all_servers_and_none_can_impersonate_another(
    tmp_path: Path,
) -> None:
    hosts = ("192.0.2.1", "2001:db8::2", "ms3.example.net")
    configs = {host: stopped_server(tmp_path / host, host) for host in hosts}
    opened = [api_setup.prepare(config, None, ()) for config in configs.values()]
    assert opened[1].urls() == ["https://[2001:db8::2]:8443"]
    trusted = "".join(each.certificate for each in opened)
    for own, config in configs.items():
        assert [host for host in (*hosts, "ms1") if await is_accepted(config, host, trusted)] == [
            own
        ]
    forge(tmp_path / hosts[0], hosts[2])
    assert not await is_accepted(configs[hosts[0]], hosts[2], trusted)


def test_repeating_open_api_changes_nothing(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config = stopped_server(tmp_path, "192.0.2.1:443")
    service_user = os.geteuid() or NOBODY
    os.chown(tmp_path / "state", service_user, -1)
    assert open_api(config) == 0
    first = capsys.readouterr()
    assert first.out == (tmp_path / "api.crt").read_text()
    assert "will serve the API at https://192.0.2.1:8443" in first.err
    key = (tmp_path / "api.key").stat()
    assert (key.st_uid, key.st_mode & 0o777) == (service_user, 0o600)
    settings = config.read_text()
    assert "# a comment\n" in settings
    assert open_api(config, "--host", "other.example.net") == 2
    assert open_api(config, "--listen", "127.0.0.1:1") == 2
    assert open_api(config, "--host", "192.0.2.1") == 0
    assert (capsys.readouterr().out, config.read_text()) == (first.out, settings)


async def test_an_extended_certificate_is_valid_for_the_old_and_the_new_hosts(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config = stopped_server(tmp_path, "192.0.2.1")
    results = []
    for host in ("192.0.2.1", "ms1.example.net", "ms1.example.net"):
        assert open_api(config, "--json", "--extend", "--host", host) == 0
        results.append(json.loads(capsys.readouterr().out))
    assert [result["changed"] for result in results] == [True, True, False]
    for host in ("192.0.2.1", "ms1.example.net"):
        assert await is_accepted(config, host, results[-1]["certificate"])


def test_the_operators_certificate_is_not_extended(tmp_path: Path) -> None:
    config = stopped_server(tmp_path, "192.0.2.1")
    operators = tls.make(tmp_path)
    (tmp_path / "api.key").write_bytes(operators.key.read_bytes())
    (tmp_path / "api.crt").write_bytes(operators.certificate.read_bytes())
    assert open_api(config, "--extend", "--host", "other.example.net") == 0
    assert (tmp_path / "api.crt").read_bytes() == operators.certificate.read_bytes()


def test_the_no_reload_option_leaves_a_running_server_alone(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("wgmap_cluster.runtime.state_dir.is_locked", lambda _: True)
    monkeypatch.setattr("wgmap_cluster.main._start_api", lambda *_: pytest.fail("reloaded"))
    config = stopped_server(tmp_path, "192.0.2.1")
    assert open_api(config, "--json", "--no-reload", "--listen", f"127.0.0.1:{free_port()}") == 0
    result = json.loads(capsys.readouterr().out)
    assert (result["changed"], result["serving"]) == (True, False)


def test_check_config_needs_no_certificate_and_names_an_invalid_key(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    config = stopped_server(tmp_path)
    start = f'{config.read_text()}\n[admin]\ncertificate = "/absent"\nkey = "/absent"\n'
    config.write_text(f'{start}listen = "0.0.0.0:8443"')
    assert main(["check-config", str(config)]) == 0
    config.write_text(f'{start}listen = "8443"')
    assert main(["check-config", str(config)]) == 2
    assert "admin.listen" in capsys.readouterr().err


@pytest.mark.slow
def test_a_running_server_serves_its_own_certificate_and_then_the_operators(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    def role(trusted: Path) -> object:
        return Client(url_targets(urls, trusted), token=token).get("/v1/whoami")["role"]

    with closing(Server(tmp_path, replica="wgmap_cluster.replica")) as server:
        server.ready()
        options = "--listen", f"127.0.0.1:{free_port()}", "--host", "127.0.0.1", "--json"
        assert open_api(server.config, *options) == 0
        urls = json.loads(capsys.readouterr().out)["urls"]
        local = Client(tmp_path / "admin.sock")
        token = local.change("POST", "/v1/tokens", {"name": "crm", "role": "read"})["token"]
        assert role(tmp_path / "api.crt") == "read"

        operators = tls.make(tmp_path)
        (tmp_path / "api.key").write_bytes(operators.key.read_bytes())
        (tmp_path / "api.crt").write_bytes(operators.certificate.read_bytes())
        assert open_api(server.config) == 0
        assert role(operators.certificate) == "read"

"""``wgmap-server open-api``: gives a server a certificate and the section ``[admin]``.

Only missing things are made. So the command can be repeated, and keeps an operator's certificate.
"""

import os
import ssl
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding

from wgmap.addresses import Endpoint, HostPort, literal_address
from wgmap.config import load, parse, to_toml
from wgmap.errors import ConfigError
from wgmap_cluster import self_signed
from wgmap_cluster.config import ServerConfig

PORT = 8443
CONNECT_TIMEOUT_S = 3.0
_ANY_ADDRESS = {4: "0.0.0.0", 6: "::"}  # The command exists to open the port.
_LOOPBACK = {4: "127.0.0.1", 6: "::1"}


class Opened(NamedTuple):
    """The API of a server, as its files describe it."""

    config: ServerConfig
    listen: Endpoint
    certificate: str  # in PEM format
    hosts: list[str]  # the addresses and DNS names in the certificate

    def urls(self) -> list[str]:
        """Return the URLs for clients. The listener has only one IP version."""
        version = self.listen.address.version
        hosts = (host for host in self.hosts if _ip_version(host) in (None, version))
        return [f"https://{HostPort(host, self.listen.port)}" for host in hosts]

    def is_served(self) -> bool:
        """Return whether the port answers with this certificate."""
        address = self.listen.address
        host = _LOOPBACK[address.version] if address.is_unspecified else str(address)
        try:
            served = ssl.get_server_certificate((host, self.listen.port), timeout=CONNECT_TIMEOUT_S)
        except OSError:
            return False
        return served == self.certificate


def prepare(path: Path, listen: Endpoint | None, hosts: Sequence[str]) -> Opened:
    """Write the certificate, its key and the section of the file at ``path``, if they are missing.

    Otherwise ``listen`` and ``hosts`` must be empty or agree with them. Raises ConfigError.
    """
    try:
        return _prepare(path, listen, hosts)
    except OSError as error:
        advice = "run this as root, after wgmap-server init or join"
        raise ConfigError(f"{error.filename or path}: {error.strerror}; {advice}") from error


def _prepare(path: Path, listen: Endpoint | None, hosts: Sequence[str]) -> Opened:
    config = load(path, ServerConfig)
    wanted = hosts or [endpoint.host for endpoint in config.server.endpoints]
    section = b""
    if config.admin.listen is None:
        section = _section(path.absolute().parent, listen or _default_listen(wanted))
        config = parse(path.read_bytes() + section, ServerConfig, f"{path} with a new [admin]")
    admin = config.admin
    assert admin.listen and admin.certificate and admin.key, "they go together"  # noqa: PT018
    if listen not in (None, admin.listen):
        raise ConfigError(f"{path} sets admin.listen to {admin.listen}; change it there")
    if not admin.certificate.exists() and not admin.key.exists():
        _write_certificate(config, wanted, admin.certificate, admin.key)
    remedy = f"for a new certificate, delete {admin.certificate} and {admin.key}, and repeat this"
    try:
        admin.tls()
        certificate = x509.load_pem_x509_certificate(admin.certificate.read_bytes())
    except (ConfigError, ValueError) as error:
        raise ConfigError(f"{error}; {remedy}") from error
    certified = _hosts_in(certificate)
    if missing := [host for host in hosts if host not in certified]:
        raise ConfigError(f"the certificate is not for {missing[0]}; {remedy}")
    if section:
        with path.open("ab") as file:  # Appending keeps the operator's comments.
            file.write(section)
    return Opened(config, admin.listen, certificate.public_bytes(Encoding.PEM).decode(), certified)


def _ip_version(host: str) -> int | None:
    address = literal_address(host)
    return None if address is None else address.version


def _default_listen(hosts: Sequence[str]) -> Endpoint:
    version = min(filter(None, map(_ip_version, hosts)), default=4)
    return Endpoint(ip_address(_ANY_ADDRESS[version]), PORT)


def _section(directory: Path, listen: Endpoint) -> bytes:
    files = {"certificate": str(directory / "api.crt"), "key": str(directory / "api.key")}
    return b"\n" + to_toml({"admin": {"listen": str(listen), **files}}).encode()


def _write_certificate(config: ServerConfig, hosts: Sequence[str], path: Path, key: Path) -> None:
    if not hosts:
        raise ConfigError("server.endpoints is empty; give this server's address with --host")
    service_user = config.server.state_dir.stat().st_uid
    # Some clients accept the common name as a host's name, unless it cannot be one.
    made = self_signed.make(f"wgmap {config.server.name:.58}", list(dict.fromkeys(hosts)))
    _create(key, made.key, 0o600, service_user)
    _create(path, made.certificate, 0o644, os.geteuid())


def _create(path: Path, content: bytes, mode: int, owner: int) -> None:
    """Write a new file. It follows no link, which the service's user may have put there."""
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        os.fchmod(file.fileno(), mode)
        os.fchown(file.fileno(), owner, -1)
        file.write(content)
        file.flush()
        os.fsync(file.fileno())  # With an empty file, the server would not start.


def _hosts_in(certificate: x509.Certificate) -> list[str]:
    with suppress(x509.ExtensionNotFound):
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        return [
            str(name.value) for name in names if isinstance(name, x509.DNSName | x509.IPAddress)
        ]
    return []

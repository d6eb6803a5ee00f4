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
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from wgmap.addresses import Endpoint, HostPort, literal_address
from wgmap.config import MAX_FILE_BYTES, parse, to_toml
from wgmap.errors import ConfigError
from wgmap.inputs import read_text
from wgmap_cluster.config import ServerConfig
from wgmap_cluster.listeners import self_signed

PORT = 8443
CONNECT_TIMEOUT_S = 3.0
_ANY_ADDRESS = {4: "0.0.0.0", 6: "::"}  # The command exists to open the port.
_LOOPBACK = {4: "127.0.0.1", 6: "::1"}


class Opened(NamedTuple):
    """The listen address and certificate of a server's API, as its files configure them."""

    config: ServerConfig
    listen: Endpoint
    certificate: str  # in PEM format
    hosts: list[str]  # the addresses and DNS names in the certificate
    is_changed: bool  # whether a file was written

    def urls(self) -> list[str]:
        """Return the URLs for clients. The listener has only one IP version."""
        version = self.listen.address.version
        hosts = (host for host in self.hosts if _ip_version(host) in (None, version))
        return [f"https://{HostPort(host, self.listen.port)}" for host in hosts]

    def is_served(self) -> bool:
        """Return whether the API's port presents this certificate."""
        address = self.listen.address
        host = _LOOPBACK[address.version] if address.is_unspecified else str(address)
        try:
            served = ssl.get_server_certificate((host, self.listen.port), timeout=CONNECT_TIMEOUT_S)
        except OSError:
            return False
        return served == self.certificate


def prepare(
    path: Path, listen: Endpoint | None, hosts: Sequence[str], *, extend: bool = False
) -> Opened:
    """Write the API's certificate, its key, and ``[admin]`` in ``path``, if they are missing.

    Otherwise ``listen`` and ``hosts`` must be empty or agree with them. With ``extend``, missing
    hosts are added to a certificate that was made here, and ignored in any other.
    Raises ConfigError.
    """
    try:
        return _prepare(path, listen, hosts, extend=extend)
    except OSError as error:
        advice = "run this as root, after wgmap-server init or join"
        raise ConfigError(f"{error.filename or path}: {error.strerror}; {advice}") from error


def _prepare(path: Path, listen: Endpoint | None, hosts: Sequence[str], *, extend: bool) -> Opened:
    text = read_text(path, MAX_FILE_BYTES)
    config = parse(text, ServerConfig, str(path))
    wanted = hosts or [endpoint.host for endpoint in config.server.endpoints]
    section = ""
    if config.admin.listen is None:
        section = _section(path.absolute().parent, listen or _default_listen(wanted))
        config = parse(text + section, ServerConfig, f"{path} with a new [admin]")
    admin = config.admin
    assert admin.listen and admin.certificate and admin.key, "they go together"  # noqa: PT018
    if listen not in (None, admin.listen):
        raise ConfigError(f"{path} sets admin.listen to {admin.listen}; change it there")
    is_new = not admin.certificate.exists() and not admin.key.exists()
    if is_new:
        _write_certificate(config, wanted, admin.certificate, admin.key)
    remedy = f"for a new certificate, delete {admin.certificate} and {admin.key}, and repeat this"
    try:
        admin.tls()
        certificate = x509.load_pem_x509_certificate(admin.certificate.read_bytes())
    except (ConfigError, ValueError) as error:
        raise ConfigError(f"{error}; {remedy}") from error
    missing = [host for host in hosts if host not in _hosts_in(certificate)]
    if missing and not extend:
        raise ConfigError(f"the certificate is not for {missing[0]}; {remedy}")
    is_extended = bool(missing) and self_signed.is_made_for(certificate, _common_name(config))
    if is_extended:
        all_hosts = [*_hosts_in(certificate), *missing]
        certificate = _replace_certificate(config, all_hosts, admin.certificate, admin.key)
    if section:
        with path.open("r+b") as file:  # It keeps its comments and its owner, and is now UTF-8.
            file.write((text + section).encode())
            file.truncate()
    pem = certificate.public_bytes(Encoding.PEM).decode()
    is_changed = bool(section) or is_new or is_extended
    return Opened(config, admin.listen, pem, _hosts_in(certificate), is_changed)


def _ip_version(host: str) -> int | None:
    address = literal_address(host)
    return None if address is None else address.version


def _default_listen(hosts: Sequence[str]) -> Endpoint:
    version = min(filter(None, map(_ip_version, hosts)), default=4)
    return Endpoint(ip_address(_ANY_ADDRESS[version]), PORT)


def _section(directory: Path, listen: Endpoint) -> str:
    files = {"certificate": str(directory / "api.crt"), "key": str(directory / "api.key")}
    return "\n" + to_toml({"admin": {"listen": str(listen), **files}})


def _write_certificate(config: ServerConfig, hosts: Sequence[str], path: Path, key: Path) -> None:
    if not hosts:
        raise ConfigError("server.endpoints is empty; give this server's address with --host")
    service_user = config.server.state_dir.stat().st_uid
    made = self_signed.make(_common_name(config), list(dict.fromkeys(hosts)))
    _create(key, made.key, 0o600, service_user)
    _create(path, made.certificate, 0o644, os.geteuid())


def _replace_certificate(
    config: ServerConfig, hosts: Sequence[str], path: Path, key: Path
) -> x509.Certificate:
    """Write and return a new certificate. The key stays, so one rename makes the whole change."""
    private = load_pem_private_key(key.read_bytes(), None)
    assert isinstance(private, ec.EllipticCurvePrivateKey), "it fits a certificate of ours"
    made = self_signed.make(_common_name(config), list(dict.fromkeys(hosts)), private)
    temporary = path.with_name(f"{path.name}.new")
    temporary.unlink(missing_ok=True)
    _create(temporary, made.certificate, 0o644, os.geteuid())
    temporary.replace(path)
    return x509.load_pem_x509_certificate(made.certificate)


def _common_name(config: ServerConfig) -> str:
    # Some clients accept the common name as a host's name, unless it cannot be one.
    return f"wgmap {config.server.name:.58}"


def _create(path: Path, content: bytes, mode: int, owner: int) -> None:
    """Write a new file without following symlinks, which the service's user may have planted."""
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

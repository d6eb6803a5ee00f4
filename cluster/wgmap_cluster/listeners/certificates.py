"""Reloads the operator's TLS certificates after a renewal, and reports their expiry.

A renewed file takes effect by itself. Until it matches its key, the previous certificate is served.
"""

import asyncio
import ssl
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import NoReturn

from wgmap.errors import ConfigError
from wgmap_cluster.config import ServerConfig

CHECK_S = 3.0
UNUSABLE = 0  # in place of the expiry of a certificate that cannot be loaded with its key
WARNING_S = 14 * 86400  # before the expiry


class TlsCertificate:
    """A TLS context that is reloaded when its certificate file changes."""

    def __init__(self, path: Path, load: Callable[[], ssl.SSLContext]) -> None:
        """Create the TLS context with ``load``, which reads the certificate ``path`` and its key.

        A ConfigError of ``load`` is passed on.
        """
        self._path = path
        self._load = load
        self._loaded = _read(path)
        self.context = load()

    async def wait_for_renewal(self) -> None:
        """Wait until a new certificate is usable, and replace ``context``.

        Two readings must agree, because a chain that is half written may load too.
        """
        previous = self._loaded
        while True:
            await asyncio.sleep(CHECK_S)
            content = _read(self._path)
            if content == previous and content != self._loaded:
                with suppress(ConfigError):  # The status reports it, from ``read_expiries``.
                    self.context = self._load()
                    self._loaded = content
                    return
            previous = content

    async def run(self) -> NoReturn:
        """Reload the TLS context after each renewal of the certificate, until cancelled."""
        while True:
            await self.wait_for_renewal()


def read_expiries(config: ServerConfig) -> dict[str, int]:
    """Return the Unix time at which each certificate expires, or UNUSABLE, by its setting."""
    files = {
        "admin.certificate": (config.admin.certificate, config.admin.key),
        "control.tls_certificate": (config.control.tls_certificate, config.control.tls_key),
    }
    return {setting: _expiry(path, key) for setting, (path, key) in files.items() if path}


def _expiry(path: Path, key: Path | None) -> int:
    from cryptography import x509  # noqa: PLC0415  # slow to import, and rarely needed

    try:
        ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(path, key, password="")
        certificate = x509.load_pem_x509_certificate(path.read_bytes())
    except (OSError, ValueError):
        return UNUSABLE
    return int(certificate.not_valid_after_utc.timestamp())


def _read(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError:
        return b""

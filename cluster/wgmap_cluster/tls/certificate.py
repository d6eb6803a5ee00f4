"""The listener's certificate. Agents do not check it, but a firewall on their way may."""

import os
import ssl
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import NameOID

from wgmap.errors import ConfigError
from wgmap_cluster.config import ControlSection

VALIDITY = timedelta(days=3650)  # longer than any process runs
CLOCK_MARGIN = timedelta(days=1)


def make_context(control: ControlSection) -> ssl.SSLContext:
    """Return a TLS context with the operator's certificate, or a new one. Raises ConfigError."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION
    if control.tls_certificate is None:
        # The module ssl reads only files. This one is in memory, so the key is stored nowhere.
        with os.fdopen(os.memfd_create("certificate"), "wb", buffering=0) as file:
            file.write(_make_self_signed())
            context.load_cert_chain(f"/proc/self/fd/{file.fileno()}")
        return context
    try:
        context.load_cert_chain(control.tls_certificate, control.tls_key, password="")
    except OSError as error:
        settings = "control.tls_certificate and control.tls_key"
        raise ConfigError(f"{settings}: {error.strerror or error}") from error
    return context


def _make_self_signed() -> bytes:
    """Return a new private key and its certificate, in PEM format."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, "wgmap")])
    today = datetime.now(UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(name)
        .issuer_name(name)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(today - CLOCK_MARGIN)
        .not_valid_after(today + VALIDITY)
        .sign(key, hashes.SHA256())
    )
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return private + certificate.public_bytes(Encoding.PEM)

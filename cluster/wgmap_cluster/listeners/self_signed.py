"""Makes self-signed certificates for a server's listeners.

Such a certificate is not a CA. A client can therefore trust those of all servers in one file, and
still no server can issue one for the address of another.
"""

from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from typing import NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from wgmap.addresses import literal_address

VALIDITY = timedelta(days=3650)  # Each renewal would need a new file on every client.
CLOCK_MARGIN = timedelta(days=1)


class SelfSigned(NamedTuple):
    """A private key and its certificate, in PEM format."""

    key: bytes
    certificate: bytes


def make(
    common_name: str, hosts: Sequence[str], key: ec.EllipticCurvePrivateKey | None = None
) -> SelfSigned:
    """Return a certificate for ``hosts`` (addresses or DNS names), with ``key`` or a new key."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    serial_number = x509.random_serial_number()
    subject = _subject(common_name, serial_number)
    today = datetime.now(UTC)
    certificate = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(subject)
        .public_key(key.public_key())
        .serial_number(serial_number)
        .not_valid_before(today - CLOCK_MARGIN)
        .not_valid_after(today + VALIDITY)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH]), critical=False)
        .add_extension(x509.SubjectAlternativeName(map(_general_name, hosts)), critical=False)
        .sign(key, hashes.SHA256())
    )
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    return SelfSigned(private, certificate.public_bytes(Encoding.PEM))


def is_made_for(certificate: x509.Certificate, common_name: str) -> bool:
    """Return whether a certificate has the subject and issuer that ``make`` gives it."""
    subject = _subject(common_name, certificate.serial_number)
    return certificate.subject == certificate.issuer == subject


def _subject(common_name: str, serial_number: int) -> x509.Name:
    # Clients look a certificate up by its subject, and may also have its predecessor.
    return x509.Name(
        [
            x509.NameAttribute(NameOID.COMMON_NAME, common_name),
            x509.NameAttribute(NameOID.SERIAL_NUMBER, f"{serial_number:x}"),
        ]
    )


def _general_name(host: str) -> x509.GeneralName:
    address = literal_address(host)
    return x509.DNSName(host) if address is None else x509.IPAddress(address)

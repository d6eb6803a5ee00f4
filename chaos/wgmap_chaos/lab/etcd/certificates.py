"""A throwaway certificate authority, whose keys and certificates are PEM files in one directory.

The certificates have the key identifiers and the key usage of RFC 5280, which Python's TLS demands.
"""

from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

AUTHORITY = "ca"
LIFETIME = timedelta(days=365)
# Backdated certificates can be issued expired, and survive a clock that is set back.
BACKDATING = timedelta(days=365)
AUTHORITY_USAGE = x509.KeyUsage(
    digital_signature=False,
    content_commitment=False,
    key_encipherment=False,
    data_encipherment=False,
    key_agreement=False,
    key_cert_sign=True,
    crl_sign=True,
    encipher_only=False,
    decipher_only=False,
)


@dataclass(frozen=True, slots=True)
class Authority:
    """Issues certificates; etcd takes a certificate's common name as the name of the user."""

    directory: Path

    def certificate(self, name: str) -> Path:
        """Return the path of the certificate with this common name."""
        return self.directory / f"{name}.pem"

    def key(self, name: str) -> Path:
        """Return the path of the private key for this common name."""
        return self.directory / f"{name}.key"

    def create(self) -> None:
        """Write the CA's own key and certificate."""
        key = ec.generate_private_key(ec.SECP256R1())
        draft = _draft(AUTHORITY, key, None)
        draft = draft.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        draft = draft.add_extension(AUTHORITY_USAGE, critical=True)
        identifier = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
        draft = draft.add_extension(identifier, critical=False)
        self._write(AUTHORITY, key, draft.sign(key, hashes.SHA256()))

    def issue(self, name: str, address: str = "", not_after: datetime | None = None) -> None:
        """Write a new key and certificate: a client's, or with an IP ``address`` a server's."""
        key = ec.generate_private_key(ec.SECP256R1())
        signer = self._signer()
        issuer = x509.AuthorityKeyIdentifier.from_issuer_public_key(signer.public_key())
        draft = _draft(name, key, not_after).add_extension(issuer, critical=False)
        if address:
            names = x509.SubjectAlternativeName([x509.IPAddress(ip_address(address))])
            draft = draft.add_extension(names, critical=False)
        self._write(name, key, draft.sign(signer, hashes.SHA256()))

    def revoke(self, name: str) -> Path:
        """Write a revocation list in DER with only this certificate, and return its path."""
        now = datetime.now(UTC)
        serial = x509.load_pem_x509_certificate(self.certificate(name).read_bytes()).serial_number
        entry = x509.RevokedCertificateBuilder().serial_number(serial).revocation_date(now)
        revocations = (
            x509.CertificateRevocationListBuilder()
            .issuer_name(_common_name(AUTHORITY))
            .last_update(now)
            .next_update(now + LIFETIME)
            .add_revoked_certificate(entry.build())
            .sign(self._signer(), hashes.SHA256())
        )
        path = self.directory / f"{name}.crl"
        path.write_bytes(revocations.public_bytes(serialization.Encoding.DER))
        return path

    def _signer(self) -> ec.EllipticCurvePrivateKey:
        key = serialization.load_pem_private_key(self.key(AUTHORITY).read_bytes(), None)
        assert isinstance(key, ec.EllipticCurvePrivateKey)
        return key

    def _write(
        self, name: str, key: ec.EllipticCurvePrivateKey, certificate: x509.Certificate
    ) -> None:
        pem = serialization.Encoding.PEM
        self.key(name).touch(mode=0o600)
        self.key(name).write_bytes(
            key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
        )
        self.certificate(name).write_bytes(certificate.public_bytes(pem))


def _draft(
    name: str, key: ec.EllipticCurvePrivateKey, not_after: datetime | None
) -> x509.CertificateBuilder:
    now = datetime.now(UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(_common_name(name))
        .issuer_name(_common_name(AUTHORITY))
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - BACKDATING)
        .not_valid_after(not_after or now + LIFETIME)
    )


def _common_name(name: str) -> x509.Name:
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])

"""Certificates with any content, and the hosts that have them, without the signer's ledger."""

from hashlib import sha256
from typing import Any

from msgspec.structs import replace

from support.builders.state_machine import prefix
from wgmap.protocol.trust import (
    Certificate,
    CertificateKind,
    Credentials,
    Trust,
    Verified,
    certificate_in,
    public_key,
    sign,
    verify_proof,
)

SIGNER = b"s" * 32  # private, like the next
OTHER_SIGNER = b"t" * 32
SERIAL = 10


def secret_of(name: str) -> bytes:
    """Return the private subject key in a host's invitation."""
    return sha256(name.encode()).digest()


def certify(name: str, *prefixes: str, signer: bytes = SIGNER, **fields: Any) -> bytes:
    """Return a host's signed certificate, unless the fields say otherwise."""
    holder = public_key(secret_of(name))
    certificate = Certificate(
        CertificateKind.HOST, holder, name, tuple(map(prefix, prefixes)), serial=SERIAL
    )
    return sign(signer, replace(certificate, **fields))


def trust_of(name: str, *prefixes: str, signer: bytes = SIGNER, **fields: Any) -> Trust:
    """Return the ``Trust`` of a host with such a certificate."""
    certificate = certify(name, *prefixes, signer=signer, **fields)
    return Trust(Credentials(public_key(signer), secret_of(name), certificate), name.encode())


def renew(trust: Trust, **fields: Any) -> None:
    """Give a host its next certificate, with these changes."""
    own = trust.own.certificate
    assert trust.take(sign(SIGNER, replace(own, serial=own.serial + 1, **fields)))


def admit(trust: Trust, proof: bytes, data_key: bytes) -> Verified:
    """Verify a peer's proof, then check its certificate against a host's floor and fence."""
    verify_proof(trust.credentials.signer, proof, data_key)
    return trust.peer(certificate_in(proof))

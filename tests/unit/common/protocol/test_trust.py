"""Certificates and proofs: each kind of bad input is refused, with its reason."""

from ipaddress import ip_network

import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from support.builders.proofs import (
    OTHER_SIGNER,
    SERIAL,
    SIGNER,
    admit,
    certify,
    renew,
    secret_of,
    trust_of,
)
from support.builders.state_machine import prefix
from wgmap.protocol.trust import (
    CertificateKind,
    Credentials,
    RejectionReason,
    Trust,
    UntrustedError,
    certificate_in,
    covers,
    own_key_in,
)

KEY = b"k" * 32
ALICE = trust_of("alice", "10.0.0.1", floor=SERIAL, fence="ours")
PROOF = trust_of("bob", "10.0.0.2").prove(KEY)
HEADER = PROOF.removesuffix(certificate_in(PROOF))


def signed(*fields: object) -> bytes:
    """Return an array with a valid signature, as another release might make it."""
    content = msgspec.msgpack.encode(fields)
    signer = Ed25519PrivateKey.from_private_bytes(SIGNER)
    return signer.sign(b"wgmap certificate 1" + content) + content


BAD_PROOFS = {
    "missing": (b"", RejectionReason.UNSIGNED),
    "other key": (trust_of("bob").prove(b"x" * 32), RejectionReason.OTHER_KEY),
    "other holder": (HEADER + certify("carol"), RejectionReason.OTHER_KEY),
    "later certificate": (
        HEADER + certify("bob", "10.0.0.2", serial=11),
        RejectionReason.OTHER_KEY,
    ),
    "short holder": (HEADER + certify("bob", holder=b""), RejectionReason.OTHER_KEY),
    "other signer": (trust_of("bob", signer=OTHER_SIGNER).prove(KEY), RejectionReason.OTHER_SIGNER),
    "device": (HEADER + certify("bob", kind=CertificateKind.DEVICE), RejectionReason.OTHER_KIND),
    "group": (HEADER + certify("bob", kind=CertificateKind.GROUP), RejectionReason.OTHER_KIND),
    "below the floor": (trust_of("bob", serial=SERIAL - 1).prove(KEY), RejectionReason.OLD),
    "fence": (trust_of("bob", fence="theirs").prove(KEY), RejectionReason.FENCED),
    "unknown field": (
        HEADER + signed(1, KEY, "b", [], [], "", 10, 0, [], "", 1),
        RejectionReason.UNREADABLE,
    ),
    "unknown kind": (HEADER + signed(9, KEY, "b", []), RejectionReason.UNREADABLE),
    "empty prefix": (HEADER + signed(1, KEY, "b", [b""]), RejectionReason.UNREADABLE),
}


@pytest.mark.parametrize("fence", ["", "ours"])
def test_a_verified_proof_yields_the_certified_prefixes_of_host_and_group(fence: str) -> None:
    bob = trust_of("bob", "fd00::2", fence=fence, group_prefixes=(prefix("10.1.0.0/24"),))
    networks = admit(ALICE, bob.prove(KEY), KEY).networks
    assert networks == (ip_network("fd00::2"), ip_network("10.1.0.0/24"))
    assert admit(bob, ALICE.prove(KEY), KEY).certificate.name == "alice"


@pytest.mark.parametrize("case", BAD_PROOFS)
def test_a_bad_proof_is_refused_with_its_reason(case: str) -> None:
    proof, reason = BAD_PROOFS[case]
    with pytest.raises(UntrustedError, match=f"^{reason}$"):
        admit(ALICE, proof, KEY)


def test_every_damage_of_a_proof_is_refused() -> None:
    admit(ALICE, PROOF, KEY)
    damaged = [PROOF + b"\0"]
    for index, byte in enumerate(PROOF):
        damaged.append(PROOF[:index])
        damaged += [PROOF[:index] + bytes([byte ^ bit]) + PROOF[index + 1 :] for bit in (1, 128)]
    for proof in damaged:
        with pytest.raises(UntrustedError):
            admit(ALICE, proof, KEY)


def test_every_rejection_reason_has_a_distinct_explanation() -> None:
    assert len({reason.explanation for reason in RejectionReason}) == len(RejectionReason)


def test_a_host_installs_only_a_newer_certificate_issued_to_itself() -> None:
    bob = trust_of("bob")
    assert not bob.take(b"")
    assert not bob.take(certify("bob", "10.0.0.9"))
    assert not bob.take(certify("carol", serial=11))
    assert not bob.take(certify("bob", serial=11, signer=OTHER_SIGNER))
    assert not bob.take(certify("bob", serial=11, kind=CertificateKind.DEVICE))
    assert bob.take(certify("bob", serial=11))


def test_after_a_renewal_the_invitations_key_no_longer_authenticates_the_host() -> None:
    bob = trust_of("bob")
    renew(bob, holder=own_key_in(bob.prove(KEY)))
    restarted = Trust(Credentials.read(bob.credentials.write()), b"bob")
    assert admit(ALICE, restarted.prove(KEY), KEY).certificate.serial == SERIAL + 1
    with pytest.raises(UntrustedError):
        Trust(bob.credentials, b"the thief's control key")


def test_a_host_whose_own_key_is_certified_rejects_certificates_for_its_invitation_key() -> None:
    bob = trust_of("bob")
    renew(bob, holder=own_key_in(bob.prove(KEY)))
    restarted = Trust(Credentials.read(bob.credentials.write()), b"bob")
    for host in (bob, restarted):
        assert not host.take(certify("bob", serial=SERIAL + 9))
        renew(host)


def test_a_host_cannot_claim_another_hosts_key_for_its_next_certificate() -> None:
    content = HEADER[64:] + certify("mallory")
    holder = Ed25519PrivateKey.from_private_bytes(secret_of("mallory"))
    proof = holder.sign(b"wgmap data key 1" + KEY + content) + content
    admit(ALICE, proof, KEY)
    with pytest.raises(UntrustedError):
        own_key_in(proof)


def test_damaged_credentials_are_refused() -> None:
    text = ALICE.credentials.write()
    for index in range(len(text) - 4):  # The last characters have unused bits.
        other = "B" if text[index] == "A" else "A"
        for damaged in (text[:index], text[:index] + other + text[index + 1 :]):
            with pytest.raises(ValueError, match=r"."):
                Trust(Credentials.read(damaged), b"alice")


def test_a_prefix_covers_neither_wider_ones_nor_the_other_family() -> None:
    wide = [ip_network("10.0.0.0/24"), ip_network("::/0")]
    assert covers(wide, [ip_network("10.0.0.0/24"), ip_network("10.0.0.7")])
    assert not covers(wide, [ip_network("10.0.0.7"), ip_network("10.0.0.0/23")])

"""The ledger's index, and the signer's rules that the tests of the commands do not reach."""

import random
from collections.abc import Iterator
from contextlib import closing
from unittest import mock

import pytest

from support.builders.state_machine import prefix
from wgmap.errors import LimitError
from wgmap.protocol.trust import Certificate, CertificateKind
from wgmap_cluster.signing.ledger import Ledger, LedgerEntry, Settings
from wgmap_cluster.signing.signer import Change, Signer
from wgmap_cluster.state.prefixes import around, overlaps

SECRET = bytes(32)
OVERLAY = (prefix("10.0.0.0/8"),)


@pytest.fixture
def signer() -> Iterator[Signer]:
    with closing(Ledger()) as ledger:
        ledger.set_settings(Settings("acme", OVERLAY, OVERLAY))
        yield Signer(SECRET, ledger)


def test_the_ledgers_prefix_index_finds_the_same_overlaps_as_a_linear_scan(signer: Signer) -> None:
    rng = random.Random(1)
    addresses = (bytes(rng.choices((0, 255), k=size)) for size in (4, 16) * 60)
    prefixes = [around(address, rng.randint(0, 8 * len(address))) for address in addresses]
    for serial, each in enumerate(prefixes, 1):
        certificate = Certificate(CertificateKind.HOST, b"", f"p{serial}", (each,), serial=serial)
        signer.ledger.put(LedgerEntry(certificate, serial))
    for each in prefixes:
        found = [claim.prefix for claim in signer.ledger.claims(each)]
        assert sorted(found) == sorted(other for other in prefixes if overlaps(each, other))


def test_a_signature_costs_the_same_in_a_larger_ledger(signer: Signer) -> None:
    def add(name: str) -> None:
        signer.invite(name, Change(), SECRET, 0)
        signer.add(CertificateKind.DEVICE, f"phone-{name}", Change(holder=SECRET), 0)

    def count_instructions(name: str, route: str) -> int:
        handler = mock.Mock(return_value=0)
        signer.ledger.database.set_progress_handler(handler, 1)
        add(name)
        signer.change(name, Change(routes=(prefix(route),)), 0)
        signer.delivered(signer.renew(name, 0))
        signer.end(name, 0)
        signer.ledger.database.set_progress_handler(None, 1)
        return handler.call_count

    signer.add(
        CertificateKind.GROUP, "access", Change(prefixes=(prefix("10.9.0.0/16"),), holder=SECRET), 0
    )
    few = count_instructions("a", "10.1.0.0/16")
    for number in range(200):
        add(f"p{number}")
    assert count_instructions("b", "10.2.0.0/16") < few + 200


def test_a_deleted_peers_address_is_reused_only_after_the_floor_revokes_its_certificate(
    signer: Signer,
) -> None:
    signer.ledger.set_settings(Settings("acme", OVERLAY, (prefix("10.0.0.0/30"),)))
    signer.invite("a", Change(), SECRET, 0)
    signer.invite("b", Change(), SECRET, 0)
    signer.end("b", 0)
    for _ in range(2):
        with pytest.raises(LimitError):
            signer.invite("c", Change(), SECRET, 0)
        signer.raise_floor()
        signer.delivered(signer.renew("a", 0))
    signer.invite("c", Change(), SECRET, 0)


def test_the_floor_does_not_revoke_a_certificate_until_its_renewal_is_delivered(
    signer: Signer,
) -> None:
    first, _ = signer.invite("a", Change(), SECRET, 1)
    signer.delivered(first)
    signer.renew("a", 2)
    signer.raise_floor()
    assert signer.ledger.floor == first.entry.certificate.serial


def test_a_restored_ledger_recovers_no_revoked_peer_and_no_device_without_a_group(
    signer: Signer,
) -> None:
    address = (prefix("10.0.0.1/32"),)
    signer.end("stolen", 1)
    assert not signer.recover(
        Certificate(CertificateKind.HOST, SECRET, "stolen", address, serial=5)
    )
    assert not signer.recover(
        Certificate(CertificateKind.DEVICE, SECRET, "phone", address, serial=5)
    )
    assert signer.recover(Certificate(CertificateKind.HOST, SECRET, "other", address, serial=5))
    assert not signer.recover(Certificate(CertificateKind.HOST, SECRET, "older", address, serial=4))

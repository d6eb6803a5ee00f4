"""A signed tenant refuses the changes that its hosts would reject, and stores their proofs."""

from typing import Any

import pytest
from msgspec.structs import replace

from support.builders.state_machine import (
    ORIGIN,
    Driver,
    enrol,
    key,
    load_snapshot,
    prefix,
    register,
    set_peer,
    set_tenant,
)
from wgmap.identifiers import DEFAULT_TENANT, PeerNumber
from wgmap.protocol import trust
from wgmap_cluster.state import commands, rows
from wgmap_cluster.state.commands import MAX_COMMAND_BYTES, Invite, Join, Reason
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.peer_spec import MAX_CERTIFICATE_BYTES, MAX_PROOF_BYTES, PeerSpec
from wgmap_cluster.state.prefixes import MAX_PREFIXES
from wgmap_cluster.state.rows import Role

NETWORK = "10.66.1.0/24"
HOST = "10.66.0.2/32"


def invite(number: int, name: str, *prefixes: str, signed: bool = True, **fields: Any) -> Invite:
    spec = PeerSpec(tuple(map(prefix, prefixes)), certificate=b"c%d" % number if signed else b"")
    command = Invite(
        f"i{number}", name, DEFAULT_TENANT, spec, (key(900 + number),), 60, 1, False, ORIGIN
    )
    return replace(command, **fields)


def join(invitation: int, host: int) -> Join:
    return Join(f"i{invitation}", key(host), "host", ORIGIN)


@pytest.fixture
def signed() -> Driver:
    driver = Driver()
    driver.done(invite(1, "a1", NETWORK))
    driver.done(join(1, 1))
    driver.done(replace(register(1, 1, NETWORK), proof=b"proof"))
    return driver


@pytest.fixture
def unsigned() -> Driver:
    driver = Driver()
    driver.done(enrol("a1", 1, NETWORK))
    return driver


@pytest.mark.parametrize("nested", ["10.66.1.7/32", "10.66.0.0/20"])
def test_prefixes_may_be_nested_only_within_one_peer(signed: Driver, nested: str) -> None:
    assert signed.refused(invite(2, "a2", nested)) is Reason.SIGNED
    both = prefix(NETWORK), prefix(nested)
    signed.done(set_peer(signed.machine, "a1", prefixes=both, certificate=b"new"))


def test_a_second_invitation_for_a_name_withdraws_the_first(signed: Driver) -> None:
    signed.done(invite(2, "a2", HOST))
    signed.done(invite(3, "A2", HOST))
    assert signed.refused(join(2, 2)) is Reason.WITHDRAWN
    signed.done(join(3, 2))


def test_an_older_unsigned_invitation_works_only_while_the_tenant_is_unsigned() -> None:
    driver = Driver()
    driver.done(invite(1, "{host}", signed=False))
    driver.done(invite(2, "a2", HOST))
    assert driver.refused(join(1, 1)) is Reason.SIGNED
    driver.done(commands.Withdraw("i2", ORIGIN))
    driver.done(join(1, 1))


@pytest.mark.parametrize("host", [1, 2], ids=["same key", "new key"])
def test_an_unsigned_host_gets_its_certificate_by_joining_with_a_replacement_invitation(
    unsigned: Driver, host: int
) -> None:
    assert unsigned.refused(invite(1, "a1", HOST, replaces=True)) is Reason.INVALID
    unsigned.done(invite(1, "a1", NETWORK, replaces=True))
    assert unsigned.done(join(1, host)).count
    assert not unsigned.done(join(1, host)).count
    assert unsigned.machine.state.peers[PeerNumber(1)].spec == PeerSpec(
        (prefix(NETWORK),), certificate=b"c1"
    )


def test_only_an_admin_may_add_the_first_certificate_to_a_tenant_with_unsigned_peers(
    unsigned: Driver,
) -> None:
    token = rows.Token("portal", bytes(32), Role.OPERATE)
    unsigned.done(commands.CreateToken(token, ORIGIN))
    portal = replace(ORIGIN, token=token.id, role=token.role)
    certify = set_peer(unsigned.machine, "a1", certificate=b"junk")
    assert unsigned.refused(invite(2, "a2", HOST, origin=portal)) is Reason.CHANGEOVER
    assert unsigned.refused(replace(certify, origin=portal)) is Reason.CHANGEOVER
    unsigned.done(set_tenant(1))
    unsigned.done(invite(1, "first", HOST, origin=portal, tenant=1))
    unsigned.done(invite(2, "a2", HOST, origin=replace(ORIGIN, role=Role.ADMIN)))
    unsigned.done(invite(3, "a1", replaces=True, origin=portal))


def test_changes_that_would_invalidate_an_open_invitations_certificate_are_refused(
    signed: Driver,
) -> None:
    signed.done(invite(2, "a1", replaces=True))
    changes = [
        set_peer(signed.machine, "a1", new_name="b1", certificate=b"new"),
        set_tenant(0, domain="acme.example"),
        set_tenant(0, "10.66.0.0/20"),
    ]
    assert {signed.refused(change) for change in changes} == {Reason.SIGNED}
    signed.done(set_tenant(0, "10.0.0.0/8", "fd66::/64"))
    signed.done(commands.Withdraw("i2", ORIGIN))
    for change in changes:
        signed.done(change)


def test_an_unsigned_peer_has_no_proof_stored(unsigned: Driver) -> None:
    unsigned.done(replace(register(1, 1, NETWORK), proof=b"junk"))
    assert not unsigned.machine.state.proofs


def test_neither_a_renewal_nor_a_move_rewrites_the_proof(signed: Driver) -> None:
    signed.done(commands.Expire(10))
    move = replace(register(1, 2, NETWORK, at="192.0.2.99"), proof=b"proof")
    for command in (commands.Renew((PeerNumber(1),)), move):
        signed.done(command)
        assert b"proof" not in next(rows.pack(signed.changed(), MAX_COMMAND_BYTES))


def test_a_snapshot_keeps_the_proof_and_the_tenant_signed(signed: Driver) -> None:
    loaded = Machine()
    load_snapshot(loaded, signed.machine.snapshot())
    assert loaded.state.is_signed(DEFAULT_TENANT)
    assert list(loaded.state.walk([rows.Proof], 10)) == [(rows.Proof(PeerNumber(1), b"proof"),)]


def test_revoking_the_last_signed_peer_deletes_its_proof_and_makes_the_tenant_unsigned(
    signed: Driver,
) -> None:
    signed.done(commands.Revoke("a1", ORIGIN))
    assert not signed.machine.state.proofs
    signed.done(enrol("a2", 2, HOST))


def test_the_largest_registration_fits_an_entry_of_the_log() -> None:
    assert (MAX_CERTIFICATE_BYTES, MAX_PROOF_BYTES) == (trust.MAX_BYTES, trust.MAX_PROOF_BYTES)
    locators = rows.MAX_LOCATORS * (rows.Locator(bytes(16), 65535, 255, 255, bytes(16)),)
    offers = MAX_PREFIXES * (commands.Offer(prefix("fd66::1/128"), locators, 60),)
    largest = replace(register(1, 1 << 63), offers=offers, proof=bytes(MAX_PROOF_BYTES))
    assert commands.decode(commands.encode(largest)) == largest

"""Map-Registers at a responder with a log: acceptance, answers, refusals and counters."""

import ipaddress
from dataclasses import replace

import pytest

from support.builders.state_machine import ORIGIN, enrol, prefix, set_peer
from support.builders.state_machine import key as control_key
from support.builders.state_machine import register as registers
from support.fakes.responder import map_register
from support.sim.registering import A1, HOME, OUTER, Registering, agent, with_proofs
from wgmap.addresses import Endpoint
from wgmap.identifiers import DEFAULT_TENANT, PeerNumber, TenantId
from wgmap.lisp.auth import sign, verify
from wgmap.lisp.codec import decode, encode
from wgmap.lisp.messages import (
    AuthAlgorithm,
    Authentication,
    Eid,
    Locator,
    LocatorForm,
    MapNotify,
    MapRegister,
    Record,
    XtrId,
)
from wgmap.lisp.sync_token import CLONED, UNKNOWN, SyncToken
from wgmap.protocol.nat_probe import MAX_PROOFS, Proof
from wgmap_cluster.responder.actions import PROPOSAL_TIMEOUT_S
from wgmap_cluster.responder.cookies import PERIOD_S
from wgmap_cluster.responder.registrations import RENEW_INTERVAL_S
from wgmap_cluster.state.commands import (
    Enrol,
    Expire,
    NewPeer,
    Register,
    Renew,
    Revoke,
    SetTenant,
)
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.rows import Registration
from wgmap_cluster.stream.messages import Cloned, ProposeResult, Source

PLAIN = ("10.9.9.9", 4342)
HALF_TTL_S = 1800.0


@pytest.fixture
def server() -> Registering:
    """A responder with one peer, which an operator has allowed its address."""
    made = strict_server()
    made.apply(set_peer(made.driver.machine, "a1", allowed_endpoints=(prefix(f"{OUTER}/32"),)))
    return made


def strict_server() -> Registering:
    """Return a responder with one peer, which must prove its endpoints."""
    made = Registering()
    made.apply(enrol("a1", 1, "10.66.1.0/24", "fd66::1/128"))
    return made


def register(nonce: int, *prefixes: str, at: str = str(OUTER), ttl: int = 60) -> bytes:
    return map_register(nonce, *prefixes, at=at, ttl=ttl)


def mappings(server: Registering) -> list[str]:
    found = server.driver.machine.state.mappings
    return sorted(str(ipaddress.ip_network((raw[1:], raw[0]))) for _, raw in found)


def prefixes(notify: MapNotify) -> list[str]:
    return [str(record.eid.prefix) for record in notify.records]


def test_a_registration_is_acknowledged_with_the_accepted_records(server: Registering) -> None:
    notify = server.register(register(7, "10.66.1.0/24", "fd66::1/128"))
    assert notify.nonce == 7
    assert prefixes(notify) == ["10.66.1.0/24", "fd66::1/128"]
    assert all(record.version == 1 and record.authoritative for record in notify.records)
    locator = notify.records[0].locators[0]
    assert (locator.address, locator.port, locator.key) == (OUTER, 51820, control_key(99))


def test_the_acknowledgement_says_whether_early_packets_are_allowed(server: Registering) -> None:
    for early in (True, False, True):
        server.apply(SetTenant(DEFAULT_TENANT, ORIGIN, early_packets=early))
        notify = server.register(register(7, "10.66.1.0/24"))
        assert [record.early for record in notify.records] == [early]


def test_a_registration_is_acknowledged_only_after_its_commit(server: Registering) -> None:
    server.held = []
    assert server.send(register(1, "10.66.1.0/24")) == []
    (asked,) = server.held
    (answer,) = server.end(asked)
    assert answer.destination == A1


def test_an_uncommitted_registration_is_not_acknowledged(server: Registering) -> None:
    server.held = []
    for nonce in (1, 2):
        assert server.send(register(nonce, "10.66.1.0/24")) == []
        end = ProposeResult(server.held[-1].number, applied=False)
        assert server.do(server.service.on_replica_message(end, server.now)) == []
    assert server.counted("registration.not_committed") == 2
    # The replica loses the proposal, so it times out and the next registration proceeds.
    assert server.send(register(3, "10.66.1.0/24")) == []
    assert server.tick(PROPOSAL_TIMEOUT_S) == []
    assert server.counted("registration.not_committed") == 3
    assert server.send(register(3, "10.66.1.0/24")) == []
    assert len(server.held) == 4


def test_registrations_in_flight_are_dropped_when_the_replica_disconnects(
    server: Registering,
) -> None:
    server.held = []
    server.send(register(1, "10.66.1.0/24"))
    server.service.on_replica_detached()
    assert server.send(register(1, "10.66.1.0/24")) == []
    assert server.counted("rejected.registration_no_replica") == 1
    server.service.on_replica_attached(server.now)
    server.send(register(1, "10.66.1.0/24"))
    assert len(server.end(server.held[-1])) == 1


@pytest.mark.parametrize("ephemeral", [False, True])
def test_only_an_ephemeral_host_has_an_early_renewal_recorded(
    server: Registering, ephemeral: bool
) -> None:
    server.apply(set_peer(server.driver.machine, "a1", ephemeral=ephemeral))
    server.register(register(5, "10.66.1.0/24"))
    server.apply(Expire(HALF_TTL_S - 1))
    server.register(register(5, "10.66.1.0/24"))
    server.tick(RENEW_INTERVAL_S)
    assert seen(server) == (HALF_TTL_S - 1 if ephemeral else 0.0)


def test_an_unchanged_registration_needs_no_log_entry_and_counts_as_a_renewal(
    server: Registering,
) -> None:
    datagram = register(5, "10.66.1.0/24")
    first = server.register(datagram)
    server.apply(Expire(HALF_TTL_S))
    entries = len(server.driver.log)
    for _ in range(3):
        assert server.register(datagram) == first
    assert len(server.driver.log) == entries
    server.tick(RENEW_INTERVAL_S)
    assert server.proposed[-1].command == Renew((PeerNumber(1),)), "once"
    assert seen(server) == HALF_TTL_S
    server.lease(0.0)
    assert server.send(datagram) == []
    assert server.counted("rejected.registration_no_lease") == 1


def seen(server: Registering) -> float:
    row = server.driver.machine.state.registrations[PeerNumber(1)]
    assert isinstance(row, Registration)
    return row.seen


def test_a_renewal_is_proposed_again_until_the_log_commits_it(
    server: Registering,
) -> None:
    server.register(register(5, "10.66.1.0/24"))
    server.apply(Expire(HALF_TTL_S))
    server.register(register(5, "10.66.1.0/24"))
    server.held = []
    server.tick(RENEW_INTERVAL_S)
    server.do(
        server.service.on_replica_message(
            ProposeResult(server.held[0].number, applied=False), server.now
        )
    )
    assert seen(server) == 0.0
    server.tick(RENEW_INTERVAL_S)
    server.service.on_replica_detached()
    server.service.on_replica_attached(server.now)
    server.tick(RENEW_INTERVAL_S)
    assert [asked.command for asked in server.held] == 3 * [Renew((PeerNumber(1),))]
    server.end(server.held[-1])
    assert seen(server) == HALF_TTL_S


def test_a_registration_with_an_older_nonce_is_answered_with_the_stored_mappings(
    server: Registering,
) -> None:
    server.register(register(50, "10.66.1.0/24"))
    for datagram in (register(3, "fd66::1/128"), register(50, "fd66::1/128")):
        notify = server.register(datagram)
        assert notify.nonce == 50
        assert prefixes(notify) == ["10.66.1.0/24"]
    assert mappings(server) == ["10.66.1.0/24"]
    server.register(register(51, "fd66::1/128"))
    assert mappings(server) == ["fd66::1/128"]


def test_a_cloned_agent_is_reported_to_the_replica(server: Registering) -> None:
    server.register(register(9, "10.66.1.0/24"))
    assert server.cloned == []
    message = decode(register(9, "10.66.1.0/24"))
    assert isinstance(message, MapRegister)
    assert server.send(encode(replace(message, xtr=SyncToken(UNKNOWN, 0, CLONED).xtr())))
    assert server.cloned == [Cloned(PeerNumber(1), OUTER.packed)]


def test_one_peer_cannot_flood_the_audit_trail_with_clone_reports(server: Registering) -> None:
    """The replica records every clone that it hears of until the first record is committed."""
    server.register(register(9, "10.66.1.0/24"))
    message = decode(register(9, "10.66.1.0/24"))
    assert isinstance(message, MapRegister)
    for number in range(200):
        server.send(encode(replace(message, xtr=SyncToken(UNKNOWN, number, CLONED).xtr())))
    assert len(server.cloned) == 2
    server.now += 120.0
    server.send(encode(replace(message, xtr=SyncToken(UNKNOWN, 0, CLONED).xtr())))
    assert len(server.cloned) == 3


def test_an_expired_mapping_is_restored_by_an_identical_registration(server: Registering) -> None:
    datagram = register(5, "10.66.1.0/24", ttl=1)
    server.register(datagram)
    server.apply(Expire(1000.0, (PeerNumber(1),)))
    assert mappings(server) == []
    assert server.register(datagram).records[0].version == 2
    assert mappings(server) == ["10.66.1.0/24"]


def test_a_withdrawal_is_acknowledged_with_ttl_zero(server: Registering) -> None:
    server.register(register(1, "10.66.1.0/24"))
    notify = server.register(register(2, "10.66.1.0/24", ttl=0))
    assert [(r.ttl_minutes, r.locators) for r in notify.records] == [(0, ())]
    assert mappings(server) == []


def test_a_flood_of_registrations_from_one_peer_is_coalesced(server: Registering) -> None:
    server.held = []
    for nonce in (1, 1, 2, 3, 9, 8):
        assert server.send(register(nonce, "10.66.1.0/24")) == []
    assert server.counted("registration.coalesced") == 5
    answers = [decode(each.datagram) for asked in server.held for each in server.end(asked)]
    assert [answer.nonce for answer in answers if isinstance(answer, MapNotify)] == [1, 9]


# Refusals: each is counted, and none is answered.


def with_locators(*locators: Locator, ttl: int = 60) -> bytes:
    record = Record(Eid(ipaddress.ip_network("10.66.1.0/24")), locators, ttl)
    return encode(MapRegister(1, (record,)))


def signed(secret: bytes) -> bytes:
    return sign(register(1, "10.66.1.0/24"), 0, AuthAlgorithm.HMAC_SHA256_128, secret)


VICTIM = Locator(ipaddress.ip_address("198.51.100.1"), 51820, control_key(9))
OWN = Locator(OUTER, 51820, control_key(9))
OTHER_KEY = Locator(OUTER, 51821, control_key(8))
GUESSED = Proof(HOME, bytes(8), bytes(8))
IN_OTHER_TENANT = encode(
    MapRegister(1, (Record(Eid(ipaddress.ip_network("10.66.1.0/24"), TenantId(3)), (OWN,)),))
)


@pytest.mark.parametrize(
    ("datagram", "source", "counter"),
    [
        (b"\x30\x00", A1, "malformed"),
        (register(1, "10.66.1.0/24") + b"\0", A1, "malformed"),
        (register(1, "10.66.1.0/24"), ("fd77:676d:6170::99", 4342), "unknown_source"),
        (register(1, "10.66.1.0/24"), ("10.66.1.1", 4342), "unknown_source"),
        (register(1, "10.66.2.0/24"), A1, "not_owner"),
        (register(1, "10.66.1.0/24", "10.0.0.0/8"), A1, "not_owner"),
        (register(1, "10.66.1.0/24"), agent(2), "not_owner"),
        (IN_OTHER_TENANT, A1, "not_owner"),
        (signed(b"secret"), A1, "authentication"),
        (with_proofs(with_locators(OWN), *[GUESSED] * (MAX_PROOFS + 1)), A1, "invalid"),
        (with_locators(), A1, "no_locator"),
        (with_locators(OWN, OTHER_KEY), A1, "invalid"),
        (encode(MapRegister(1, ())), A1, "limit"),
    ],
)
def test_a_refused_registration_is_counted_and_not_answered(
    server: Registering, datagram: bytes, source: Source, counter: str
) -> None:
    server.apply(enrol("a2", 2, "10.66.2.0/25"))
    assert server.send(datagram, source) == []
    assert server.counted(f"rejected.{counter}") == 1
    assert not server.proposed


def test_a_peer_cannot_register_the_data_key_of_another_peer(server: Registering) -> None:
    """Agents would send to the attacker, and drop the owner when the attacker is revoked."""
    server.apply(enrol("a2", 2, "10.66.2.0/24"))
    server.register(map_register(1, "10.66.1.0/24", at="192.0.2.11", data=42))
    assert server.send(map_register(1, "10.66.2.0/24", at="192.0.2.11", data=42), agent(2)) == []
    assert server.counted("rejected.data_key_taken") == 1


def test_a_revocation_between_proposal_and_commit_wins(server: Registering) -> None:
    server.held = []
    server.send(register(1, "10.66.1.0/24"))
    server.apply(Revoke("a1", ORIGIN))
    assert server.end(server.held[0]) == []
    assert server.counted("rejected.revoked") == 1
    assert server.send(register(1, "10.66.1.0/24")) == []
    assert server.counted("rejected.unknown_source") == 1


def test_unproven_locators_are_dropped_unless_the_operator_allowed_them(
    server: Registering,
) -> None:
    notify = server.register(with_locators(OWN, VICTIM))
    assert [locator.address for locator in notify.records[0].locators] == [OUTER]
    assert server.counted("registration.endpoints_rejected") == 1
    server.apply(set_peer(server.driver.machine, "a1", allowed_endpoints=(prefix("192.0.0.0/4"),)))
    record = Record(Eid(ipaddress.ip_network("10.66.1.0/24")), (OWN, VICTIM))
    notify = server.register(encode(MapRegister(2, (record,))))
    assert len(notify.records[0].locators) == 2


@pytest.mark.parametrize("inside", ["8.8.8.8", "127.0.0.1", "10.66.0.9", "fd66::9", "100.65.0.9"])
def test_an_address_behind_a_nat_is_disclosed_only_if_private_and_outside_the_overlay(
    server: Registering, inside: str
) -> None:
    """It must be neither public nor in the overlay, which would route the tunnel into itself."""
    hidden = replace(OWN, private_address=ipaddress.ip_address(inside))
    [stored] = server.register(with_locators(hidden)).records[0].locators
    assert stored.private_address is not None, "it still says that there is a NAT"
    expected = inside if inside == "100.65.0.9" else "::" if ":" in inside else "0.0.0.0"
    assert str(stored.private_address) == expected


def test_an_agent_is_registered_even_without_an_accepted_locator(
    server: Registering,
) -> None:
    """Its probes may get no answer; a relay reaches it."""
    home = replace(VICTIM, private_address=ipaddress.ip_address("192.168.1.2"))
    unseen = replace(VICTIM, address=ipaddress.ip_address("192.168.1.2"))
    record = Record(Eid(ipaddress.ip_network("10.66.1.0/24")), (), 60)
    for nonce, locator in enumerate((home, unseen, VICTIM), 1):
        message = MapRegister(nonce, (replace(record, locators=(locator,)),))
        [stored] = server.register(encode(message)).records
        assert (stored.locators, stored.ttl_minutes) == ((), 60)
    assert server.counted("registration.endpoints_rejected") == 3
    gone = server.register(encode(MapRegister(4, (replace(record, ttl_minutes=0),))))
    assert gone.records[0].ttl_minutes == 0


# Proofs of endpoints.


def accepted(server: Registering, nonce: int, at: Endpoint, *proofs: Proof) -> list[Endpoint]:
    """Register one endpoint, and return those that the server has stored."""
    record = Record(Eid(ipaddress.ip_network("10.66.1.0/24")), (Locator(*at, control_key(9)),), 60)
    notify = server.register(with_proofs(encode(MapRegister(nonce, (record,))), *proofs))
    return [Endpoint(locator.address, locator.port) for locator in notify.records[0].locators]


def test_an_endpoint_is_accepted_only_with_its_own_fresh_cookie() -> None:
    server = strict_server()
    third = Endpoint(VICTIM.address, HOME.port)
    expired = server.prove(third)
    server.now += 2 * PERIOD_S
    false_proofs = (
        GUESSED._replace(endpoint=third),  # The answer to a forged probe goes to the third party.
        server.prove(HOME)._replace(endpoint=third),
        server.prove(third._replace(port=9))._replace(endpoint=third),
        server.prove(third._replace(port=9)),
        server.prove(third, agent(2)),
        strict_server().prove(third),  # of another server, or of this one before a restart
        expired,
    )
    assert accepted(server, 1, third) == []
    for nonce, proof in enumerate(false_proofs, 2):
        assert accepted(server, nonce, third, proof) == [], proof
    valid = server.prove(third)
    server.now += PERIOD_S
    assert accepted(server, 20, third, *false_proofs, valid) == [third]


def test_a_stored_endpoint_needs_no_cookie_at_any_server_while_it_stays_registered() -> None:
    server = strict_server()
    assert accepted(server, 1, HOME, server.prove()) == [HOME]
    other = Registering(server.driver)
    assert accepted(other, 1, HOME) == [HOME]
    assert not other.proposed, "a renewal"
    assert accepted(other, 2, HOME) == [HOME]
    away = Endpoint(VICTIM.address, HOME.port)
    assert accepted(other, 3, away, other.prove(away)) == [away]
    assert accepted(other, 4, HOME) == []


def test_an_endpoint_that_was_only_allowed_does_not_outlive_the_permission(
    server: Registering,
) -> None:
    assert accepted(server, 1, HOME) == [HOME]
    server.apply(set_peer(server.driver.machine, "a1", allowed_endpoints=()))
    assert accepted(server, 2, HOME) == []


# Plain LISP clients.


def test_a_plain_lisp_client_signs_its_registration_and_gets_a_signed_answer(
    server: Registering,
) -> None:
    address = ipaddress.ip_address(PLAIN[0]).packed
    oor = NewPeer(
        "oor",
        DEFAULT_TENANT,
        PeerSpec(
            (prefix("10.66.5.0/24"),),
            allowed_endpoints=(prefix(f"{OUTER}/32"),),
            lisp_key=b"hush",
            lisp_auth=AuthAlgorithm.HMAC_SHA1,
        ),
        control_address=address,
    )
    server.apply(Enrol((oor,), ORIGIN))
    locator = Locator(OUTER, form=LocatorForm.PLAIN)
    record = Record(Eid(ipaddress.ip_network("10.66.5.0/24")), (locator,), 10)
    blank = MapRegister(9, (record,), Authentication(1), xtr=XtrId(b"x" * 16, b"s" * 8))
    good = sign(encode(blank), 1, AuthAlgorithm.HMAC_SHA1, b"hush")
    for bad in (encode(blank), sign(encode(blank), 1, AuthAlgorithm.HMAC_SHA1, b"wrong")):
        assert server.send(bad, PLAIN) == []
    assert server.counted("rejected.authentication") == 2
    for _ in range(2):
        (answer,) = server.send(good, PLAIN)
        notify = decode(answer)
        assert isinstance(notify, MapNotify)
        assert notify.nonce == 9
        assert verify(answer, notify, b"hush", legacy_sha1=True)
        assert notify.xtr == XtrId(b"x" * 16, b"s" * 8)
        assert notify.records[0].locators[0].form is LocatorForm.PLAIN
    assert [type(asked.command) for asked in server.proposed] == [Register]


def test_a_registration_committed_through_another_server_is_not_proposed_again(
    server: Registering,
) -> None:
    server.apply(registers(1, 8, "10.66.1.0/24", at=str(OUTER)))
    notify = server.register(register(8, "10.66.1.0/24"))
    assert notify.nonce == 8
    assert not server.proposed

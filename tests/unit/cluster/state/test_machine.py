"""The rules of the state machine, one by one."""

import ipaddress

import pytest
from msgspec.structs import replace

from support.builders.state_machine import (
    CONTROL,
    ORIGIN,
    Driver,
    address_of,
    bootstrap,
    enrol,
    key,
    load_snapshot,
    locator,
    prefix,
    register,
    revision,
    server,
    set_peer,
    set_tenant,
)
from wgmap.identifiers import DEFAULT_TENANT, PackedPrefix, PeerNumber, TenantId
from wgmap_cluster.state import prefixes
from wgmap_cluster.state.commands import (
    Enrol,
    Expire,
    NewPeer,
    Offer,
    Reason,
    Register,
    Renew,
    Revoke,
)
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.registration import Effect, sorted_mappings


@pytest.fixture
def driver() -> Driver:
    """Return a founded cluster with peer a1 enrolled."""
    made = Driver()
    made.done(enrol("a1", 1, "10.66.1.0/24", "fd66::1/128"))
    return made


def versions(driver: Driver) -> dict[str, int]:
    return {
        prefixes.text(place[1]): row.version for place, row in driver.machine.state.mappings.items()
    }


# Bootstrap.


def test_bootstrap_is_accepted_only_on_an_empty_state() -> None:
    driver = Driver(founded=False)
    assert driver.refused(enrol("a1", 1, "10.66.1.1/32")) is Reason.NOT_FOUNDED
    driver.done(bootstrap())
    state = driver.machine.state
    assert state.cluster.control_prefix == prefix(str(CONTROL))
    assert state.overlay(DEFAULT_TENANT) == (prefix("10.66.0.0/16"), prefix("fd66::/64"))
    assert sorted(state.servers) == ["ms1", "ms2", "ms3"]
    assert driver.refused(replace(bootstrap(), cluster_id=b"d" * 16)) is Reason.NOT_EMPTY
    assert state.cluster.id == b"c" * 16


# Enrolment.


def test_enrolment_is_idempotent_and_each_conflict_has_its_own_refusal_reason(
    driver: Driver,
) -> None:
    assert not driver.done(enrol("a1", 1, "fd66::1/128", "10.66.1.0/24")).count
    assert driver.machine.state.peers[PeerNumber(1)].control_address == address_of(key(1))
    assert driver.refused(enrol("a1", 1, "10.66.2.0/24")) is Reason.NAME_TAKEN
    assert driver.refused(enrol("b", 1, "10.66.2.0/24")) is Reason.KEY_TAKEN
    assert driver.refused(enrol("b", 2, "10.66.1.0/24")) is Reason.PREFIX_TAKEN
    client = NewPeer("b", DEFAULT_TENANT, PeerSpec(), control_address=address_of(key(1)))
    assert driver.refused(Enrol((client,), ORIGIN)) is Reason.ADDRESS_TAKEN
    for wrong in (replace(client, control_address=b""), replace(client, control_key=key(7))):
        assert driver.refused(Enrol((wrong,), ORIGIN)) is Reason.INVALID
    driver.done(set_tenant(7))
    driver.done(enrol("b", 2, "10.66.1.0/24", tenant=7))


def test_a_peer_cannot_be_enrolled_with_a_servers_key_or_control_address(driver: Driver) -> None:
    its = server(1)
    client = NewPeer("b", DEFAULT_TENANT, PeerSpec(), control_address=its.control_address)
    assert driver.refused(Enrol((client,), ORIGIN)) is Reason.ADDRESS_TAKEN
    for stolen in (its.control_key, its.mesh_key):
        attacker = NewPeer("b", DEFAULT_TENANT, PeerSpec(), control_key=stolen)
        assert driver.refused(Enrol((attacker,), ORIGIN)) is Reason.KEY_TAKEN


@pytest.mark.parametrize(
    "text",
    [
        "fd77:676d:6170::/48",
        "fd77:676d:6170:0:1::/80",
        "fd77:6d65::99/128",
        "::/0",
        "0.0.0.0/0",
        "224.0.1.0/24",
        "127.0.0.1/32",
        "169.254.1.0/24",
        "255.255.255.255/32",
        "fe80::1/128",
        "ff02::/16",
        "::1/128",
    ],
)
def test_the_clusters_own_prefixes_and_non_unicast_prefixes_cannot_be_enrolled(
    driver: Driver, text: str
) -> None:
    assert driver.refused(enrol("b", 2, text)) is Reason.PREFIX_RESERVED
    change = set_peer(driver.machine, "a1", prefixes=(prefix(text),))
    assert driver.refused(change) is Reason.PREFIX_RESERVED


def test_changing_a_peers_prefixes_removes_its_mappings_outside_them(driver: Driver) -> None:
    driver.registered(register(1, 1, "10.66.1.7/32", "fd66::1/128"))
    driver.done(set_peer(driver.machine, "a1", prefixes=(prefix("fd66::1/128"),)))
    assert list(versions(driver)) == ["fd66::1/128"]
    assert driver.refused(register(1, 1, "10.66.1.7/32", "fd66::1/128")) is Reason.NOT_OWNER
    assert not driver.done(set_peer(driver.machine, "a1")).count
    assert driver.refused(set_peer(driver.machine, "nobody")) is Reason.UNKNOWN_PEER


def test_a_new_control_key_clears_the_peers_mappings_and_last_nonce(driver: Driver) -> None:
    driver.registered(register(1, 50, "fd66::1/128"))
    driver.done(set_peer(driver.machine, "a1", control_key=key(9)))
    assert versions(driver) == {}
    assert driver.refused(register(1, 51, "fd66::1/128")) is Reason.UNKNOWN_PEER
    assert driver.registered(register(9, 1, "fd66::1/128")).effect is Effect.APPLIED
    assert versions(driver) == {"fd66::1/128": 2}


def test_enrolling_a_more_specific_prefix_removes_the_former_owners_mappings_inside_it(
    driver: Driver,
) -> None:
    driver.registered(register(1, 1, "10.66.1.0/24", "10.66.1.64/32"))
    driver.done(enrol("b", 2, "10.66.1.64/26"))
    assert list(versions(driver)) == ["10.66.1.0/24"]
    assert driver.refused(register(1, 2, "10.66.1.64/32")) is Reason.NOT_OWNER
    driver.registered(register(2, 1, "10.66.1.64/32"))
    assert versions(driver)["10.66.1.64/32"] == 2, "newer than what the former owner had"


def test_the_audit_trail_records_operator_action_and_subject_but_no_secret(driver: Driver) -> None:
    client = NewPeer(
        "oor", DEFAULT_TENANT, PeerSpec(lisp_key=b"hush!"), control_address=b"\x0a\0\0\1"
    )
    driver.done(Enrol((client,), ORIGIN))
    driver.done(Revoke("a1", ORIGIN))
    rows = driver.machine.state.audit
    assert [(n, row.action, row.subject) for n, row in rows.items()] == [
        (1, "bootstrap", (b"c" * 16).hex()),
        (2, "enrol", "a1"),
        (3, "enrol", "oor"),
        (4, "revoke", "a1"),
    ]
    assert "hush" not in repr(rows)
    assert rows[2].operator == "root"


# Revocation.


def test_revocation_removes_the_mappings_bars_the_key_and_frees_the_prefixes(
    driver: Driver,
) -> None:
    driver.registered(register(1, 1, "fd66::1/128", data=42))
    driver.done(Revoke("a1", ORIGIN))
    state = driver.machine.state
    assert state.cluster.last_revocation == 1
    assert versions(driver) == {}
    assert state.revocations[1].data_key == key(42)
    assert prefix("fd66::1/128") in state.revocations[1].prefixes
    assert not driver.done(Revoke("a1", ORIGIN)).count
    assert driver.refused(register(1, 2, "fd66::1/128")) is Reason.REVOKED
    assert driver.refused(set_peer(driver.machine, "a1")) is Reason.REVOKED
    assert driver.refused(enrol("a1b", 1, "10.66.9.0/24")) is Reason.REVOKED
    driver.done(enrol("heir", 3, "fd66::1/128"))
    driver.registered(register(3, 1, "fd66::1/128"))
    assert versions(driver) == {"fd66::1/128": 2}
    assert driver.refused(Revoke("nobody", ORIGIN)) is Reason.UNKNOWN_PEER
    assert state.counts()[:3] == (1, 1, 1)


def test_a_conditional_revocation_is_refused_if_the_peers_revision_has_changed(
    driver: Driver,
) -> None:
    driver.done(set_peer(driver.machine, "a1", limit=3))  # another client was faster
    assert driver.refused(Revoke("a1", ORIGIN, if_match=revision(1))) is Reason.CHANGED
    assert not driver.machine.state.revocations
    assert driver.done(Revoke("a1", ORIGIN, if_match=revision(2))).count
    for count in (2, 3, 9):  # a repeat succeeds, since the peer is already revoked
        assert not driver.done(Revoke("a1", ORIGIN, if_match=revision(count))).count


# Registration.


def test_a_peer_may_register_only_its_own_prefixes_or_more_specific_ones(driver: Driver) -> None:
    driver.done(enrol("b", 2, "10.66.2.0/24"))
    driver.registered(register(1, 1, "10.66.1.0/24", "10.66.1.9/32"))
    assert driver.refused(register(1, 2, "10.66.2.0/24")) is Reason.NOT_OWNER
    assert driver.refused(register(1, 2, "10.66.0.0/16")) is Reason.NOT_OWNER
    assert driver.refused(register(1, 2, "10.66.1.0/24", "10.66.2.1/32")) is Reason.NOT_OWNER
    assert driver.refused(register(9, 2, "10.66.1.0/24")) is Reason.UNKNOWN_PEER
    other = replace(register(1, 2, "10.66.1.0/24"), tenant=5)
    assert driver.refused(other) is Reason.NOT_OWNER
    twice = register(1, 2, "10.66.1.0/24", "10.66.1.0/24")
    assert driver.refused(twice) is Reason.INVALID
    keyless = replace(register(1, 2, "10.66.1.0/24"), data_key=b"")
    assert driver.refused(keyless) is Reason.INVALID


def test_only_an_agent_is_registered_without_a_locator(driver: Driver) -> None:
    """A relay reaches it by its control tunnel, which a plain LISP client does not have."""
    nowhere = (Offer(prefix("10.66.1.0/24"), (), 60),)
    driver.registered(replace(register(1, 1, "10.66.1.0/24"), offers=nowhere))
    address = b"\x0a\0\0\1"
    own = (prefix("10.66.5.0/24"),)
    client = NewPeer(
        "oor", DEFAULT_TENANT, PeerSpec(own, lisp_key=b"s", lisp_auth=1), control_address=address
    )
    driver.done(Enrol((client,), ORIGIN))
    bare = Register(address, 1, DEFAULT_TENANT, b"", (Offer(own[0], (), 60),))
    assert driver.refused(bare) is Reason.INVALID


def test_a_data_key_belongs_to_one_peer(driver: Driver) -> None:
    driver.done(enrol("attacker", 2, "10.66.2.0/24"))
    driver.registered(register(1, 1, "fd66::1/128", data=42))
    stolen = register(2, 1, "10.66.2.0/24", data=42)
    assert driver.refused(stolen) is Reason.DATA_KEY_TAKEN
    driver.done(Expire(1e6, (PeerNumber(1),)))
    assert driver.refused(stolen) is Reason.DATA_KEY_TAKEN, "a1 may come back with it"
    driver.registered(register(1, 2, "fd66::1/128", data=43))
    driver.registered(stolen)
    driver.done(Revoke("attacker", ORIGIN))
    assert driver.machine.state.data_keys == {key(43): (1,)}


def test_a_registration_with_a_higher_nonce_applies_and_an_older_nonce_is_outdated(
    driver: Driver,
) -> None:
    first = register(1, 10, "fd66::1/128")
    assert driver.registered(first).effect is Effect.APPLIED
    assert driver.registered(first).effect is Effect.UNCHANGED
    older = driver.registered(register(1, 9, "fd66::1/128", at="192.0.2.99"))
    assert (older.effect, older.nonce) == (Effect.OUTDATED, 10)
    assert older.mappings[0].locators == (locator("192.0.2.11"),)
    changed = driver.registered(register(1, 10, "fd66::1/128", at="192.0.2.99"))
    assert (changed.effect, changed.nonce) == (Effect.OUTDATED, 10)
    newer = driver.registered(register(1, 2**64 - 1, "fd66::1/128", at="192.0.2.99"))
    assert (newer.effect, newer.mappings[0].version) == (Effect.APPLIED, 2)


def test_a_registration_replaces_all_of_a_peers_mappings_and_ttl_zero_withdraws_them(
    driver: Driver,
) -> None:
    driver.registered(register(1, 1, "10.66.1.1/32", "10.66.1.2/32"))
    driver.registered(register(1, 2, "10.66.1.2/32", "fd66::1/128"))
    assert sorted(versions(driver)) == ["10.66.1.2/32", "fd66::1/128"]
    driver.registered(register(1, 3, "10.66.1.2/32", ttl=0))
    assert versions(driver) == {}
    assert driver.machine.state.registrations[PeerNumber(1)].ttl_minutes == 0


def test_map_versions_rise_only_on_changes_and_continue_after_a_withdrawal(driver: Driver) -> None:
    driver.registered(register(1, 1, "10.66.1.0/24", "fd66::1/128"))
    driver.registered(register(1, 2, "10.66.1.0/24", "fd66::1/128"))
    assert versions(driver) == {"10.66.1.0/24": 1, "fd66::1/128": 1}
    driver.registered(register(1, 3, "10.66.1.0/24", "fd66::1/128", data=5))
    assert set(versions(driver).values()) == {2}
    driver.registered(register(1, 4, "10.66.1.0/24", data=5))
    driver.registered(register(1, 5, "10.66.1.0/24", "fd66::1/128", data=5))
    assert versions(driver) == {"10.66.1.0/24": 2, "fd66::1/128": 3}


def test_plain_clients_register_prefix_by_prefix_in_any_nonce_order(driver: Driver) -> None:
    address = ipaddress.ip_address("10.0.0.1").packed
    own = (prefix("10.66.5.0/24"), prefix("10.66.6.0/24"))
    client = NewPeer(
        "oor", DEFAULT_TENANT, PeerSpec(own, lisp_key=b"s", lisp_auth=1), control_address=address
    )
    driver.done(Enrol((client,), ORIGIN))

    def registration(nonce: int, each: bytes, at: str = "192.0.2.50") -> Register:
        return Register(
            address, nonce, DEFAULT_TENANT, b"", (Offer(PackedPrefix(each), (locator(at),), 10),)
        )

    assert driver.registered(registration(900, own[0])).effect is Effect.APPLIED
    assert driver.registered(registration(3, own[1])).effect is Effect.APPLIED
    assert len(driver.machine.state.mappings) == 2
    assert driver.registered(registration(2, own[0])).effect is Effect.UNCHANGED
    assert driver.registered(registration(1, own[0], "192.0.2.51")).effect is Effect.APPLIED
    assert versions(driver) == {"10.66.5.0/24": 2, "10.66.6.0/24": 1}


# Clock and expiry.


def test_expiry_removes_only_the_mappings_of_peers_that_did_not_renew(driver: Driver) -> None:
    driver.done(enrol("b", 2, "10.66.2.0/24"))
    driver.registered(register(1, 1, "fd66::1/128", ttl=1))
    driver.registered(register(2, 1, "10.66.2.0/24", ttl=1))
    driver.done(Expire(100.0))
    driver.done(Expire(60.0))
    assert driver.machine.state.cluster.clock == 100.0
    nobody = 9
    assert driver.done(Renew((PeerNumber(2), PeerNumber(nobody), PeerNumber(2)))).count == 1
    driver.done(Expire(179.9, (PeerNumber(1), PeerNumber(2))))
    assert versions(driver) == {"10.66.2.0/24": 1, "fd66::1/128": 1}
    driver.done(Expire(180.0, (PeerNumber(1), PeerNumber(2), PeerNumber(nobody))))
    assert versions(driver) == {"10.66.2.0/24": 1}
    back = driver.registered(register(1, 1, "fd66::1/128", ttl=1))
    assert back.effect is Effect.UNCHANGED, "the nonce outlives the mapping"
    assert versions(driver) == {"10.66.2.0/24": 1, "fd66::1/128": 2}
    assert driver.machine.state.registrations[PeerNumber(1)].seen == 180.0


# Queries.


def test_the_longest_prefix_wins_within_a_tenant(driver: Driver) -> None:
    driver.registered(register(1, 1, "10.66.1.0/24", "10.66.1.128/25"))
    state = driver.machine.state
    narrow, wide = sorted_mappings(state, PeerNumber(1))[::-1]
    assert state.match((DEFAULT_TENANT, prefix("10.66.1.200/32"))) == narrow
    assert state.match((DEFAULT_TENANT, prefix("10.66.1.3/32"))) == wide
    for tenant, text in ((1, "10.66.1.3/32"), (0, "10.66.2.3/32"), (0, "fd66::1/128")):
        assert state.match((TenantId(tenant), prefix(text))) is None
    assert (
        state.keys[key(1)]
        == state.addresses[address_of(key(1))]
        == state.names[DEFAULT_TENANT]["a1"]
        == 1
    )


def test_a_peers_mappings_share_key_and_locator_objects_after_loading_a_snapshot(
    driver: Driver,
) -> None:
    driver.registered(register(1, 1, "10.66.1.1/32", "10.66.1.2/32", "10.66.1.3/32"))
    other = Machine()
    load_snapshot(other, driver.machine.snapshot())
    rows = other.state.mappings.values()
    assert len(rows) == 3
    assert len({id(row.data_key) for row in rows}) == len({id(row.locators) for row in rows}) == 1

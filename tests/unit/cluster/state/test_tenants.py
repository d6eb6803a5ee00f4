"""Tenants, their tokens, and what keeps one tenant from seeing or harming another."""

import pytest
from msgspec.structs import replace

from support.builders.state_machine import (
    ORIGIN,
    Driver,
    address_of,
    enrol,
    key,
    new,
    prefix,
    register,
    set_peer,
    set_tenant,
)
from wgmap.identifiers import DEFAULT_TENANT, TenantId
from wgmap_cluster.state import capacity
from wgmap_cluster.state.commands import (
    CreateToken,
    DeletePeer,
    DeleteTenant,
    Enrol,
    Invite,
    Join,
    NewPeer,
    Reason,
    Refused,
    Revoke,
    RevokeToken,
    SetTenant,
)
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.rows import Role, Token

ACME = TenantId(1)
TOKEN = Token("billing", b"d" * 32, Role.OPERATE, ACME)


def add(name: str) -> SetTenant:
    return SetTenant(None, ORIGIN, name=name)


def invite(number: int) -> Invite:
    return Invite(
        f"i{number}", "{host}", ACME, PeerSpec(), (key(1000 + number),), 60, 9, False, ORIGIN
    )


@pytest.fixture
def driver() -> Driver:
    """Return a founded cluster with the tenant acme."""
    made = Driver()
    made.done(add("acme"))
    return made


# Tenants.


@pytest.mark.parametrize(("chosen", "following"), [(2, 3), (7, 8), ((1 << 32) - 1, 2)])
def test_a_new_tenant_does_not_get_the_instance_id_that_was_chosen_for_a_deleted_one(
    driver: Driver, chosen: int, following: int
) -> None:
    driver.done(replace(add("former"), instance_id=chosen))
    driver.done(DeleteTenant(TenantId(chosen), ORIGIN))
    driver.done(add("next"))
    assert driver.machine.state.tenants[TenantId(following)].name == "next"


def test_adding_a_tenant_again_changes_nothing(driver: Driver) -> None:
    assert not driver.done(add("acme")).count
    assert driver.refused(replace(add("acme"), max_peers=5)) is Reason.NAME_TAKEN


def test_a_new_tenant_gets_a_number_that_none_was_given_before(driver: Driver) -> None:
    driver.done(DeleteTenant(ACME, ORIGIN))
    driver.done(set_tenant(2))
    driver.done(add("acme"))
    labels = [(row.number, row.name) for row in driver.machine.state.all_tenants()]
    assert labels == [(0, "default"), (2, "t2"), (3, "acme")]


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        (SetTenant(None, ORIGIN), Reason.INVALID),
        (SetTenant(TenantId(9), ORIGIN), Reason.UNKNOWN_TENANT),
        (set_tenant(0, name="other"), Reason.INVALID),
        (set_tenant(2, name="acme"), Reason.NAME_TAKEN),
        (set_tenant(ACME, name="default"), Reason.NAME_TAKEN),
        (set_tenant(ACME, pool=(prefix("10.67.0.0/24"),)), Reason.INVALID),
        (set_tenant(ACME, pool=(prefix("10.66.0.0/23"), prefix("10.66.1.0/24"))), Reason.INVALID),
        (set_tenant(ACME, "224.0.0.0/8"), Reason.PREFIX_RESERVED),
        (DeleteTenant(DEFAULT_TENANT, ORIGIN), Reason.INVALID),
        (DeleteTenant(TenantId(2), ORIGIN), Reason.UNKNOWN_TENANT),
        (enrol("a", 1, tenant=2), Reason.UNKNOWN_TENANT),
        (replace(invite(1), tenant=2), Reason.UNKNOWN_TENANT),
        (CreateToken(replace(TOKEN, tenant=2), ORIGIN), Reason.UNKNOWN_TENANT),
        (enrol("a", 1, "10.67.0.1/32", tenant=ACME), Reason.PREFIX_RESERVED),
    ],
)
def test_invalid_tenant_commands_are_refused_with_the_matching_reason(
    driver: Driver, command: SetTenant, reason: Reason
) -> None:
    assert driver.refused(command) is reason


def test_an_overlay_that_would_exclude_a_peer_or_the_pool_is_refused(driver: Driver) -> None:
    driver.done(enrol("a", 1, "10.66.1.1/32", tenant=ACME))
    driver.done(enrol("a", 2, "10.66.9.1/32"))
    assert driver.refused(set_tenant(ACME, "10.66.2.0/24")) is Reason.IN_USE
    driver.done(set_tenant(ACME, "10.66.1.0/24", "10.7.0.0/16", pool=(prefix("10.7.0.0/24"),)))
    assert driver.refused(set_tenant(ACME, "10.66.1.0/24")) is Reason.INVALID


def test_tenants_and_tokens_are_limited(driver: Driver, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(capacity, "MAX_TENANTS", 1)
    monkeypatch.setattr(capacity, "MAX_TOKENS", 1)
    assert driver.refused(add("other")) is Reason.LIMIT
    driver.done(set_tenant(ACME, name="renamed"))
    driver.done(CreateToken(TOKEN, ORIGIN))
    assert driver.refused(CreateToken(replace(TOKEN, name="other"), ORIGIN)) is Reason.LIMIT


def test_a_tenants_peer_limit_applies_to_enrolments_invitations_joins_and_moves(
    driver: Driver,
) -> None:
    driver.done(set_tenant(ACME, max_peers=1))
    driver.done(invite(1))
    batch = (new("a", 1, tenant=ACME), new("b", 2, tenant=ACME))
    assert driver.refused(Enrol(batch, ORIGIN)) is Reason.LIMIT
    driver.done(Enrol(batch[:1], ORIGIN))
    assert not driver.done(Enrol(batch[:1], ORIGIN)).count
    driver.done(enrol("c", 3))
    join = Join("i1", key(4), "web", ORIGIN)
    for command in (invite(2), join, set_peer(driver.machine, "c", move_to=ACME)):
        assert driver.refused(command) is Reason.LIMIT
    driver.done(Revoke("a", ORIGIN, tenant=ACME))
    driver.done(join)


def test_a_new_tenant_inherits_no_rows_from_a_deleted_tenant_with_the_same_number(
    driver: Driver,
) -> None:
    state = driver.machine.state
    driver.done(CreateToken(TOKEN, ORIGIN))
    driver.done(invite(1))
    driver.done(Join("i1", key(1), "web", ORIGIN))
    driver.done(register(1, 1, "10.66.0.1/32", tenant=ACME))
    assert driver.refused(DeleteTenant(ACME, ORIGIN)) is Reason.IN_USE
    driver.done(Revoke("web", ORIGIN, tenant=ACME))
    driver.done(DeleteTenant(ACME, ORIGIN))
    kinds = {type(row).__name__ for table in driver.machine.copies() for row in table}
    assert kinds == {"Cluster", "Server", "Audit", "Event"}
    assert not state.audit_trail(tenant=ACME).first(9)
    driver.done(set_tenant(ACME))
    assert [row.action for row in state.audit_trail(tenant=ACME).last(9)] == ["add tenant"]


# Names and keys.


def test_a_name_is_unique_in_its_tenant_whatever_the_case(driver: Driver) -> None:
    state = driver.machine.state
    driver.done(enrol("Web", 1))
    driver.done(enrol("web", 2, tenant=ACME))
    assert driver.refused(enrol("WEB", 3)) is Reason.NAME_TAKEN
    assert driver.refused(Enrol((new("db", 3), new("DB", 4)), ORIGIN)) is Reason.NAME_TAKEN
    assert driver.refused(set_peer(driver.machine, "web", move_to=ACME)) is Reason.NAME_TAKEN
    driver.done(set_peer(driver.machine, "web", new_name="wEb"))
    assert state.names == {0: {"web": 1}, ACME: {"web": 2}}
    driver.done(DeletePeer("WEB", ACME, ORIGIN))
    assert [peer.name for peer in state.peers.values()] == ["wEb"]


def test_a_key_conflict_error_reveals_nothing_about_another_tenants_peer(driver: Driver) -> None:
    for number in (1, 2, 3):
        driver.done(enrol(f"secret{number}", number))
    driver.done(Revoke("secret2", ORIGIN))
    driver.done(Revoke("secret3", ORIGIN))
    driver.done(DeletePeer("secret3", DEFAULT_TENANT, ORIGIN))
    driver.done(enrol("own", 9, tenant=ACME))
    driver.done(invite(1))
    for number in (1, 2, 3):  # active, revoked, and only barred: the answer is the same
        for command in (
            enrol("a", number, tenant=ACME),
            set_peer(driver.machine, "own", tenant=ACME, control_key=key(number)),
            Join("i1", key(number), "web", ORIGIN),
        ):
            assert str(driver.apply(command)) == "the control key is taken"
    client = NewPeer("a", ACME, PeerSpec(), control_address=address_of(key(1)))
    assert driver.apply(Enrol((client,), ORIGIN)) == Refused(Reason.ADDRESS_TAKEN, "", 0)
    assert "secret1" in str(driver.apply(enrol("a", 1))), "its own tenant is told"


# Tokens.


def test_the_name_of_a_token_is_taken_until_it_is_revoked(driver: Driver) -> None:
    driver.done(CreateToken(TOKEN, ORIGIN))
    assert not driver.done(CreateToken(TOKEN, ORIGIN)).count
    successor = CreateToken(replace(TOKEN, digest=b"e" * 32), ORIGIN)
    assert driver.refused(successor) is Reason.NAME_TAKEN
    driver.done(RevokeToken(TOKEN.name, ORIGIN))
    assert driver.refused(RevokeToken(TOKEN.name, ORIGIN)) is Reason.UNKNOWN_TOKEN
    driver.done(successor)

"""Suspended tenants, locked peers, and the deletion of a tenant with its peers."""

from collections.abc import Callable

import pytest
from msgspec.structs import replace

from support.builders import groups
from support.builders.state_machine import (
    ORIGIN,
    Driver,
    commit,
    enrol,
    key,
    prefix,
    register,
    set_peer,
    set_tenant,
)
from wgmap.identifiers import PeerNumber, TenantId
from wgmap_cluster.state.commands import (
    Command,
    CreateToken,
    DeletePeer,
    DeleteTenant,
    Done,
    Expire,
    Invite,
    Join,
    Reason,
    Revoke,
    SetSuspended,
    SuspendTenant,
    encode,
)
from wgmap_cluster.state.life_cycle import EPHEMERAL_GRACE_S, is_abandoned
from wgmap_cluster.state.machine import Machine, digest
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.rows import Audit, Cluster, Event, Role, Row, Tenant, Token

ACME = TenantId(7)
TOKEN = Token("acme", bytes(32), Role.ADMIN, ACME)
TENANT = replace(ORIGIN, token=TOKEN.id)
SUSPEND = SuspendTenant(ACME, True, ORIGIN)
RESUME = SuspendTenant(ACME, False, ORIGIN)
# Each would bring the shop's host, or its addresses, back into service.
ATTEMPTS: dict[str, Callable[[Machine], Command]] = {
    "resume": lambda _: SetSuspended("shop", ACME, False, TENANT),
    "delete": lambda _: DeletePeer("shop", ACME, TENANT),
    "revoke": lambda _: Revoke("shop", TENANT, None, ACME),
    "free its key": lambda machine: set_peer(machine, "shop", tenant=ACME, control_key=key(9)),
    "free its name": lambda machine: set_peer(machine, "shop", tenant=ACME, new_name="old"),
    "free its network": lambda machine: set_peer(
        machine, "shop", tenant=ACME, prefixes=(prefix("10.66.9.9/32"),)
    ),
    "take half its network": lambda _: enrol("new", 9, "10.66.1.0/25", tenant=ACME),
    "invite": lambda _: Invite("next", "shop", ACME, PeerSpec(), (key(71),), 60, 1, True, TENANT),
    "replace": lambda _: Join("spare", key(9), "new", ORIGIN),
}


def add_tenant(driver: Driver) -> None:
    driver.done(set_tenant(ACME))
    driver.done(CreateToken(TOKEN, ORIGIN))
    driver.done(enrol("shop", 1, "10.66.1.0/24", tenant=ACME))
    driver.done(register(1, 1, "10.66.1.0/24", tenant=ACME))
    driver.done(Invite("spare", "shop", ACME, PeerSpec(), (key(70),), 600, 1, True, TENANT))


@pytest.fixture
def driver() -> Driver:
    made = Driver()
    add_tenant(made)
    return made


def attempt(driver: Driver, name: str) -> Command:
    command = ATTEMPTS[name](driver.machine)
    return command if isinstance(command, Join) else replace(command, origin=TENANT)


@pytest.mark.parametrize("name", ATTEMPTS)
def test_a_tenant_cannot_bypass_the_cluster_operators_suspension_of_a_peer(
    driver: Driver, name: str
) -> None:
    for origin in (TENANT, ORIGIN, TENANT):  # It gains nothing by being the first or the last.
        driver.done(SetSuspended("shop", ACME, True, origin))
    assert driver.refused(attempt(driver, name)) is Reason.LOCKED
    driver.done(SetSuspended("shop", ACME, False, ORIGIN))
    driver.done(SetSuspended("shop", ACME, True, TENANT))
    assert driver.apply(attempt(driver, name)) == Done(1)


@pytest.mark.parametrize("name", ATTEMPTS)
def test_a_suspended_tenants_commands_are_refused_until_it_is_resumed(
    driver: Driver, name: str
) -> None:
    driver.done(SUSPEND)
    assert driver.refused(attempt(driver, name)) is Reason.TENANT_SUSPENDED
    driver.done(RESUME)
    driver.done(attempt(driver, name))


def test_a_tenant_over_its_memory_quota_and_its_peers_can_still_be_suspended(
    driver: Driver,
) -> None:
    driver.done(SetSuspended("shop", ACME, True, TENANT))
    driver.done(set_tenant(ACME, max_bytes=1))
    assert driver.apply(SetSuspended("shop", ACME, True, ORIGIN)) == Done(1)
    assert driver.apply(SUSPEND) == Done(1)


def test_suspending_a_tenant_rewrites_no_peer_and_refuses_its_registrations(driver: Driver) -> None:
    driver.done(SUSPEND)
    assert list(map(type, driver.changed())) == [Tenant, Audit, Cluster, Event]
    assert driver.apply(SUSPEND) == Done(0)
    assert list(map(type, driver.changed())) == [Tenant], "for its new ETag"
    assert driver.refused(register(1, 2, "10.66.1.0/24", tenant=ACME)) is Reason.SUSPENDED


def test_an_ephemeral_peer_gets_its_whole_grace_period_after_a_suspension(driver: Driver) -> None:
    state = driver.machine.state
    day_s = 86400.0
    driver.done(set_peer(driver.machine, "shop", tenant=ACME, ephemeral=True))
    driver.done(SUSPEND)
    driver.done(Expire(day_s, (PeerNumber(1),)))
    assert not is_abandoned(state, state.peers[PeerNumber(1)], day_s)
    driver.done(RESUME)
    assert not is_abandoned(state, state.peers[PeerNumber(1)], day_s + EPHEMERAL_GRACE_S - 1)
    assert is_abandoned(state, state.peers[PeerNumber(1)], day_s + EPHEMERAL_GRACE_S)


def rows_of(machine: Machine) -> list[Row]:
    return [
        row
        for table in machine.copies()
        for row in table
        if type(row) not in (Audit, Cluster, Event)
    ]


def test_a_tenant_is_deleted_in_bounded_steps_on_which_all_servers_agree() -> None:
    driver = Driver()
    driver.done(enrol("other", 2, "10.66.1.0/24"))
    others = rows_of(driver.machine)
    add_tenant(driver)
    driver.done(groups.add(groups.group("gw", "10.66.8.0/24", tenant=ACME)))
    driver.done(groups.add(groups.device("phone", 3, of=3, tenant=ACME)))
    for number in range(10, 20):
        driver.done(enrol(f"h{number}", number, f"10.66.2.{number}/32", tenant=ACME))
        driver.done(register(number, 1, f"10.66.2.{number}/32", tenant=ACME))
        if number % 2:
            driver.done(Revoke(f"h{number}", ORIGIN, None, ACME))
    step = DeleteTenant(ACME, ORIGIN, with_peers=True, max_rows=2)
    assert driver.refused(step) is Reason.IN_USE
    driver.done(SUSPEND)
    twin = Machine()
    for table in driver.machine.copies():
        for row in reversed(table):
            twin.state.put(row)

    while driver.machine.state.tenant(ACME):
        driver.done(step)
        assert len(driver.changed()) <= 5
        commit(twin, driver.machine.index, encode(step))
        assert digest(twin.copies()) == digest(driver.machine.copies())
        assert driver.refused(RESUME) in {Reason.DELETING, Reason.UNKNOWN_TENANT}
    assert rows_of(driver.machine) == others

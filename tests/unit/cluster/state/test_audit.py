"""Nobody but the cluster's operators can remove a recent action from the audit trail."""

import pytest
from msgspec.structs import replace

from support.builders.state_machine import ORIGIN, Driver, enrol, new, set_tenant
from wgmap_cluster.state import audit
from wgmap_cluster.state.commands import (
    DeletePeer,
    DeleteTenant,
    Enrol,
    Note,
    Reason,
    Revoke,
    SetSuspended,
)
from wgmap_cluster.state.rows import Author

ACME = 1
OTHER = 2
SHARE = 6
TENANT = replace(ORIGIN, author=Author.TENANT)
ACTION = Note("note", "", "", TENANT, ACME)


@pytest.fixture
def driver(monkeypatch: pytest.MonkeyPatch) -> Driver:
    """Return a cluster in which ACME has used up its share."""
    monkeypatch.setattr(audit, "MAX_ROWS", 4)
    monkeypatch.setattr(audit, "MAX_CLONE_ROWS", 2)
    monkeypatch.setattr(audit, "TENANT_ROWS", SHARE)
    made = Driver()
    made.done(set_tenant(ACME))
    made.done(set_tenant(OTHER))
    made.done(replace(ACTION, tenant=OTHER))
    for _ in range(SHARE):
        made.done(ACTION)
    return made


def test_a_tenant_is_refused_before_any_row_is_lost(driver: Driver) -> None:
    assert driver.refused(ACTION) is Reason.LIMIT
    driver.done(replace(ACTION, tenant=OTHER))
    batch = tuple(new(f"p{number}", number, tenant=OTHER) for number in range(1, SHARE))
    assert driver.refused(Enrol(batch, TENANT)) is Reason.LIMIT
    state = driver.machine.state
    assert len(state.audit) == state.cluster.last_audit


def test_a_full_trail_stops_neither_the_isp_nor_the_end_of_a_stolen_host(driver: Driver) -> None:
    driver.done(enrol("stolen", 1, tenant=ACME))
    driver.done(SetSuspended("stolen", ACME, True, TENANT))
    assert driver.refused(SetSuspended("stolen", ACME, False, TENANT)) is Reason.LIMIT
    driver.done(Revoke("stolen", TENANT, tenant=ACME))
    driver.done(DeletePeer("stolen", ACME, TENANT))
    state = driver.machine.state
    assert len(state.audit) == state.cluster.last_audit


def test_the_share_grows_with_the_limit_on_peers(driver: Driver) -> None:
    driver.done(set_tenant(ACME, max_peers=SHARE))
    driver.done(ACTION)


def test_the_next_tenant_with_the_same_number_has_a_whole_share(driver: Driver) -> None:
    driver.done(DeleteTenant(ACME, ORIGIN))
    driver.done(set_tenant(ACME))
    driver.done(ACTION)


def test_old_rows_free_the_share_and_go_a_few_at_a_time(driver: Driver) -> None:
    state = driver.machine.state
    state.put(replace(state.cluster, clock=audit.KEPT_S))
    sizes = []
    for _ in range(SHARE):
        driver.done(ACTION)
        sizes.append(len(state.audit_authors[Author.TENANT]))
    assert sizes == [6, 5, 4, 4, 5, 6]
    assert driver.refused(ACTION) is Reason.LIMIT


def test_old_rows_do_not_pile_up_beyond_the_share(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "MAX_ROWS", 100)
    state = driver.machine.state
    state.put(replace(state.cluster, clock=audit.KEPT_S))
    driver.done(ACTION)
    assert len(state.audit_accounts[Author.TENANT, ACME]) == SHARE


def test_hosts_displace_only_the_rows_of_their_own_account(driver: Driver) -> None:
    state = driver.machine.state
    driver.done(Note(audit.CLONED, "twin", "", ORIGIN, OTHER))
    before = set(state.audit)
    for _ in range(10):
        driver.done(Note(audit.CLONED, "liar", "", ORIGIN, ACME))
        driver.done(replace(ACTION, tenant=0))
    assert before < set(state.audit)
    assert len(state.audit) == len(before) + audit.MAX_CLONE_ROWS + audit.MAX_ROWS
    assert list(audit.clones(state)) == [(OTHER, "twin"), (ACME, "liar")]
    assert list(audit.clones(state, tenant=OTHER)) == [(OTHER, "twin")]


def test_a_tenant_sees_no_clones_of_a_deleted_one_with_its_number(driver: Driver) -> None:
    driver.done(set_tenant(7))
    driver.done(Note(audit.CLONED, "former", "", ORIGIN, 7))
    driver.done(DeleteTenant(7, ORIGIN))
    driver.done(set_tenant(7))
    driver.done(Note(audit.CLONED, "own", "", ORIGIN, 7))
    assert list(audit.clones(driver.machine.state, tenant=7)) == [(7, "own")]

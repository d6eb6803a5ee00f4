"""Nobody but the cluster's operators can remove a recent action from the audit trail."""

import pytest
from msgspec.structs import replace

from support.builders.state_machine import ORIGIN, Driver, enrol, new, set_tenant
from wgmap.identifiers import TenantId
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

ACME = TenantId(1)
OTHER = TenantId(2)
SHARE = 6
TENANT = replace(ORIGIN, author=Author.TENANT)
ACTION = Note("note", "", "", TENANT, ACME)


@pytest.fixture
def driver(monkeypatch: pytest.MonkeyPatch) -> Driver:
    """Return a cluster in which the tenant ACME has used up its quota of audit rows."""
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


def test_a_tenant_at_its_audit_quota_is_refused_and_no_audit_row_is_evicted(driver: Driver) -> None:
    assert driver.refused(ACTION) is Reason.LIMIT
    driver.done(replace(ACTION, tenant=OTHER))
    batch = tuple(new(f"p{number}", number, tenant=OTHER) for number in range(1, SHARE))
    assert driver.refused(Enrol(batch, TENANT)) is Reason.LIMIT
    state = driver.machine.state
    assert len(state.audit) == state.cluster.last_audit


def test_a_full_audit_quota_blocks_neither_the_operator_nor_revoking_a_stolen_host(
    driver: Driver,
) -> None:
    driver.done(enrol("stolen", 1, tenant=ACME))
    driver.done(SetSuspended("stolen", ACME, True, TENANT))
    assert driver.refused(SetSuspended("stolen", ACME, False, TENANT)) is Reason.LIMIT
    driver.done(Revoke("stolen", TENANT, tenant=ACME))
    driver.done(DeletePeer("stolen", ACME, TENANT))
    state = driver.machine.state
    assert len(state.audit) == state.cluster.last_audit


def test_a_tenants_audit_quota_grows_with_its_peer_limit(driver: Driver) -> None:
    driver.done(set_tenant(ACME, max_peers=SHARE))
    driver.done(ACTION)


def test_a_new_tenant_with_a_reused_number_starts_with_an_unused_audit_quota(
    driver: Driver,
) -> None:
    driver.done(DeleteTenant(ACME, ORIGIN))
    driver.done(set_tenant(ACME))
    driver.done(ACTION)


def test_old_audit_rows_free_the_quota_and_are_evicted_a_few_at_a_time(driver: Driver) -> None:
    state = driver.machine.state
    state.put(replace(state.cluster, clock=audit.KEPT_S))
    sizes = []
    for _ in range(SHARE):
        driver.done(ACTION)
        sizes.append(len(state.audit_authors[Author.TENANT]))
    assert sizes == [6, 5, 4, 4, 5, 6]
    assert driver.refused(ACTION) is Reason.LIMIT


def test_old_audit_rows_do_not_accumulate_beyond_the_tenants_quota(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "MAX_ROWS", 100)
    state = driver.machine.state
    state.put(replace(state.cluster, clock=audit.KEPT_S))
    driver.done(ACTION)
    assert len(state.audit_accounts[Author.TENANT, ACME]) == SHARE


def test_a_flood_of_clone_reports_evicts_no_audit_row_of_another_tenant_or_author(
    driver: Driver,
) -> None:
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
    driver.done(Note(audit.CLONED, "former", "", ORIGIN, TenantId(7)))
    driver.done(DeleteTenant(TenantId(7), ORIGIN))
    driver.done(set_tenant(7))
    driver.done(Note(audit.CLONED, "own", "", ORIGIN, TenantId(7)))
    assert list(audit.clones(driver.machine.state, tenant=TenantId(7))) == [(7, "own")]

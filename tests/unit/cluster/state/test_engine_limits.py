"""A cluster on etcd holds fewer tenants than one on the embedded log."""

import pytest
from msgspec.structs import replace

from support.builders.state_machine import ORIGIN, Driver, bootstrap, server, set_tenant
from wgmap.identifiers import TenantId
from wgmap_cluster.state import capacity
from wgmap_cluster.state.commands import DeleteTenant, Reason, Refused


@pytest.fixture(autouse=True)
def _small_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(capacity, "MAX_TENANTS_ON_ETCD", 1)


def test_on_etcd_a_tenant_beyond_the_limit_is_refused_until_one_is_deleted() -> None:
    driver = Driver(founded=False)
    driver.done(replace(bootstrap(), servers=(replace(server(1), mesh_port=0),)))
    driver.done(set_tenant(1))

    refusal = driver.apply(set_tenant(2))

    assert isinstance(refusal, Refused)
    assert refusal.reason is Reason.LIMIT
    assert "the quota of etcd" in refusal.detail
    driver.done(set_tenant(1, max_peers=5))
    driver.done(DeleteTenant(TenantId(1), ORIGIN))
    driver.done(set_tenant(2))


def test_the_embedded_log_does_not_have_the_limit_of_etcd() -> None:
    driver = Driver()
    driver.done(set_tenant(1))
    driver.done(set_tenant(2))
    assert driver.machine.state.tenant_count == 2

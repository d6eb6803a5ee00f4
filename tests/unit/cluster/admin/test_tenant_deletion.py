"""What may happen while a tenant's deletion waits for the last reports of its usage."""

import asyncio
from pathlib import Path

import pytest

from support.builders import admin_cluster
from support.builders.state_machine import ORIGIN
from support.builders.tls_api import opening
from wgmap.cli import api_client
from wgmap.errors import ConflictError, UnavailableError
from wgmap_cluster.admin.api.confirmations import Confirmations
from wgmap_cluster.state.commands import DeleteTenant, SuspendTenant


@pytest.fixture
async def cluster(tmp_path):
    found = await admin_cluster.found(tmp_path / "admin.sock")
    await found.set_tenant(7, name="acme")
    return found


async def delete(cluster, monkeypatch, meanwhile):
    monkeypatch.setattr(Confirmations, "wait_for_relay_usage", lambda _: meanwhile())
    await cluster.api.tenants.delete_tenant(7, ORIGIN)


async def test_a_tenant_that_is_resumed_meanwhile_stays(cluster, monkeypatch):
    with pytest.raises(ConflictError, match="resumed meanwhile"):
        await delete(cluster, monkeypatch, lambda: cluster.apply(SuspendTenant(7, False, ORIGIN)))
    assert not cluster.machine.state.tenant(7).suspended


async def test_a_new_tenant_that_gets_the_number_meanwhile_stays(cluster, monkeypatch):
    async def replace_tenant():
        await cluster.apply(DeleteTenant(7, ORIGIN, False))
        await cluster.set_tenant(7, name="bakery")

    await delete(cluster, monkeypatch, replace_tenant)
    assert cluster.machine.state.tenant(7).name == "bakery"


async def test_a_deletion_that_loses_the_quorum_says_that_the_tenant_is_suspended(
    cluster, monkeypatch
):
    async def lose_quorum():
        cluster.log.quorum = False

    with pytest.raises(UnavailableError, match=r"suspended now; .* wgmap tenant resume acme"):
        await delete(cluster, monkeypatch, lose_quorum)
    assert cluster.machine.state.tenant(7).suspended


async def test_over_tls_a_slow_deletion_is_watched(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(api_client, "PROGRESS_POLL_S", 0.01)
    loop = asyncio.get_running_loop()
    async with opening(tmp_path) as opened:
        gate = opened.cluster.log.gate
        await opened.cluster.set_tenant(7)
        targets = api_client.url_targets([opened.url], tmp_path / "tls.crt")
        client = api_client.Client(targets, token=opened.tokens["admin"])
        gate.clear()
        looks = []

        def is_progressing() -> bool:
            looks.append(True)
            return len(looks) < 10 or bool(loop.call_soon_threadsafe(gate.set))

        view = await asyncio.to_thread(
            client.change_slowly, "DELETE", "/v1/tenants/t7", is_progressing
        )
        assert view["name"] == "t7"

"""A client reads its own writes at a server that lags, and can still read without a quorum."""

from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import AsyncMock

import pytest

from support.builders.admin_cluster import json_of, wgmap
from support.builders.state_machine import ORIGIN, enrol
from support.builders.tls_api import Opened, opening
from support.fakes.log import MemoryLog
from wgmap.errors import UnavailableError
from wgmap.identifiers import TenantId
from wgmap.limits.token_bucket import Rate
from wgmap_cluster.admin import tokens
from wgmap_cluster.admin.api.barrier import ReadBarrier
from wgmap_cluster.admin.api.route import DIAGNOSTIC_PATHS
from wgmap_cluster.admin.http import auth
from wgmap_cluster.state.commands import Command, CreateToken, RevokeToken, SetTenant, encode
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Role


@pytest.fixture
async def opened(tmp_path: Path) -> AsyncIterator[Opened]:
    async with opening(tmp_path) as made:
        yield made


def lag_behind(opened: Opened, monkeypatch: pytest.MonkeyPatch, command: Command) -> None:
    """Let another server acknowledge a command, which only a read barrier brings here."""
    log = opened.cluster.log
    missing = [command]

    async def read_barrier(_deadline_s: float) -> int:
        if missing:
            log.decide_now(encode(missing.pop()))
        return log.index

    monkeypatch.setattr(log, "read_barrier", read_barrier)


@pytest.mark.parametrize(
    ("method", "path"),
    [("GET", "tenants/acme"), ("GET", "events?tenant=acme"), ("DELETE", "tenants/acme")],
)
async def test_a_token_finds_a_tenant_that_another_server_has_just_made(
    opened: Opened, monkeypatch: pytest.MonkeyPatch, method: str, path: str
) -> None:
    lag_behind(opened, monkeypatch, SetTenant(TenantId(7), ORIGIN, (), name="acme"))
    async with (
        opened.session(opened.tokens["admin"]) as session,
        session.request(method, f"/v1/{path}") as response,
    ):
        assert response.status == 200


async def test_the_admin_socket_finds_a_peer_that_another_server_has_just_made(
    opened: Opened, monkeypatch: pytest.MonkeyPatch
) -> None:
    lag_behind(opened, monkeypatch, enrol("a1", 1, "10.66.1.1/32"))
    assert (await json_of(opened.cluster, "peer", "show", "a1"))["name"] == "a1"


async def test_a_token_that_another_server_has_just_made_is_accepted(
    opened: Opened, monkeypatch: pytest.MonkeyPatch
) -> None:
    text, token = tokens.make("crm", Role.READ)
    lag_behind(opened, monkeypatch, CreateToken(token, ORIGIN))
    assert (await opened.ask("GET", "/v1/whoami", text))[0] == 200


async def test_a_token_that_another_server_has_just_revoked_is_refused(
    opened: Opened, monkeypatch: pytest.MonkeyPatch
) -> None:
    lag_behind(opened, monkeypatch, RevokeToken("read", ORIGIN))
    assert (await opened.ask("GET", "/v1/peers", opened.tokens["read"]))[0] == 403


async def test_diagnostic_and_refused_requests_cause_no_barrier(opened: Opened) -> None:
    reader = opened.tokens["read"]
    for path in DIAGNOSTIC_PATHS:
        await opened.text(path, reader)
    assert (await opened.ask("GET", "/v1/tokens", reader))[0] == 403
    assert (await opened.ask("GET", "/v1/peers", None))[0] == 401
    assert opened.cluster.log.barriers == 0


async def test_invalid_tokens_cause_no_barrier_once_their_source_is_rate_limited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auth, "FAILURES", Rate(per_s=1e-6, burst=2))
    async with opening(tmp_path) as opened:
        statuses = [(await opened.ask("GET", "/v1/peers", "guess"))[0] for _ in range(4)]
    assert (statuses, opened.cluster.log.barriers) == ([401, 401, 429, 429], 2)


async def test_without_a_quorum_only_the_first_read_waits_and_changes_fail(
    opened: Opened,
) -> None:
    cluster = opened.cluster
    await cluster.apply(enrol("a1", 1, "10.66.1.1/32"))
    cluster.log.quorum = False
    cluster.fresh = False
    for _ in range(3):
        assert (await json_of(cluster, "peer", "show", "a1"))["name"] == "a1"
    assert cluster.log.barriers == 1
    assert "no quorum" in (await wgmap(cluster, "peer", "suspend", "unknown")).err


@pytest.mark.parametrize("failure", [None, UnavailableError("the replica is being started")])
async def test_after_an_outage_reads_wait_again_once_the_lease_is_renewed(
    monkeypatch: pytest.MonkeyPatch, failure: Exception | None
) -> None:
    log = MemoryLog(Machine())
    monkeypatch.setattr(log, "read_barrier", AsyncMock(side_effect=[failure, 1]))
    leases = [10.0]
    barrier = ReadBarrier(log.machine, log, lambda: leases[-1])
    assert [await barrier.attempt(), await barrier.attempt()] == [False, False]
    leases.append(20.0)
    assert await barrier.attempt()

"""Clients' addresses in the audit trail, and its entries and wrong tokens in the journal."""

import logging
from pathlib import Path

import pytest
from msgspec.structs import replace

from support.builders.state_machine import ORIGIN, Driver, enrol, set_tenant
from support.builders.tls_api import issue, opening
from wgmap.identifiers import DEFAULT_TENANT, TenantId
from wgmap.limits.token_bucket import Rate
from wgmap_cluster.admin.audit_journal import ENTRIES_PER_BATCH, AuditJournal
from wgmap_cluster.admin.http import auth
from wgmap_cluster.state.commands import Note
from wgmap_cluster.state.rows import Role


async def test_a_tenant_sees_only_its_own_client_addresses_in_the_audit_trail(
    tmp_path: Path,
) -> None:
    async with opening(tmp_path) as opened:
        await opened.cluster.apply(set_tenant(1))
        await opened.cluster.apply(enrol("cpe", 77, tenant=1))
        tenant = await issue(opened.cluster, "acme", Role.OPERATE, TenantId(1))
        isp = opened.tokens["operate"]
        await opened.ask("POST", "/v1/peers/cpe/suspend", tenant)
        await opened.ask("POST", "/v1/peers/cpe/revoke", isp)
        for token, last in ((isp, "127.0.0.1"), (tenant, None)):
            _, rows = await opened.ask("GET", "/v1/audit?limit=3", token)
            assert [row["address"] for row in rows] == [None, "127.0.0.1", last]
            _, found = await opened.ask("GET", "/v1/audit/search?search=revoke+127.0.0.1", token)
            assert len(found) == (1 if last else 0)


async def test_each_audit_entry_is_logged_once_as_one_escaped_line_across_restarts(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "wgmap.audit")
    driver = Driver()
    note = Note(
        "note", "a b=c", '"\n<3>forged', replace(ORIGIN, address="192.0.2.7"), DEFAULT_TENANT
    )
    for _ in range(2):
        for _ in range(ENTRIES_PER_BATCH):
            driver.done(note)
        await AuditJournal(driver.machine, tmp_path).catch_up()
    lines = [record.getMessage() for record in caplog.records if record.name == "wgmap.audit"]
    numbers = [f"number={number}" for number in driver.machine.state.audit]
    assert [line.split()[1] for line in lines] == numbers
    assert lines[-1].endswith(
        r'client=192.0.2.7 tenant=default action=note subject="a b=c" detail="\"\n<3>forged"'
    )


async def test_invalid_tokens_are_all_counted_but_their_logging_is_rate_limited(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(auth, "now", lambda: 0.0)
    monkeypatch.setattr(auth, "LOGGED_SOURCE_FAILURES", Rate(per_s=1.0, burst=2))
    async with opening(tmp_path) as opened:
        for token in (None, "admin.secret", "secret", "third"):
            await opened.ask("GET", "/v1/whoami", token)
    assert opened.cluster.api.counters["wrong_tokens"] == 3
    assert [line for line in caplog.messages if "token" in line] == [
        'wrong or expired token caller="token admin" client=127.0.0.1'
        ' reason="needs a valid bearer token"',
        "wrong or expired token caller=unknown client=127.0.0.1"
        ' reason="needs a valid bearer token"',
    ]

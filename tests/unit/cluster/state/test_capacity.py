"""The limits on tenants and tokens rise only with a format version that release 0.3 cannot read."""

from collections.abc import Iterable

import pytest
from msgspec.structs import replace

from support.builders.state_machine import ORIGIN, Driver, enrol, key, load_snapshot, register
from support.calls import count_calls
from wgmap.identifiers import DEFAULT_TENANT, TenantId
from wgmap_cluster.admin import backup
from wgmap_cluster.replica.evaluation import evaluate
from wgmap_cluster.state import capacity, commands
from wgmap_cluster.state.commands import Command, Done, Reason, Refused, encode
from wgmap_cluster.state.machine import Machine, SnapshotError, digest
from wgmap_cluster.state.rows import Cluster, Gateway, Role, Row, Tenant, Token, pack


def tenants(count: int) -> list[Row]:
    return [Tenant(TenantId(10 + number), name=f"t{number}") for number in range(count)]


def tokens(count: int) -> list[Row]:
    return [Token(f"t{number}", key(number), Role.READ) for number in range(count)]


def add(kind: str, name: str) -> Command:
    if kind == "tenant":
        return commands.SetTenant(TenantId(len(name)), ORIGIN, name=name)
    return commands.CreateToken(Token(name, key(1), Role.READ), ORIGIN)


def with_rows(rows: Iterable[Row]) -> Driver:
    driver = Driver()
    for row in rows:
        driver.machine.state.put(row)
    return driver


def beside_an_old_server(driver: Driver, command: Command) -> Done | Refused:
    encoded = [encode(command)]
    return evaluate(driver.machine, "ms1", encoded, lambda version: ["ms3"][: version - 1])[1][0]


@pytest.mark.parametrize("kind", ["tenant", "token"])
def test_the_first_beyond_a_limit_of_release_0_3_needs_all_servers_and_bars_that_release(
    kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    driver = with_rows(tenants(4095) if kind == "tenant" else tokens(16_383))
    assert beside_an_old_server(driver, add(kind, "last")) == Done(1)
    driver.done(add(kind, "last"))
    assert driver.machine.version == 1
    readable = list(driver.machine.snapshot())

    refusal = beside_an_old_server(driver, add(kind, "beyond"))
    assert refusal == Refused(Reason.NEEDS_UPGRADE, f"upgrade ms3; {capacity.UPGRADE_ADVICE}")
    driver.done(add(kind, "beyond"))
    assert driver.machine.version == 2
    snapshot = list(driver.machine.snapshot())
    saved = list(backup.write(driver.machine.state, 1, "", "ms1", None))

    monkeypatch.setattr(commands, "VERSION", 1)
    load_snapshot(Machine(), readable)
    with pytest.raises(SnapshotError, match="version 2"):
        load_snapshot(Machine(), snapshot)
    with pytest.raises(backup.BackupError, match="version 2"):
        next(backup.read(saved))


@pytest.mark.parametrize("is_new", [True, False])
def test_a_gateway_for_more_tenants_than_release_0_3_has_slots_needs_all_servers(
    *, is_new: bool
) -> None:
    driver = Driver()
    gateway = Gateway("edge", bytes((192, 0, 2, 9)), key(30), 1000)
    assert beside_an_old_server(driver, commands.AddGateway(gateway, ORIGIN)) == Done(1)
    command: Command = commands.AddGateway(replace(gateway, max_tenants=1001), ORIGIN)
    if not is_new:
        driver.done(commands.AddGateway(gateway, ORIGIN))
        command = commands.SetGateway("edge", 1001, ORIGIN)
    assert commands.version_of(command) == 2
    refusal = beside_an_old_server(driver, command)
    assert refusal == Refused(Reason.NEEDS_UPGRADE, f"upgrade ms3; {capacity.UPGRADE_ADVICE}")
    driver.done(command)
    assert driver.machine.state.cluster.is_extended


def test_the_digest_covers_a_new_field_once_it_is_used() -> None:
    assert digest([[Cluster()]]) != digest([[Cluster(is_extended=True)]])


def test_the_default_tenant_is_not_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(capacity, "MAX_TENANTS", 2)
    driver = with_rows(tenants(1))
    driver.done(commands.SetTenant(DEFAULT_TENANT, ORIGIN, max_peers=5))
    driver.done(add("tenant", "last"))
    assert driver.refused(add("tenant", "beyond")) is Reason.LIMIT


@pytest.mark.parametrize("rows", [[Cluster(is_extended=True)], tenants(3), tokens(3)])
def test_the_restore_of_a_large_backup_needs_all_servers(
    rows: list[Row], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(capacity, "VERSION_1_TENANTS", 2)
    monkeypatch.setattr(capacity, "VERSION_1_TOKENS", 2)
    driver = Driver()
    driver.done(commands.RestoreBegin(key(1), driver.machine.state.cluster.control_prefix, ORIGIN))
    [chunk] = pack(rows, 1000)
    command = commands.RestoreRows(key(1), 1, chunk)
    refusal = beside_an_old_server(driver, command)
    assert isinstance(refusal, Refused)
    assert refusal.reason is Reason.NEEDS_UPGRADE
    driver.done(command)
    assert driver.machine.state.cluster.is_extended


def test_a_backup_with_the_most_tokens_is_restored_beside_the_new_clusters_own(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(capacity, "MAX_TOKENS", 3)
    driver = Driver()
    driver.done(add("token", "for-the-restore"))
    driver.done(commands.RestoreBegin(key(1), driver.machine.state.cluster.control_prefix, ORIGIN))
    [chunk] = pack(tokens(3), 1000)
    driver.done(commands.RestoreRows(key(1), 1, chunk))
    driver.done(commands.RestoreEnd(key(1), 1, "", ORIGIN))
    assert len(driver.machine.state.tokens) == 4
    assert driver.refused(add("token", "beyond")) is Reason.LIMIT


def test_the_version_of_a_registration_is_found_without_visiting_its_parts() -> None:
    prefixes = [f"10.66.0.{host}/32" for host in range(1, 21)]
    driver = Driver()
    driver.done(enrol("a1", 1, *prefixes))
    command = register(1, 1, *prefixes)
    driver.done(command)
    rows = driver.changed()
    assert count_calls(lambda: commands.version_of(command)) < 5
    assert count_calls(lambda: commands.version_of_rows(rows)) < 10 < len(rows)

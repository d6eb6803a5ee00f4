"""The commands that list many objects fit one entry, even if a tenant makes every row large.

Any other command writes a few rows, or a bounded number of tombstones (``test_cost.py``).
"""

import pytest
from msgspec.structs import replace

from support.builders.state_machine import (
    ORIGIN,
    Driver,
    address_of,
    key,
    new,
    prefix,
    set_tenant,
)
from wgmap.identifiers import NO_PEER, PeerNumber, TenantId
from wgmap_cluster.state import commands, peer_spec, quota, rows
from wgmap_cluster.state.commands import Done
from wgmap_cluster.state.invitations import MAX_FOR_ONE_PEER
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.prefixes import MAX_PREFIXES

TENANT = TenantId(7)
WIDE = "\U0001f600"  # four bytes
WORDY = replace(ORIGIN, server=63 * "s", operator=256 * "o", address=256 * "a")
TOKEN = rows.Token(63 * "t", key(1), rows.Role.OPERATE)
PREFIXES = tuple(prefix(f"fd66::{number}/128") for number in range(MAX_PREFIXES))
LARGEST_SPEC = PeerSpec(
    PREFIXES,
    allowed_endpoints=PREFIXES,
    tags=tuple(f"{number:063}={number:063}" for number in range(peer_spec.MAX_TAGS)),
    description=peer_spec.MAX_DESCRIPTION * WIDE,
    certificate=bytes(peer_spec.MAX_CERTIFICATE_BYTES),
)


@pytest.fixture
def driver(monkeypatch: pytest.MonkeyPatch) -> Driver:
    monkeypatch.setattr(quota, "TENANT_BYTES", 10**10)
    driver = Driver()
    driver.done(set_tenant(TENANT, name=63 * "n"))
    return driver


def add_peers(driver: Driver, count: int, spec: PeerSpec) -> range:
    numbers = range(1, count + 1)
    for number in numbers:
        own = (prefix(f"fd66::{number}:{host}/128") for host in range(len(spec.prefixes)))
        spec = replace(spec, prefixes=tuple(own))
        peer = rows.Peer(
            PeerNumber(number), f"{number:063}", key(number), address_of(key(number)), TENANT, spec
        )
        driver.machine.state.put(peer)
        driver.machine.state.put(
            rows.Registration(PeerNumber(number), 2**63, bytes(16), 0, 1, key(number))
        )
    return numbers


def add_invitations(driver: Driver, count: int) -> tuple[str, ...]:
    driver.done(commands.CreateToken(TOKEN, ORIGIN))
    keys = commands.MAX_TUNNELS * (key(1),)
    for number in range(count):
        row = rows.Invitation(
            f"{number:063}", 256 * "n", TENANT, LARGEST_SPEC, keys, (), 1, 1, NO_PEER
        )
        driver.machine.state.put(replace(row, token=TOKEN.id))
    return tuple(driver.machine.state.invitations)


def test_the_largest_enrolment_fits_one_log_entry(driver: Driver) -> None:
    peers = tuple(
        new(f"{number}", 1000 + number, f"10.66.{number // 250}.{number % 250}/32", tenant=TENANT)
        for number in range(450)
    )
    command = commands.Enrol(peers, WORDY)
    assert len(commands.encode(command)) > 0.8 * commands.MAX_COMMAND_BYTES
    assert driver.apply(command) == Done(len(peers))


def test_the_largest_batches_of_presence_changes_and_renewals_fit_one_log_entry(
    driver: Driver,
) -> None:
    numbers = add_peers(driver, commands.MAX_BATCH, PeerSpec())
    online = tuple(rows.Presence(PeerNumber(number), True, 2**31) for number in numbers)
    assert driver.apply(commands.SetPresence(online, 2**31)) == Done(len(numbers))
    driver.done(commands.Expire(1.0))
    assert driver.apply(commands.Renew(tuple(map(PeerNumber, numbers)))) == Done(len(numbers))


def test_the_largest_batch_of_host_reports_fits_one_log_entry(driver: Driver) -> None:
    numbers = add_peers(driver, commands.MAX_REPORTS, LARGEST_SPEC)
    report = rows.HostReport(32 * "v", PREFIXES[:16], bytes(16), 300 * "r", TENANT)
    reports = tuple((address_of(key(number)), report) for number in numbers)
    driver.done(commands.RecordReports(reports))
    assert len(driver.changed()) == len(numbers)


def test_detaching_the_largest_invitations_from_their_token_fits_one_log_entry(
    driver: Driver,
) -> None:
    invitations = add_invitations(driver, commands.MAX_REWRITTEN_INVITATIONS)
    driver.done(commands.KeepInvitations(invitations, WORDY))
    assert not any(row.token for row in driver.machine.state.invitations.values())


def test_the_largest_invitations_expire_without_stopping_the_clock(driver: Driver) -> None:
    add_invitations(driver, commands.MAX_INVITATIONS)
    for clock in range(2, 20):
        driver.done(commands.Expire(clock))
    assert all(row.expired for row in driver.machine.state.invitations.values())


def test_a_peer_with_the_most_invitations_can_be_revoked(driver: Driver) -> None:
    """After a renaming, some are for its name and as many for its number."""
    add_peers(driver, 1, LARGEST_SPEC)
    state = driver.machine.state
    for invitation in add_invitations(driver, 2 * MAX_FOR_ONE_PEER):
        state.put(replace(state.invitations[invitation], replaces=1))
    driver.done(commands.Revoke(state.peers[PeerNumber(1)].name, WORDY, tenant=TENANT))
    assert all(row.is_closed for row in state.invitations.values())


def test_a_usage_reading_does_not_rewrite_the_counter_rows_of_other_machines(
    driver: Driver,
) -> None:
    traffic = rows.Traffic(*8 * [2**50])
    for number in range(20):
        reading = commands.Reading(TENANT, number.to_bytes(8), traffic)
        driver.done(commands.RecordUsage(f"{number:063}", (reading,)))
    assert len(driver.machine.state.epochs) == 20
    assert len(driver.entries[-1]) < 300


def test_old_events_are_dropped_even_if_every_tenants_last_event_is_large(driver: Driver) -> None:
    tenants = tuple(map(TenantId, range(100, 1100)))
    for tenant in tenants:
        driver.machine.state.put(rows.Tenant(tenant))
        for serial in (1, 2):
            change = tenant, "", 1, "changed", "", 400 * WIDE, (), None
            driver.machine.state.put(rows.Event(2 * tenant + serial, *change, tenant, serial, 1))
    starts = tuple(2 * tenant + 2 for tenant in tenants)
    assert 0 < driver.done(commands.DropEvents(starts)).count < len(tenants)

"""A tenant's rows have a memory quota, which never prevents roaming or a revocation."""

import tracemalloc
from collections.abc import Callable, Iterator

import pytest
from msgspec.structs import replace

from support.builders.state_machine import (
    ORIGIN,
    Driver,
    address_of,
    enrol,
    key,
    load_snapshot,
    locator,
    prefix,
    register,
    set_peer,
    set_tenant,
)
from wgmap.identifiers import PackedPrefix, PeerId, PeerNumber, TenantId
from wgmap.protocol import trust
from wgmap.protocol.assignments import MAX_ROUTES
from wgmap_cluster.admin.fleet import Fleet
from wgmap_cluster.responder.tables import Tables
from wgmap_cluster.state import commands, footprint, machine, quota, rows
from wgmap_cluster.state.commands import Reason
from wgmap_cluster.state.peer_spec import MAX_DESCRIPTION, MAX_TAGS, PeerSpec
from wgmap_cluster.state.prefixes import MAX_PREFIXES
from wgmap_cluster.state.rows import MAX_LOCATORS, HostReport, Row

ACME = TenantId(1)
WIDEST = MAX_DESCRIPTION * "\N{MUSICAL SYMBOL EIGHTH NOTE}"  # For searches, each becomes three.
SIGNED = PeerSpec(certificate=bytes(trust.MAX_BYTES))
NETWORK = "10.66.1.0/24"


@pytest.fixture
def full() -> Driver:
    """Return a cluster whose tenant has one registered router, and exceeds its lowered quota."""
    driver = Driver()
    driver.done(set_tenant(ACME))
    driver.done(enrol("a1", 1, NETWORK, tenant=ACME))
    driver.done(register(1, 1, NETWORK, tenant=ACME))
    driver.done(set_tenant(ACME, max_bytes=1))
    return driver


def test_commands_that_grow_a_tenant_beyond_its_memory_quota_are_refused(full: Driver) -> None:
    full.done(enrol("other", 3, "10.66.0.3/32"))
    growing = [
        enrol("a2", 2, "10.66.0.2/32", tenant=ACME),
        set_peer(full.machine, "a1", tenant=ACME, tags=("web",)),
        set_peer(full.machine, "a1", tenant=ACME, description="shop"),
        set_peer(full.machine, "other", move_to=ACME),
        register(1, 2, "10.66.1.0/25", "10.66.1.128/25", tenant=ACME),
        commands.Invite("i", "a4", ACME, PeerSpec(), (key(4),), 60, 1, False, ORIGIN),
        commands.PutPolicyPiece(rows.PolicyPiece(ACME, bytes(32), 0, b"rules"), ORIGIN),
    ]
    assert {full.refused(command) for command in growing} == {Reason.LIMIT}
    full.done(set_tenant(ACME, max_bytes=0))
    for command in growing:
        full.done(command)
    loaded = machine.Machine()
    load_snapshot(loaded, full.machine.snapshot())
    assert loaded.state.footprint(ACME) == full.machine.state.footprint(ACME)


def test_a_host_of_a_tenant_over_quota_can_still_report_roam_expire_and_register_again(
    full: Driver,
) -> None:
    report = HostReport("1.0", (prefix(NETWORK),), b"", "")
    full.done(commands.RecordReports(((address_of(key(1)), report),)))
    locators = tuple(locator(f"2001:db8::{host}") for host in range(MAX_LOCATORS))
    offer = commands.Offer(prefix(NETWORK), locators, 60)
    full.done(replace(register(1, 2, tenant=ACME), offers=(offer,)))
    full.done(commands.Expire(1e6, (PeerNumber(1),)))
    assert not full.machine.state.mappings
    assert full.registered(register(1, 3, NETWORK, tenant=ACME)).mappings


def test_a_tenant_over_quota_can_suspend_revoke_and_delete_a_peer_but_not_resume_it(
    full: Driver,
) -> None:
    full.done(commands.SetSuspended("a1", ACME, True, ORIGIN))
    assert full.refused(commands.SetSuspended("a1", ACME, False, ORIGIN)) is Reason.LIMIT
    full.done(commands.Revoke("a1", ORIGIN, tenant=ACME))
    full.done(commands.DeletePeer("a1", ACME, ORIGIN))


@pytest.mark.parametrize("max_peers", [0, 100_000])
def test_the_default_memory_quota_fits_a_policy_and_the_maximum_of_signed_hosts(
    max_peers: int,
) -> None:
    tenant = rows.Tenant(ACME, max_peers=max_peers)
    total = footprint.Footprint()
    spec = PeerSpec(networks(1, 2), tags=tags(1)[:5], certificate=bytes(400))
    total.count(peer(1, spec), quota.peer_limit(tenant) or 0)
    total.count(rows.Policy(ACME, bytes(32), "", ""), 1)
    assert 0 < total.size <= (quota.byte_limit(tenant) or 0)


def test_the_change_buffer_evicts_old_versions_of_a_large_row_at_its_byte_limit() -> None:
    changes = machine.Changes()
    for index in range(1, 2000):
        changes.add(index, (peer(1, PeerSpec(tags=MAX_TAGS * (127 * "x",))),) * 2)
    assert changes.since(0) is None
    assert changes.since(1500) is not None


def networks(number: int, count: int = MAX_PREFIXES) -> tuple[PackedPrefix, ...]:
    return tuple(prefix(f"fd66::{number}:{each}:0/112") for each in range(count))


def tags(number: int) -> tuple[str, ...]:
    return tuple(f"{f'K{number}-{each}':x<63}={'v' * 63}" for each in range(MAX_TAGS))


def peer(number: int, spec: PeerSpec) -> rows.Peer:
    name = f"{number}{'N1' * 29}"
    return rows.Peer(
        PeerNumber(number),
        name,
        key(number),
        address_of(key(number)),
        ACME,
        spec,
        id=PeerId(1 << 60),
    )


def router(number: int, count: int = MAX_PREFIXES) -> Iterator[Row]:
    yield peer(number, PeerSpec(networks(number, count)))
    yield rows.Presence(PeerNumber(number), online=True, seen_s=1 << 30)
    yield rows.Registration(PeerNumber(number), 1 << 60, bytes(16), 1.0, 1000, key(number))
    for port, network in enumerate(networks(number, count), 1000):
        locators = MAX_LOCATORS * (rows.Locator(bytes(16), port, 1, 1, bytes(16)),)
        yield rows.Mapping(ACME, network, PeerNumber(number), key(number), locators, 1000, 1000)
        yield rows.VersionFloor(ACME, network, 1000)


def signed_host(number: int) -> Iterator[Row]:
    yield from router(number, 1)
    yield peer(number, replace(SIGNED, prefixes=networks(number, 1)))
    yield rows.Proof(PeerNumber(number), bytes(trust.MAX_PROOF_BYTES))


def deleted(number: int, count: int = MAX_PREFIXES) -> Iterator[Row]:
    prefixes = networks(number, count)
    revocation = rows.Revocation(
        number, PeerNumber(number), ACME, prefixes, key(number), PeerId(1 << 60), "n" * 63
    )
    yield replace(revocation, barred_key=key(number))
    yield from (rows.VersionFloor(ACME, network, 1000) for network in prefixes)


def revoked(number: int) -> Iterator[Row]:
    report = HostReport("1" * 32, networks(number, MAX_ROUTES), bytes(16), "\N{GHOST}".ljust(300))
    yield replace(peer(number, PeerSpec(networks(number))), revoked=True, report=report)


def device(number: int, spec: PeerSpec) -> Iterator[Row]:
    spec = replace(spec, group=1, device_key=key(number))
    yield replace(peer(number, spec), control_key=b"", control_address=b"")


SHAPES: dict[str, Callable[[int], Iterator[Row]]] = {
    "host": lambda number: router(number, 1),
    "router": router,
    "signed host": signed_host,
    "signed device": lambda number: device(number, SIGNED),
    "deleted host": lambda number: deleted(number, 1),
    "deleted router": deleted,
    "revoked router": revoked,
    "device with tags": lambda number: device(number, PeerSpec(tags=tags(number))),
    "device with a description": lambda number: device(number, PeerSpec(description=WIDEST)),
    "device with networks": lambda number: device(number, PeerSpec(networks(number))),
}


@pytest.mark.parametrize("shape", SHAPES)
def test_the_charged_footprint_covers_the_measured_memory_of_worst_case_rows(shape: str) -> None:
    made = [row for number in range(1000, 1022) for row in SHAPES[shape](number)]
    (chunk,) = rows.pack(made, 1 << 30)
    replica, admin, responder = Driver().machine, Driver().machine, Tables()
    fleet = Fleet(admin)
    tracemalloc.start()
    try:
        for state in (replica.state, admin.state, responder):
            for row in rows.unpack(chunk):
                if state is not responder or not isinstance(row, rows.VersionFloor):
                    state.put(row)
        fleet.step()
        used, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    tunnels = sum(bool(row.control_key) and not row.revoked for row in responder.peers.values())
    assert used + tunnels * footprint.TUNNEL <= responder.footprint(ACME).size

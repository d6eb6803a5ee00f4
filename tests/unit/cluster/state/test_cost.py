"""Applying a command takes the same work with small and with large tables (ADR 28).

Work is counted, not timed: the lines of Python that run, and the memory that the rule needs, which
shows a table that is copied or sorted in C. A new type of command needs a line in ``script``.
"""

import sys
import tracemalloc
from collections.abc import Iterator
from contextlib import suppress
from itertools import chain
from typing import Any, NamedTuple

import msgspec
import pytest
from msgspec.structs import replace

from support.builders.formats import as_upgraded
from support.builders.groups import add, device, group
from support.builders.policies import policy_commands, rule
from support.builders.state_machine import (
    ORIGIN,
    Driver,
    address_of,
    bootstrap,
    completed,
    enrol,
    invite_server,
    join_server,
    key,
    load_snapshot,
    register,
    server,
    set_peer,
    set_tenant,
)
from wgmap.identifiers import DEFAULT_TENANT, PeerNumber, TenantId
from wgmap_cluster.state import (
    audit,
    billing,
    cluster_keys,
    commands,
    invitations,
    peers,
    quota,
    rules,
)
from wgmap_cluster.state.commands import Command, Invite, RefusedError
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.rows import (
    Gateway,
    HostReport,
    Peer,
    Presence,
    Role,
    Seat,
    ServerEndpoint,
    Token,
    Traffic,
    Unlock,
)
from wgmap_cluster.state.state import State

SMALL = 10
LARGE = 400
TENANT = TenantId(1)
FORMER_TENANT = TenantId(2)  # All of its peers are revoked.
GATEWAY = PeerNumber(1)  # the number of the tenant's group
TOKEN = Token("portal", b"d" * 32, Role.OPERATE, TENANT)
BY_TOKEN = replace(ORIGIN, token=TOKEN.id)
POINTER_BYTES = 8


class Work(NamedTuple):
    lines: int
    peak_bytes: int


def invite(number: int, name: str = "{host}") -> Invite:
    keys = (key(50_000 + number),)
    return Invite(f"i{number}", name, TENANT, PeerSpec(), keys, 60, 1, False, BY_TOKEN)


def filled(size: int) -> Driver:
    """Return a cluster with ``size`` rows or more in each table that can grow.

    The next addresses of hosts and of devices, the next names and tenant numbers are all taken.
    """
    driver = Driver()
    driver.done(set_tenant(TENANT))
    driver.done(set_tenant(FORMER_TENANT))
    driver.done(commands.CreateToken(TOKEN, ORIGIN))
    driver.done(add(group("gw", "fd66::1:0/112", tenant=TENANT)))
    driver.done(enrol("web", 1, "10.66.200.1/32", tenant=TENANT))
    for number in range(1, size + 1):
        taken = f"fd66::{number:x}/128", f"fd66::1:{number + 1:x}/128"
        network = f"fd66::{number:x}:0:0:0/{80 + number % 48}"
        driver.done(enrol(f"web-{size + number}", 1000 + number, *taken, network, tenant=TENANT))
        driver.done(register(1000 + number, 1, network, data=10_000 + number, tenant=TENANT))
        address = f"fd66::1:{0x8000 + number:x}/128"
        driver.done(add(device(f"d{number}", 20_000 + number, address, tenant=TENANT)))
        for tenant in (TENANT, FORMER_TENANT):
            host = 100_000 * tenant + number
            address = f"fd66::2:{number:x}/128"
            driver.done(enrol(f"gone{number}", host, address, tenant=tenant))
            driver.done(register(host, 1, address, data=7, tenant=TenantId(tenant)))
            driver.done(commands.Revoke(f"gone{number}", ORIGIN, tenant=TenantId(tenant)))
        driver.done(set_tenant(FORMER_TENANT + number, name=f"tenant{number}"))
        driver.done(commands.CreateToken(replace(TOKEN, name=f"t{number}"), ORIGIN))
        driver.done(invite(1000 + number))
        for closed in range(4):
            driver.done(invite(2000 + 4 * number + closed))
            driver.done(commands.Withdraw(f"i{2000 + 4 * number + closed}", ORIGIN))
    load_snapshot(driver.machine, driver.machine.snapshot())  # An index may be built on first use.
    return driver


def script(driver: Driver) -> Iterator[Command]:
    """Yield the commands to measure. Each must change rows."""
    state = driver.machine.state
    web = state.keys[key(1)]
    yield add(device("box", 2, "fd66::1:ff00/120", tenant=TENANT))
    yield set_peer(driver.machine, "box", tenant=TENANT, prefixes=())
    yield from deadline_script(driver)
    yield set_peer(driver.machine, "web", tenant=TENANT, group=GATEWAY)
    yield register(1, 1, "10.66.200.1/32", tenant=TENANT)
    yield commands.Hold(GATEWAY, web, 0)
    yield commands.RecordReports(((address_of(key(1)), HostReport("1", (), b"", "")),))
    yield replace(invite(1), valid_s=1)
    yield commands.SetPresence((Presence(web, online=True, seen_s=1),))
    yield from usage_script()
    yield commands.Expire(2.0, (web,))
    yield commands.Renew((web,))
    yield invite(2)
    yield commands.Join("i2", key(3), "web", ORIGIN)
    yield replace(invite(3, "web"), replaces=True)
    yield commands.KeepInvitations(("i3",), ORIGIN)
    yield commands.Withdraw("i1001", ORIGIN)
    yield commands.SetSuspended("web", TENANT, True, ORIGIN)
    yield commands.Revoke("web", ORIGIN, tenant=TENANT)
    yield commands.DeletePeer("box", TENANT, ORIGIN)
    yield from policy_commands(rule("all", "*", "*", "*"), TENANT)
    yield from chain(gateway_script(), event_script(state))
    yield commands.Note("note", "", "", ORIGIN, TENANT)
    yield from token_script()
    yield set_tenant(TENANT, "10.66.0.0/17", "fd66::/64")
    yield commands.SetTenant(None, ORIGIN, name="new")
    yield commands.SuspendTenant(TENANT, True, ORIGIN)
    yield commands.DeleteTenant(TENANT, ORIGIN, with_peers=True, max_rows=5)
    yield commands.DeleteTenant(FORMER_TENANT, ORIGIN, max_rows=5)
    yield commands.DeleteTenant(TenantId(FORMER_TENANT + 1), ORIGIN)
    yield from chain(erasure_script(state), renewal_script(driver))
    yield commands.RotateKey(1, key(4), b"", key(5), b"", cluster_keys.server_keys(state))
    yield invite_server("ms4")
    yield join_server(server(4))
    yield commands.SetEndpoints("ms4", server(4).mesh_key, (ServerEndpoint("ms4", 1),), 2, ORIGIN)
    yield commands.SetObserved("ms4", server(4).mesh_key, bytes(4))
    yield from (commands.RetireServer("ms4", ORIGIN), commands.RemoveServer("ms4", ORIGIN))


def deadline_script(driver: Driver) -> Iterator[Command]:
    """Yield the commands for a device with an owner, and for a host with an end date."""
    state = driver.machine.state
    driver.done(set_peer(driver.machine, "box", tenant=TENANT, owner="ada"))
    box = state.peer("box", TENANT).number
    yield from (commands.SetUnlock(box, each, 0, ORIGIN) for each in (Unlock(9, bytes(4)), None))
    yield commands.SetOwnKey(box, key(7), 0, ORIGIN)
    driver.done(enrol("guest", 8, "10.66.100.1/32", tenant=TENANT))
    driver.done(set_peer(driver.machine, "guest", tenant=TENANT, until=9))
    yield commands.SuspendAtEnd(state.keys[key(8)], 9, ORIGIN)


def usage_script() -> Iterator[Command]:
    """Yield a report of usage, and the commands that begin to close its month."""
    yield commands.CloseMonth(24_323, 0)
    yield commands.RecordUsage("ms1", (commands.Reading(TENANT, b"", Traffic(1)),))
    yield from [commands.CloseMonth(24_324, 0)] * 2


def erasure_script(state: State) -> Iterator[Command]:
    """Yield the command that erases the name of the tenant that was just deleted."""
    yield commands.EraseTenant(FORMER_TENANT + 1, ORIGIN, audit=(state.cluster.last_audit,))


def renewal_script(driver: Driver) -> Iterator[Command]:
    """Yield the command that renews the certificate of a signed peer."""
    state = driver.machine.state
    driver.done(enrol("signed", 6, "10.66.0.1/32"))
    peer = state.peers[state.keys[key(6)]]
    state.put(replace(peer, spec=replace(peer.spec, certificate=b"old")))
    renewed = commands.Renewed(peer.number, peer.revision, b"new")
    yield commands.RenewCertificates(DEFAULT_TENANT, (renewed,), ORIGIN)


def token_script() -> Iterator[Command]:
    """Yield the commands that add, resume and revoke a token."""
    yield commands.CreateToken(replace(TOKEN, name="new", suspended=True), ORIGIN)
    yield commands.ResumeTokens(("new",), ORIGIN)
    yield commands.RevokeToken(TOKEN.name, ORIGIN)


def event_script(state: State) -> Iterator[Command]:
    """Yield the commands that give a tenant its second event, and drop its first."""
    yield commands.Note("note", "", "", ORIGIN, TenantId(FORMER_TENANT + 2))
    yield commands.DropEvents((state.event_index.last_number,))


def gateway_script() -> Iterator[Command]:
    """Yield the commands in the life of a shared gateway."""
    yield commands.AddGateway(Gateway("edge", bytes((192, 0, 2, 9)), key(30), 1), ORIGIN)
    yield commands.SetGateway("edge", 2, ORIGIN)
    yield commands.ReportSeat(Seat("edge", 1, 1), ORIGIN)
    members = key(33), key(34)
    yield commands.PlaceTenant(TENANT, "edge", key(30), key(31), key(32), members, ORIGIN)
    yield commands.SetHandoff(TENANT, True, ORIGIN)
    yield commands.SetHandoff(TENANT, False, ORIGIN)
    yield commands.SetTenant(TENANT, ORIGIN, gateway="none")
    yield from [commands.LeaveGateway(TENANT, ORIGIN)] * 4
    yield commands.DeleteGateway("edge", ORIGIN)


def restore_script(driver: Driver, size: int) -> Iterator[Command]:
    """Yield the commands that only a new cluster takes. Its tables grow during the restore."""

    def chunk(number: int) -> Command:
        peer = Peer(
            PeerNumber(number),
            f"p{number}",
            key(1000 + number),
            number.to_bytes(16),
            DEFAULT_TENANT,
            PeerSpec(),
        )
        return commands.RestoreRows(key(1), number, msgspec.msgpack.encode([peer]))

    yield bootstrap()
    yield commands.RestoreBegin(key(1), bootstrap().control_prefix, ORIGIN)
    for number in range(1, size):
        driver.done(chunk(number))
    yield chunk(size)
    yield commands.RestoreEnd(key(1), size, "", ORIGIN)
    as_upgraded(driver.machine.state)
    yield commands.ConfirmUpgrade(commands.VERSION, ORIGIN)


def peak_bytes_of(state: State, command: Command) -> int:
    tracemalloc.start()
    with suppress(RefusedError):
        rules.decide(state, command)
    _, peak_bytes = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return peak_bytes


def measure(driver: Driver, command: Command) -> Work:
    """Apply a command, and return the work that this takes after its proposer's searches."""
    command = completed(driver.machine.state, command)
    data = commands.encode(command)
    lines = 0

    def count(*_event: object) -> Any:
        nonlocal lines
        lines += 1
        return count

    # A first run also fills caches, which would hide a difference.
    peak_bytes = min(peak_bytes_of(driver.machine.state, command) for _ in range(2))
    former = sys.gettrace()
    sys.settrace(count)
    result = driver.apply_bytes(data)
    sys.settrace(former)
    assert driver.changed(), (command, result)
    return Work(lines, peak_bytes)


def measure_all(size: int) -> list[tuple[type, Work]]:
    with pytest.MonkeyPatch.context() as limits:  # Each new row must displace an old one.
        limits.setattr(audit, "MAX_ROWS", 10 * size)
        limits.setattr("wgmap_cluster.state.state.SMALL_CLUSTER_TENANTS", 1)
        limits.setattr("wgmap_cluster.state.state._NUMBERS_PER_STEP", 5)
        limits.setattr(billing, "TENANTS_PER_COMMAND", 5)
        limits.setattr(quota, "TENANT_BYTES", 10**10)
        limits.setattr(peers, "MAX_REVOCATIONS", size)
        limits.setattr(invitations, "MAX_KEYS", 8 * size)
        full = filled(size)
        new = Driver(founded=False)
        return [
            *((type(command), measure(full, command)) for command in script(full)),
            *((type(command), measure(new, command)) for command in restore_script(new, size)),
        ]


@pytest.fixture(scope="module")
def measured() -> list[tuple[type, Work, Work]]:
    pairs = zip(measure_all(SMALL), measure_all(LARGE), strict=True)
    return [(kind, small, large) for (kind, small), (_, large) in pairs]


@pytest.mark.slow
@pytest.mark.parametrize("kind", rules.RULES)
def test_the_cpu_and_memory_cost_of_a_command_does_not_grow_with_the_tables(
    measured: list[tuple[type, Work, Work]], kind: type
) -> None:
    cases = [(small, large) for other, small, large in measured if other is kind]
    assert cases, "add this command to the script"
    for small, large in cases:
        # Reading a table takes a line for each row, and copying it a pointer.
        assert large.lines - small.lines < LARGE // 2
        assert large.peak_bytes - small.peak_bytes < POINTER_BYTES * LARGE // 2

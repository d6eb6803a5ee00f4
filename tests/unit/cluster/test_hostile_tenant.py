"""A tenant with a token and a hostile host cannot exhaust the resources of other tenants."""

import itertools
import weakref
from collections import Counter
from pathlib import Path
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from support.builders import tables
from support.builders.admin_cluster import found
from support.builders.groups import add, group, member
from support.builders.policies import rule
from support.builders.state_machine import (
    ORIGIN,
    Driver,
    enrol,
    key,
    new,
    prefix,
    register,
    set_peer,
    set_tenant,
)
from support.builders.tls_api import issue, opening
from support.fakes.responder import map_register
from wgmap.identifiers import DEFAULT_TENANT, NO_PEER, PeerNumber, TenantId
from wgmap.limits.token_bucket import Rate
from wgmap.protocol import assignments
from wgmap.protocol.joining import Request, encode
from wgmap_cluster.admin import metrics
from wgmap_cluster.admin.api import revocations
from wgmap_cluster.peer_config.agent_config import assignment
from wgmap_cluster.policy import file
from wgmap_cluster.policy.access import Access
from wgmap_cluster.replica import expiry
from wgmap_cluster.responder import joining, lookups, registrations, reports
from wgmap_cluster.responder.actions import RejectedError
from wgmap_cluster.responder.shares import Quota
from wgmap_cluster.responder.subscriptions import Subscriptions
from wgmap_cluster.runtime import rate_limit
from wgmap_cluster.state import audit, commands, peers, pools, prefixes, quota
from wgmap_cluster.state.commands import DeletePeer, Reason, RecordReports
from wgmap_cluster.state.peer_spec import GroupSpec, PeerSpec
from wgmap_cluster.state.rows import Author, HostReport, Invitation, Role, Tenant
from wgmap_cluster.state.state import SMALL_CLUSTER_TENANTS
from wgmap_cluster.stream.messages import Barrier, Propose, ProposeResult

HOSTILE = TenantId(1)
VICTIM = TenantId(2)
# The control addresses of invitations: eight of the hostile tenant, and one of its victim.
HOSTILE_TUNNELS = [f"fd77:676d:6170::a{number}" for number in range(8)]
VICTIM_TUNNEL = "fd77:676d:6170::b0"


@pytest.fixture
def driver() -> Driver:
    made = Driver()
    made.done(set_tenant(HOSTILE))
    made.done(set_tenant(VICTIM))
    return made


@pytest.fixture
def network() -> tables.Network:
    tenants = dict.fromkeys(HOSTILE_TUNNELS, HOSTILE) | {VICTIM_TUNNEL: VICTIM}
    template = Invitation(
        "", "{host}", DEFAULT_TENANT, PeerSpec(), (), (), 3600.0, 1000, replaces=NO_PEER
    )
    invitations = [
        replace(
            template,
            id=address[-2:],
            tenant=tenant,
            keys=(tables.key(address),),
            addresses=(tables.packed(address),),
        )
        for address, tenant in tenants.items()
    ]
    return tables.Network(tables.server("ms1"), Tenant(HOSTILE), Tenant(VICTIM), *invitations)


def join(network: tables.Network, tunnel: str, host: str) -> bool:
    """Send a join request, and return whether the responder acts on it."""
    data = encode(Request(tables.key(host), "web"))
    return bool(list(network.service.serve(data, (tunnel, 40000), network.now)))


def make_work_cost(monkeypatch: pytest.MonkeyPatch, seconds: float) -> None:
    """Make each measured time slice take this much CPU time."""
    monkeypatch.setattr(rate_limit, "thread_time", itertools.count(step=seconds).__next__)


def test_a_peer_of_its_former_tenant_cannot_lock_a_moved_host_out(driver: Driver) -> None:
    driver.done(enrol("thief", 1, "10.66.0.1/32", tenant=HOSTILE))
    driver.done(enrol("host", 2, "10.66.0.2/32", tenant=HOSTILE))
    driver.done(register(2, 1, "10.66.0.2/32", data=50, tenant=HOSTILE))
    driver.done(set_peer(driver.machine, "host", tenant=HOSTILE, move_to=VICTIM))
    driver.done(register(1, 1, "10.66.0.1/32", data=50, tenant=HOSTILE))
    driver.done(register(2, 2, "10.66.0.2/32", data=50, tenant=VICTIM))

    # The key stays the host's own in its new tenant when the attacker releases it.
    driver.done(register(1, 2, "10.66.0.1/32", data=51, tenant=HOSTILE))
    driver.done(enrol("other", 3, "10.66.0.3/32", tenant=VICTIM))
    copy = register(3, 1, "10.66.0.3/32", data=50, tenant=VICTIM)
    assert driver.refused(copy) is Reason.DATA_KEY_TAKEN


def test_a_tenant_has_a_limit_on_peers_by_default(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(quota, "TENANT_PEERS", 1)
    driver.done(enrol("a1", 1, "10.66.0.1/32", tenant=HOSTILE))
    second = enrol("a2", 2, "10.66.0.2/32", tenant=HOSTILE)
    assert driver.refused(second) is Reason.LIMIT
    driver.done(set_tenant(HOSTILE, max_peers=2))
    driver.done(second)


def test_endless_renumbering_does_not_grow_the_state(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peers, "MAX_SPARE_FLOORS", 5)
    driver.done(enrol("a1", 1, "10.66.0.1/32", tenant=HOSTILE))
    for number in range(1, 30):
        driver.done(register(1, number, f"10.66.0.{number}/32", tenant=HOSTILE))
        following = (prefix(f"10.66.0.{number + 1}/32"),)
        driver.done(set_peer(driver.machine, "a1", tenant=HOSTILE, prefixes=following))
    assert len(driver.machine.state.version_floors) == 6


def test_nested_prefixes_do_not_multiply_the_work_of_an_enrolment(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    mappings_each = 8
    for length in range(65, 100):
        driver.done(enrol(f"a{length}", length, f"fd66::/{length}", tenant=HOSTILE))
        upper_half = (0xFD66 << 112) + (1 << (127 - length))
        hosts = (prefixes.host((upper_half + each).to_bytes(16)) for each in range(mappings_each))
        driver.done(register(length, 1, *map(prefixes.text, hosts), tenant=HOSTILE))
    covers = Mock(wraps=prefixes.covers)
    monkeypatch.setattr(peers, "covers", covers)
    driver.done(enrol("innermost", 1, "fd66::1/128", tenant=HOSTILE))
    assert covers.call_count <= mappings_each


def test_many_invitations_cannot_block_the_joins_of_another_tenant(
    network: tables.Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_work_cost(monkeypatch, 0.0)
    attempts = itertools.product(HOSTILE_TUNNELS, range(joining.MAX_IN_FLIGHT_PER_INVITATION))
    served = [join(network, tunnel, f"{tunnel} {number}") for tunnel, number in attempts]
    assert 0 < sum(served) < joining.MAX_IN_FLIGHT
    assert join(network, VICTIM_TUNNEL, "victim")


def test_many_senders_cannot_block_the_refreshes_of_another_tenant(
    network: tables.Network,
) -> None:
    refreshes = lookups.Refreshes(network.service.consumer, 1.0, Counter())
    for address in itertools.islice(itertools.cycle(HOSTILE_TUNNELS), lookups.TENANT_REFRESHES):
        refreshes.add(b"", (address, 4342), HOSTILE, 0.0)
    with pytest.raises(RejectedError):
        refreshes.add(b"", (HOSTILE_TUNNELS[0], 4342), HOSTILE, 0.0)
    refreshes.add(b"", (VICTIM_TUNNEL, 4342), VICTIM, 0.0)
    assert len(refreshes) == lookups.TENANT_REFRESHES + 1


def test_only_a_move_lets_a_host_follow_into_another_tenant(driver: Driver) -> None:
    state = driver.machine.state
    driver.done(enrol("host", 2, "10.66.0.2/32", tenant=VICTIM))
    driver.done(DeletePeer("host", VICTIM, ORIGIN))
    driver.done(enrol("host", 2, "10.66.0.2/32", tenant=HOSTILE))
    assert [assignment(peer, state).moved_from for peer in state.peers.values()] == [()]
    driver.done(set_peer(driver.machine, "host", tenant=HOSTILE, move_to=VICTIM))
    assert [assignment(peer, state).moved_from for peer in state.peers.values()] == [(HOSTILE,)]


def test_the_consent_to_a_move_does_not_pass_to_another_key(driver: Driver) -> None:
    state = driver.machine.state
    driver.done(enrol("host", 2, "10.66.0.2/32", tenant=VICTIM))
    driver.done(set_peer(driver.machine, "host", tenant=VICTIM, move_to=HOSTILE))
    driver.done(set_peer(driver.machine, "host", tenant=HOSTILE, control_key=key(3)))
    assert assignment(state.peers[PeerNumber(1)], state).moved_from == ()


def test_the_consent_to_a_move_lasts_until_the_host_has_arrived(driver: Driver) -> None:
    state = driver.machine.state
    driver.done(enrol("host", 2, "10.66.0.2/32"))
    driver.done(set_peer(driver.machine, "host", move_to=VICTIM))
    driver.done(set_peer(driver.machine, "host", tenant=VICTIM, move_to=HOSTILE))
    for reported, consent in ((0, (0, VICTIM)), (HOSTILE, ())):
        report = HostReport("1", (), b"", "", TenantId(reported))
        driver.done(RecordReports(((state.peers[PeerNumber(1)].control_address, report),)))
        assert assignment(state.peers[PeerNumber(1)], state).moved_from == consent


def test_many_subscribers_evict_no_subscription_of_another_tenant() -> None:
    subscriptions = Subscriptions(Quota(100, 25))
    victim = tables.enrolled("a2", tenant=VICTIM)
    hostile = tables.enrolled("a3", tenant=HOSTILE)
    subscriptions.add(PeerNumber(1), victim, 0, 0.0)
    for number in range(10, 1000):
        subscriptions.add(PeerNumber(3), replace(hostile, number=PeerNumber(number)), 0, 0.0)
    assert subscriptions.agents_of(PeerNumber(1)) == {victim.number}
    assert len(subscriptions.agents_of(PeerNumber(3))) == 25


def crowd(size: int) -> tuple[tables.Network, list[str], str]:
    """Return a network, the names of the hostile tenant's peers, and that of its victim's peer."""
    names = [f"a{number}" for number in range(1, size + 2)]
    rows = (
        tables.enrolled(name, own_address(name), tenant=VICTIM if name == "a1" else HOSTILE)
        for name in names
    )
    return tables.Network(Tenant(HOSTILE), Tenant(VICTIM), *rows), names[1:], names[0]


def own_address(name: str) -> str:
    return f"fd66::{tables.number(name)}/128"


def test_a_queued_registration_is_dropped_when_too_many_are_in_flight(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    network, _, name = crowd(0)
    first, second = (map_register(nonce, own_address(name), tenant=VICTIM) for nonce in (1, 2))
    (proposal,) = tables.told(network.send(name, first))
    assert isinstance(proposal, Propose)
    network.send(name, second)
    monkeypatch.setattr(registrations, "MAX_IN_FLIGHT", 0)
    network.service.on_replica_message(ProposeResult(proposal.number, False), network.now)
    assert network.service.counters["rejected.register_overload"] == 1


def test_many_senders_cannot_block_the_report_of_another_tenant() -> None:
    network, hostile, victim = crowd(reports.MAX_WAITING + 10)
    state = network.service.consumer.tables
    for name in (*hostile, victim):
        digest = assignment(state.peers[tables.number(name)], state).digest()
        network.send(name, assignments.encode(assignments.Report(1, "1.0", digest=digest)))
    recorded = [
        address
        for action in network.tick(1.0)
        if isinstance(action, Propose) and isinstance(action.command, RecordReports)
        for address, _ in action.command.reports
    ]
    assert len(recorded) <= reports.MAX_WAITING + 1
    assert recorded[-1] == tables.packed(tables.control(victim))


def test_the_search_of_a_crowded_pool_goes_on_in_the_background(
    network: tables.Network, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_work_cost(monkeypatch, 0.0)
    monkeypatch.setattr(pools, "STEPS_PER_SLICE", 20)
    taken = (f"10.66.0.{host}/32" for host in range(1, 60))
    network.change(tables.enrolled("a1", *taken, tenant=HOSTILE))
    assert not join(network, HOSTILE_TUNNELS[0], "hostile")
    assert join(network, VICTIM_TUNNEL, "victim")
    assert network.service.next_tick(network.now) <= network.now
    slices = [network.service.tick(network.now) for _ in range(2)]
    first, (proposal,) = (
        [each for each in actions if isinstance(each, Propose)] for actions in slices
    )
    assert not first
    assert isinstance(proposal.command, commands.Join)
    assert proposal.command.host_number == 60


def test_a_batch_has_a_limited_number_of_prefixes(driver: Driver) -> None:
    batch = tuple(
        new(f"a{row}", row, *(f"10.66.{row}.{host}/32" for host in range(60)), tenant=HOSTILE)
        for row in range(1, commands.MAX_ENROLLED_WEIGHT // 60 + 2)
    )
    origin = replace(ORIGIN, author=Author.TENANT)
    assert driver.refused(commands.Enrol(batch, origin)) is Reason.LIMIT
    driver.done(commands.Enrol(batch[1:], origin))


def test_a_short_command_cannot_displace_many_mappings(
    driver: Driver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peers, "MAX_DISPLACED", 2)
    driver.done(enrol("wide", 1, "10.66.0.0/24", tenant=HOSTILE))
    driver.done(register(1, 1, *(f"10.66.0.{host}/32" for host in range(4)), tenant=HOSTILE))
    assert driver.refused(enrol("a", 2, "10.66.0.0/30", tenant=HOSTILE)) is Reason.LIMIT
    driver.done(enrol("a", 2, "10.66.0.0/31", tenant=HOSTILE))
    assert len(driver.machine.state.mappings) == 2


def test_padding_hides_no_change_from_the_audit_trail(driver: Driver) -> None:
    driver.done(enrol("a1", 1, tenant=HOSTILE))
    before = driver.machine.state.cluster.last_audit
    padding = tuple(prefix(f"fd66::{host}:1/128") for host in range(64))
    driver.done(set_peer(driver.machine, "a1", tenant=HOSTILE, prefixes=padding, tags=("root",)))
    details = [row.detail for row in driver.machine.state.audit_trail(before, HOSTILE).first(9)]
    assert "".join(details).endswith("; tags root (was none)")
    assert max(map(len, details)) == audit.MAX_DETAIL


def test_a_tenant_cannot_copy_the_endpoints_that_one_peer_was_allowed(driver: Driver) -> None:
    allowed = (prefix("203.0.113.0/24"),)
    driver.done(enrol("a1", 1, "10.66.0.1/32", tenant=HOSTILE))
    driver.done(set_peer(driver.machine, "a1", tenant=HOSTILE, allowed_endpoints=allowed))
    driver.done(commands.Revoke("a1", ORIGIN, tenant=HOSTILE))
    for author in (Author.TENANT, Author.OPERATOR):
        origin = replace(ORIGIN, author=author)
        keys = (tables.key(author.name),)
        driver.done(
            commands.Invite(author.name, "a1", HOSTILE, PeerSpec(), keys, 9, 1, True, origin)
        )
    invitations = driver.machine.state.invitations.values()
    assert [row.spec.allowed_endpoints for row in invitations] == [(), allowed]


def test_one_expiry_removes_few_mappings_and_serves_the_tenants_round_robin(driver: Driver) -> None:
    for number, tenant in enumerate((*10 * [HOSTILE], VICTIM), 1):
        owned = [f"10.66.{number}.{host}/32" for host in range(64)]
        driver.done(enrol(f"a{number}", number, *owned, tenant=tenant))
        driver.done(register(number, 1, *owned, ttl=1, tenant=TenantId(tenant)))
    clock = expiry.LeaderClock()
    *_, command = (clock.tick(time, 1, driver.machine.state) for time in range(0, 200, 5))
    assert command is not None
    driver.done(command)
    left = 11 * 64 - expiry.MAX_EXPIRED_MAPPINGS
    assert driver.machine.state.mapping_counts == {HOSTILE: left, VICTIM: 0}


def test_many_refreshes_share_few_read_barriers(network: tables.Network) -> None:
    refreshes = lookups.Refreshes(network.service.consumer, 1.0, Counter())
    batches = []
    for time in (step / 1000 for step in range(1100)):
        actions = refreshes.tick(time)
        if time < 1:
            actions += refreshes.add(b"", (HOSTILE_TUNNELS[0], 4342), HOSTILE, time)
        if time == 0.505:
            assert not actions
            actions = refreshes.add(b"", (VICTIM_TUNNEL, 4342), VICTIM, time)
            assert actions, "another tenant does not wait"
        for barrier in actions:
            assert isinstance(barrier, Barrier)
            batches.append(len(refreshes.on_barrier_done(barrier.number, time, ok=True)))
    assert sum(batches) == 1001
    assert len(batches) < 1.1 * sum(lookups.TENANT_BARRIERS)


def test_cached_verdicts_keep_neither_large_pools_nor_a_replaced_policy() -> None:
    access = Access(file.parse(rule("all", "*", "*", "*")).document.rule_set, cache_size=16)
    host = access.party(PeerSpec()).profile
    profiles = []
    for size in range(1000, 1010):
        pool = access.pool_profile(frozenset(map(str, range(size))), ())
        assert access.verdict_of(pool, host, ())
        profiles.append(weakref.ref(pool))
    assert sum(profile() is not None for profile in profiles) == 1
    policy = weakref.ref(access)
    del access
    assert policy() is None, "without the help of the garbage collector"


async def test_many_groups_without_a_holder_do_not_hide_one_of_another_tenant(
    tmp_path: Path,
) -> None:
    cluster = await found(tmp_path / "admin.sock")
    for number, tenant in enumerate((*SMALL_CLUSTER_TENANTS * [HOSTILE], VICTIM), 1):
        await cluster.apply(set_tenant(tenant))
        unheld = group(f"g{number}", f"fd66::{number}/128", settings=GroupSpec(), tenant=tenant)
        await cluster.apply(add(unheld))
        host = member(f"a{number}", 1000 + number, of=cluster.machine.state.cluster.last_peer)
        await cluster.apply(add(replace(host, tenant=tenant)))
    await cluster.api.fleet.settle()
    assert metrics._unheld_groups(cluster.machine.state, cluster.api.fleet)[f"t{VICTIM}"] == 1
    warnings = cluster.api.fleet_summary.summarize()["warnings"]
    assert f"t{VICTIM}" in [warning["tenant"] for warning in warnings]


async def test_a_tenant_cannot_use_up_the_numbers_of_revocations(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(revocations, "TENANT_RATE", Rate(per_s=0.001, burst=1))
    async with opening(tmp_path) as opened:
        await opened.cluster.apply(set_tenant(HOSTILE))
        await opened.cluster.apply(enrol("cpe", 77, "10.66.0.1/32", tenant=HOSTILE))
        hostile = await issue(opened.cluster, "hostile", Role.OPERATE, HOSTILE)
        callers = hostile, hostile, opened.tokens["operate"]
        path = "/v1/peers/cpe/suspend"
        statuses = [(await opened.ask("POST", path, token))[0] for token in callers]
    assert statuses == [200, 503, 200]

"""A tenant has a share of the log, through its hosts and through its tokens."""

import asyncio
import dataclasses
from hashlib import sha256
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

import msgspec
import pytest
from msgspec.structs import replace

from support.builders import state_machine, tables
from support.builders.admin_cluster import found
from support.builders.state_machine import ORIGIN, enrol, set_tenant
from support.builders.tls_api import issue, opening
from support.fakes.responder import map_register
from wgmap.cli import api_client
from wgmap.identifiers import DEFAULT_TENANT, PeerNumber, TenantId
from wgmap.limits.token_bucket import Rate
from wgmap.lisp.codec import decode, encode
from wgmap.lisp.messages import MapRegister
from wgmap.lisp.sync_token import CLONED, UNKNOWN, SyncToken
from wgmap.protocol import assignments, holding
from wgmap_cluster.admin.api import executor
from wgmap_cluster.log.etcd.log import SNAPSHOT_DIVISOR
from wgmap_cluster.log.interface import Proposal
from wgmap_cluster.peer_config.agent_config import assignment
from wgmap_cluster.responder.actions import Action
from wgmap_cluster.responder.log_gate import LogGate
from wgmap_cluster.responder.registrations import CLONE_NOTE_COST, MIN_RENEWAL_GAP_S
from wgmap_cluster.state import commands, quota
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.peer_spec import GroupSpec, PeerSpec
from wgmap_cluster.state.rows import Peer, Role, Tenant
from wgmap_cluster.state.rules import decide
from wgmap_cluster.state.state import State
from wgmap_cluster.stream import log_share
from wgmap_cluster.stream.messages import Cloned, Propose, ProposeResult

ACME = TenantId(1)
OTHER = TenantId(2)
ETCD_QUOTA = 2 << 30


def admitted_in_an_hour(tenant: Tenant, servers: int) -> int:
    """Return the bytes that one kind of process admits, at all servers together."""
    state = State()
    state.put(tenant)
    for number in range(1, servers + 1):
        state.put(tables.server(f"ms{number}"))
    share = log_share.LogShare()
    cost = 32_000
    total = 0
    for now in range(0, 3601, 60):
        while not share.take(state, ACME, cost, now, is_urgent=True):
            total += servers * cost
    return total


@pytest.mark.parametrize("servers", [1, 3, commands.MAX_SERVERS])
def test_a_tenants_log_writes_at_all_servers_fill_under_a_tenth_of_the_etcd_quota(
    servers: int,
) -> None:
    history = 2 * admitted_in_an_hour(Tenant(ACME), servers) * (1 + SNAPSHOT_DIVISOR)
    assert ETCD_QUOTA / 20 < history < ETCD_QUOTA / 10


def test_a_larger_tenant_has_a_larger_share_of_the_log() -> None:
    large = admitted_in_an_hour(Tenant(ACME, max_peers=5 * quota.TENANT_PEERS), 3)
    assert large / admitted_in_an_hour(Tenant(ACME), 3) == pytest.approx(5, rel=0.01)


def fleet(size: int) -> tables.Network:
    """Return a responder with the host a1 of OTHER, and ``size`` hosts of ACME from a2 on."""
    peers = (
        tables.enrolled(f"a{host}", f"fd66::{host}/128", tenant=ACME if host > 1 else OTHER)
        for host in range(1, size + 2)
    )
    return tables.Network(Tenant(ACME), Tenant(OTHER), *peers)


def proposals(actions: list[Action]) -> list[Propose]:
    return [action for action in actions if isinstance(action, Propose)]


def register(network: tables.Network, host: int, nonce: int = 1) -> bool:
    """Send a registration, commit it if it is proposed, and return whether it was."""
    tenant = ACME if host > 1 else OTHER
    data = map_register(nonce, f"fd66::{host}/128", data=host, tenant=TenantId(tenant))
    proposed = proposals(network.send(f"a{host}", data))
    for proposal in proposed:
        network.change(*decide(network.service.consumer.tables, proposal.command).rows)
        result = ProposeResult(proposal.number, applied=True)
        network.service.on_replica_message(result, network.now)
    return bool(proposed)


def test_a_restarting_fleet_registers_in_batches_without_blocking_other_tenants() -> None:
    network = fleet(300)
    waiting = [host for host in range(2, 302) if not register(network, host)]
    assert 100 < len(waiting) < 200
    assert register(network, 1)
    network.now += 1
    assert all(register(network, host) for host in waiting)


def test_a_flapping_host_is_rate_limited_and_its_neighbour_is_not(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(log_share, "TENANT_RATE", Rate(per_s=150.0, burst=120_000))
    network = fleet(2)
    for nonce in range(1, 400):
        network.now += 0.01
        register(network, 2, nonce)
    assert network.service.counters["rejected.log_share"] > 50
    assert register(network, 3)


def test_agent_reports_count_against_the_log_share(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_share, "TENANT_RATE", Rate(per_s=1.0, burst=2700))
    network = fleet(1)
    state = network.service.consumer.tables
    digest = assignment(state.peers[PeerNumber(2)], state).digest()
    proposed: list[Propose] = []
    for nonce in range(20):
        network.send(
            "a2", assignments.encode(assignments.Report(nonce, f"1.{nonce}", digest=digest))
        )
        proposed += proposals(network.tick(0.2))
    assert len(proposed) == 6


def test_clone_reports_count_against_the_log_share(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_share, "TENANT_RATE", Rate(per_s=1.0, burst=4 * CLONE_NOTE_COST))
    network = fleet(10)
    actions: list[Action] = []
    for host in range(2, 12):
        network.now += 1000
        assert register(network, host)
    network.now += 1000
    for host in range(2, 12):
        renewal = decode(map_register(1, f"fd66::{host}/128", data=host, tenant=ACME))
        assert isinstance(renewal, MapRegister)
        cloned = dataclasses.replace(renewal, xtr=SyncToken(UNKNOWN, 0, CLONED).xtr())
        actions += network.send(f"a{host}", encode(cloned))
    assert sum(isinstance(action, Cloned) for action in actions) == 4


def test_claims_to_hold_a_group_count_against_the_log_share(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(log_share, "TENANT_RATE", Rate(per_s=1.0, burst=1000))
    network = fleet(10)
    claim = holding.encode(holding.Heartbeat(True, holding.Claim.NEW_ADDRESS))
    proposed: list[Propose] = []
    for host in range(2, 12):
        shared = GroupSpec(bytes((192, 0, 2, host)))
        spec = PeerSpec((tables.prefix(f"10.66.{host}.0/24"),), as_group=shared)
        group = Peer(PeerNumber(100 + host), f"g{host}", b"", b"", ACME, spec)
        member = network.service.consumer.tables.peers[PeerNumber(host)]
        member = replace(member, spec=replace(member.spec, group=group.number))
        network.change(group, member, tables.mapped(member.name, f"fd66::{host}/128", tenant=ACME))
        proposed += proposals(network.send(member.name, claim))
    assert [type(proposal.command) for proposal in proposed] == 4 * [commands.Hold]
    assert network.service.counters["rejected.log_share"] == 6


def test_a_registration_beyond_a_limit_is_not_proposed() -> None:
    network = fleet(2)
    network.change(Tenant(ACME, max_mappings=1))
    assert [register(network, host) for host in (2, 3)] == [True, False]
    assert network.service.counters["rejected.limit"] == 1


def test_a_renewal_is_proposed_only_if_it_postpones_the_expiry() -> None:
    network = fleet(1)
    host = network.service.consumer.tables.peers[PeerNumber(2)]
    network.change(replace(host, spec=replace(host.spec, ephemeral=True)))
    assert [register(network, 2), register(network, 2)] == [True, False]
    assert not proposals(network.tick(10))
    network.change(replace(tables.CLUSTER, clock=tables.CLUSTER.clock + 5))
    register(network, 2)
    assert not proposals(network.tick(1)), "a restless host's renewal waits"
    network.change(replace(tables.CLUSTER, clock=tables.CLUSTER.clock + MIN_RENEWAL_GAP_S))
    assert [proposal.command for proposal in proposals(network.tick(5))] == [
        commands.Renew((PeerNumber(2),))
    ]


async def test_a_token_over_the_log_share_must_wait_but_can_still_revoke(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    waits_s: list[float] = []
    monkeypatch.setattr(log_share, "TENANT_RATE", Rate(per_s=150.0, burst=14_000))
    monkeypatch.setattr(executor, "now", lambda: sum(waits_s))
    monkeypatch.setattr(api_client, "time", Mock(sleep=waits_s.append))
    async with opening(tmp_path) as opened:
        await opened.cluster.apply(set_tenant(ACME))
        await opened.cluster.apply(enrol("cpe", 7, "10.66.0.1/32", tenant=ACME))
        token = await issue(opened.cluster, "acme", Role.OPERATE, ACME)
        path = "/v1/peers/cpe"
        callers = [*5 * [token], opened.tokens["operate"]]
        statuses = [
            (await opened.ask("PATCH", path, caller, json={"tags": [f"t{number}"]}))[0]
            for number, caller in enumerate(callers)
        ]
        assert statuses == [200, 200, 200, 429, 429, 200]

        target = api_client.UrlTarget("127.0.0.1", opened.port, opened.trusting)
        patient = api_client.Client([target], token=token)
        await asyncio.to_thread(patient.change, "PATCH", path, {"tags": ["late"]})
        assert len(waits_s) == 1
        assert (await opened.ask("POST", f"{path}/revoke", token))[0] == 200


async def test_a_rate_limited_policy_upload_resumes_where_it_stopped(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    waits_s: list[float] = []
    monkeypatch.setattr(
        log_share, "TENANT_RATE", Rate(per_s=128.0, burst=4096)
    )  # two chunks at once
    monkeypatch.setattr(executor, "now", lambda: sum(waits_s))
    monkeypatch.setattr(api_client, "time", Mock(sleep=waits_s.append))
    text = "".join(f"# {sha256(bytes(number)).hexdigest()}\n" for number in range(1000))
    async with opening(tmp_path) as opened:
        await opened.cluster.apply(set_tenant(ACME))
        token = await issue(opened.cluster, "acme", Role.OPERATE, ACME)
        target = api_client.UrlTarget("127.0.0.1", opened.port, opened.trusting)
        patient = api_client.Client([target], token=token)
        await asyncio.to_thread(patient.change, "PUT", "/v1/policy", {"text": text})
        assert len(waits_s) == 2, "for the third chunk, and for the switch"
        assert (await opened.ask("GET", "/v1/policy", token))[1]["text"] == text


async def test_an_operator_waits_behind_one_command_of_a_tenant(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = await found(tmp_path / "admin.sock")
    await cluster.apply(set_tenant(ACME))
    await issue(cluster, "acme", Role.OPERATE, ACME)
    state = cluster.machine.state
    propose = cluster.log.submit

    async def propose_later(*arguments: Any) -> Proposal:
        await asyncio.sleep(0)
        return await propose(*arguments)

    monkeypatch.setattr(cluster.log, "submit", propose_later)
    origin = replace(ORIGIN, token=state.tokens["acme"].id)
    flood = [
        replace(enrol(f"a{host}", host, f"10.66.0.{host}/32", tenant=ACME), origin=origin)
        for host in range(1, 5)
    ]
    execute = executor.Executor("ms1", cluster.machine, cluster.log).execute
    await asyncio.gather(*map(execute, [*flood, enrol("own", 9, "10.66.0.9/32")]))
    assert [peer.name for peer in state.peers.values()] == ["a1", "own", "a2", "a3", "a4"]


def test_a_registration_is_charged_for_every_mapping_that_it_may_rewrite() -> None:
    """A group's holder can race two registrations, of which one seems to change no mapping."""
    network = fleet(1)
    prefixes = [f"10.66.{number}.0/24" for number in range(60)]
    spec = PeerSpec(tuple(map(tables.prefix, prefixes)), as_group=GroupSpec(bytes((192, 0, 2, 9))))
    state = network.service.consumer.tables
    member = replace(
        state.peers[PeerNumber(2)], spec=replace(state.peers[PeerNumber(2)].spec, group=100)
    )
    network.change(Peer(PeerNumber(100), "g", b"", b"", ACME, spec), member)
    assert register(network, 2)
    network.change(*decide(state, commands.Hold(PeerNumber(100), PeerNumber(2), 0)).rows)
    with patch.object(LogGate, "try_charge") as try_charge:
        assert register(network, 2, nonce=2)
    assert try_charge.call_args.args[0] > len(msgspec.msgpack.encode(list(state.mappings.values())))


def test_the_charged_cost_covers_the_bytes_of_the_log_entry_with_its_events() -> None:
    driver = state_machine.Driver()
    driver.done(set_tenant(ACME, name=63 * "t"))
    hosts = [
        state_machine.new(f"{host:063}", host, f"fd66::{host}/128", tenant=ACME)
        for host in range(1, 99)
    ]
    for command in (
        commands.Enrol(tuple(hosts), ORIGIN),
        state_machine.register(1, 1, "fd66::1/128", tenant=ACME),
        commands.Revoke(hosts[0].name, ORIGIN, tenant=ACME),
    ):
        cost = log_share.cost_of(command, decide(driver.machine.state, command).rows)
        driver.done(command)
        assert len(driver.entries[-1]) < cost < 2 * len(driver.entries[-1])


async def test_a_suspension_that_seems_to_change_nothing_is_confirmed_by_the_log(
    tmp_path: Path,
) -> None:
    cluster = await found(tmp_path / "admin.sock")
    suspend = commands.SetSuspended("a1", DEFAULT_TENANT, True, ORIGIN)
    await cluster.apply(enrol("a1", 1, "10.66.0.1/32"))
    await cluster.apply(suspend)
    stale = Machine()
    state_machine.load_snapshot(stale, cluster.machine.snapshot())
    await cluster.apply(replace(suspend, suspended=False))
    await executor.Executor("ms2", stale, cluster.log).execute(suspend)
    assert cluster.machine.state.peers[PeerNumber(1)].suspended

"""The whole replica, with an in-memory log and an in-memory device."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import NoReturn

import msgspec
import pytest

from bench.support.fake_replica import fill, listening
from support.builders.admin_cluster import config
from support.builders.formats import move_to_next_version
from support.builders.state_machine import (
    CLUSTER_ID,
    ORIGIN,
    Driver,
    bootstrap,
    commit,
    enrol,
    invite_server,
    join_server,
    key,
    prefix,
    register,
    server,
    set_tenant,
)
from support.fakes.interface import MemoryInterface
from support.fakes.log import MemoryLog
from support.fakes.responder import Client
from support.waiting import TIMEOUT_S, eventually
from wgmap.clock import now
from wgmap.config import parse
from wgmap.errors import UnavailableError
from wgmap.identifiers import DEFAULT_TENANT, TenantId
from wgmap.wg.interface import InterfaceConfig, PeerConfig
from wgmap.wg.keys import PublicKey
from wgmap_cluster.admin.api.root import AdminApi
from wgmap_cluster.admin.replica import ReplicaClient
from wgmap_cluster.config import ServerConfig
from wgmap_cluster.interfaces.control import ControlPeers
from wgmap_cluster.log.interface import LogError, Outcome, Proposal
from wgmap_cluster.log.voters import Member, VoterChangeError
from wgmap_cluster.membership import membership_file
from wgmap_cluster.membership.membership_file import SavedMembership
from wgmap_cluster.replica import publisher
from wgmap_cluster.replica import replica as module
from wgmap_cluster.replica.hearing import HEARING_REQUEST, Hearing
from wgmap_cluster.replica.members import Roster, keep_file
from wgmap_cluster.replica.presence import PresenceJudge
from wgmap_cluster.replica.replica import Replica
from wgmap_cluster.state import commands
from wgmap_cluster.state.commands import Done, Refused
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.peer_set import PeerSet
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.rows import Tenant
from wgmap_cluster.state.state import SMALL_CLUSTER_TENANTS
from wgmap_cluster.stream.messages import SOCKET_NAME, Frame, ResponderNote
from wgmap_cluster.stream.proposer import MAX_ATTEMPTS
from wgmap_cluster.stream.shards import Shard

CONFIG = """
[server]
name = "ms1"
state_dir = "{directory}"
staleness_s = 0.2
"""
UNKNOWN_KEY = PublicKey(key(77))


class Whole:
    """A replica with its fake environment."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        written = CONFIG.format(directory=directory)
        self.config = parse(written, ServerConfig, "test")
        self.machine = Machine()
        self.log = MemoryLog(self.machine)
        self._earlier = Driver(founded=False)
        self.device = MemoryInterface()
        tunnels = ControlPeers(self.device.open, self.machine, directory / "control-endpoints")
        self.replica = Replica(self.config, self.machine, self.log, self.log, tunnels)

    def before(self, *earlier: commands.Command) -> None:
        """Put these commands into the log before the replica starts."""
        for command in earlier:
            self._earlier.apply(command)
        self.log.entries = self._earlier.entries

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with asyncio.TaskGroup() as group:
            task = group.create_task(self.replica.run())
            try:
                yield
            finally:
                task.cancel()


@pytest.fixture
def whole(tmp_path: Path) -> Whole:
    return Whole(tmp_path)


async def test_a_replica_with_an_empty_log_does_not_bootstrap_a_cluster(whole: Whole) -> None:
    async with whole.running():
        await eventually(lambda: whole.log.barriers > 5)
        assert not whole.machine.state.cluster.id


async def test_a_server_does_not_serve_all_until_its_control_interface_has_all_hosts(
    whole: Whole, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def serves_all() -> bool:
        reply = await whole.replica._answer(HEARING_REQUEST)
        return msgspec.msgpack.decode(reply, type=Hearing).serves_all

    monkeypatch.setattr(whole.replica.publisher, "count_responding", lambda: 1)
    monkeypatch.setattr(whole.replica.publisher, "silent_responders", list)
    whole.before(bootstrap())
    assert not await serves_all()
    async with whole.running():
        await eventually(serves_all)


async def test_relayed_bytes_are_committed_at_a_suspension_and_all_before_the_stop(
    whole: Whole, monkeypatch: pytest.MonkeyPatch
) -> None:
    numbers = [TenantId(number) for number in range(1, 2 * SMALL_CLUSTER_TENANTS)]
    samples = 0

    async def read_counters(_key: bytes) -> dict[TenantId, int]:
        nonlocal samples
        samples += 1
        return dict.fromkeys(numbers, 0 if samples == 1 else 10)

    monkeypatch.setattr(module, "read_relay_usage", read_counters)
    monkeypatch.setattr(module, "SAMPLE_S", 0.01)
    monkeypatch.setattr(module, "SUSPENSIONS_S", 0.01)
    tunnels = ControlPeers(whole.device.open, whole.machine, whole.directory / "endpoints")
    tunnels.relay_key = PublicKey(key(1))
    whole.replica = Replica(whole.config, whole.machine, whole.log, whole.log, tunnels)
    whole.before(bootstrap(), *map(set_tenant, numbers))
    async with whole.running():
        await eventually(lambda: samples > 2)
        state = whole.machine.state
        waiting = [number for number in numbers if number not in state.usage]
        assert len(waiting) > commands.MAX_READINGS
        suspension = commands.SuspendTenant(waiting[0], True, ORIGIN)
        await whole.replica.decider.submit(commands.encode(suspension))
        await eventually(lambda: not whole.replica.note().owes_usage)
        assert waiting[0] in state.usage
    assert [state.usage[number].totals.relay_in for number in numbers] == [10] * len(numbers)


async def test_a_large_clusters_last_relayed_bytes_outlast_an_election_during_the_stop(
    whole: Whole, monkeypatch: pytest.MonkeyPatch
) -> None:
    numbers = [TenantId(number) for number in range(1, SMALL_CLUSTER_TENANTS + 2)]
    samples = 0

    async def read_counters(_key: bytes) -> dict[TenantId, int]:
        nonlocal samples
        samples += 1
        if samples == 1:
            return {}
        whole.log.deaths = [False] * MAX_ATTEMPTS + [True] * MAX_ATTEMPTS
        return dict.fromkeys(numbers, 10)

    monkeypatch.setattr(module, "read_relay_usage", read_counters)
    monkeypatch.setattr(module, "LAST_USAGE_RETRY_S", 0.01)
    tunnels = ControlPeers(whole.device.open, whole.machine, whole.directory / "endpoints")
    tunnels.relay_key = PublicKey(key(1))
    whole.replica = Replica(whole.config, whole.machine, whole.log, whole.log, tunnels)
    whole.before(bootstrap(), *map(set_tenant, numbers))
    async with whole.running():
        await eventually(lambda: samples)
    billed = [row.totals.relay_in for row in whole.machine.state.usage.values()]
    assert billed == [10] * len(numbers)


async def test_the_leader_promotes_every_server_in_the_table_to_a_raft_voter(whole: Whole) -> None:
    whole.before(bootstrap(3))
    async with whole.running():
        await eventually(lambda: len(whole.log.servers) == 3)
    assert whole.log.servers["ms3"] == Member("ms3", "[fd77:6d65::3]:4343")


async def test_a_retiring_server_is_removed_from_the_raft_voters_before_its_row_is_deleted(
    whole: Whole, monkeypatch: pytest.MonkeyPatch
) -> None:
    refusals = list[str]()

    async def refuse(name: str, _deadline_s: float) -> Proposal:
        refusals.append(name)
        return Proposal(Outcome.NOT_APPLIED, reason="no quorum without it")

    whole.before(bootstrap(2), commands.RetireServer("ms2", ORIGIN))
    whole.log.servers["ms2"] = Member("ms2", "[fd00::2]:4343")
    async with whole.running():
        with monkeypatch.context() as patch:
            patch.setattr(whole.log, "remove_member", refuse)
            await eventually(lambda: len(refusals) > 1)
            assert "ms2" in whole.machine.state.servers
        await eventually(lambda: "ms2" not in whole.machine.state.servers)
        assert list(whole.log.servers) == ["ms1"]


async def test_a_retiring_leader_transfers_the_leadership(whole: Whole) -> None:
    whole.before(bootstrap(2), commands.RetireServer("ms1", ORIGIN))
    async with whole.running():
        await eventually(lambda: whole.log.leads == "ms2")


async def test_the_membership_file_follows_tables_that_list_this_server(tmp_path: Path) -> None:
    machine = Machine()
    own = server(4)
    saved = SavedMembership(CLUSTER_ID, (own,))
    keeping = asyncio.create_task(keep_file(machine, tmp_path, saved, own))
    commit(machine, 1, commands.encode(bootstrap(3)))
    await asyncio.sleep(0)
    assert membership_file.find(tmp_path) is None, "this table is from before it joined"
    commit(machine, 2, commands.encode(invite_server("ms4")))
    commit(machine, 3, commands.encode(join_server(own)))
    found = await eventually(lambda: membership_file.find(tmp_path))
    assert [row.name for row in found.servers] == ["ms1", "ms2", "ms3", "ms4"]
    keeping.cancel()


async def test_a_rejoined_server_does_not_overwrite_its_membership_file_with_an_older_table(
    tmp_path: Path,
) -> None:
    machine = Machine()
    saved = SavedMembership(CLUSTER_ID, (server(3), server(4)), index=100)
    commit(machine, 1, commands.encode(bootstrap(3)))
    keeping = asyncio.create_task(keep_file(machine, tmp_path, saved, server(3)))
    await asyncio.sleep(0)
    assert membership_file.find(tmp_path) is None
    keeping.cancel()


async def test_control_tunnels_stay_unchanged_until_the_replica_has_caught_up(whole: Whole) -> None:
    left_over = InterfaceConfig(peers=(PeerConfig(UNKNOWN_KEY, allowed_ips=()),))
    await whole.device.configure(left_over)
    whole.before(bootstrap(1), enrol("a1", 1, "10.66.1.0/24"))
    whole.log.quorum = False
    async with whole.running():
        await eventually(lambda: whole.log.barriers > 3)
        assert whole.device.log == [left_over], "its table may be old: nothing is torn down"
        whole.log.quorum = True
        await eventually(lambda: list(whole.device.peers) == [key(1)])


def admin_api(whole: Whole) -> AdminApi:
    replica = whole.replica
    return AdminApi(config("ms1", 1.0), replica.machine, replica.decider, None, replica.note)


@pytest.mark.slow
async def test_revoking_a_peer_removes_its_control_tunnel(whole: Whole) -> None:
    whole.before(bootstrap(1), enrol("a1", 1, "10.66.1.0/24"), enrol("a2", 2, "10.66.2.0/24"))
    async with whole.running():
        await eventually(lambda: len(whole.device.peers) == 2)
        await admin_api(whole).revocations.revoke_peer("a1", ORIGIN)
        await eventually(lambda: list(whole.device.peers) == [key(2)])


async def test_the_lease_is_held_while_there_is_a_quorum(whole: Whole) -> None:
    async with whole.running():
        client = await Client.attach(whole.directory / SOCKET_NAME)
        await client.until(lambda: client.lease)
        assert client.lease <= now() + whole.config.server.staleness_s
        assert whole.replica.note().authoritative
        whole.log.quorum = False
        await eventually(lambda: not whole.replica.note().authoritative)
        last = client.lease
        asked = whole.log.barriers
        await eventually(lambda: whole.log.barriers > asked + 2)
        assert client.lease == last < now()
        whole.log.quorum = True
        await client.until(lambda: client.lease > last)
        await client.close()


async def test_housekeeping_writes_no_newer_format_until_the_upgrade_is_confirmed(
    whole: Whole, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "TICK_S", 0.02)
    whole.before(bootstrap(1))
    move_to_next_version(monkeypatch, commands.Expire)
    async with whole.running():
        await eventually(lambda: whole.replica.note().authoritative)
        await eventually(lambda: whole.replica.publisher.counters["housekeeping.needs_upgrade"] > 1)
        assert whole.machine.state.cluster.clock == 0
        confirmation = commands.ConfirmUpgrade(commands.VERSION, ORIGIN)
        await whole.replica.decider.submit(commands.encode(confirmation))
        await eventually(lambda: whole.machine.state.cluster.clock > 0)


async def test_the_status_has_the_counters_of_the_replica_the_log_and_the_responders(
    whole: Whole,
) -> None:
    whole.before(bootstrap(1))
    async with whole.running():
        client = await Client.attach(whole.directory / SOCKET_NAME)
        client.link.send(ResponderNote({"index": 1, "lookup.received": 7}))
        told = {"index": 1, "lookup.received": 7}
        await eventually(lambda: told in whole.replica.status().counters["responders"])
        whole.replica.publisher.counters["feed.errors"] += 3
        counters = whole.replica.status().counters
        assert counters["replica"]["feed.errors"] == 3
        assert counters["log"]["commit_index"] == len(whole.log.entries) > 0
        await client.close()


async def test_no_silence_counts_while_a_responder_is_missing_but_hosts_come_online(
    whole: Whole, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Keepalives still arrive, but the hosts of a missing responder cannot renew their mappings."""
    monkeypatch.setattr(publisher, "REPORT_TIMEOUT_S", 10 * TIMEOUT_S)
    monkeypatch.setattr(module.Replica, "_keep_presence", lambda _: asyncio.sleep(0))
    whole.before(bootstrap(1), enrol("a1", 1, "10.66.1.0/24"))
    judge = PresenceJudge(0.0, 120.0)
    clients = []
    async with whole.running():
        for shard in (Shard(1, 2), Shard(0, 2)):
            client = await Client.attach(whole.directory / SOCKET_NAME, shard=shard)
            clients.append(client)
            client.link.send(ResponderNote({"index": 1}))
            await client.barrier(1)
            whole.replica.publisher.reporter.on_messages(now(), PeerSet([1]), now() + TIMEOUT_S)
            hearings = await whole.replica._collect_hearings()
            assert judge.tick(1.0, 1.0, whole.machine.state, hearings), "the host is online"
            assert judge.is_deaf(1.0) == (len(clients) < shard.total)
        for client in clients:
            await client.close()


def hear_hosts_elsewhere(monkeypatch: pytest.MonkeyPatch) -> None:
    async def collect(_: object) -> list[Hearing]:
        return [Hearing((), has_tunnels=False)]

    monkeypatch.setattr(module.Replica, "_collect_hearings", collect)


async def test_the_leader_advances_the_replicated_clock_and_expires_registrations(
    whole: Whole, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "TICK_S", 0.02)
    monkeypatch.setattr(module, "PRESENCE_TICK_S", 0.02)
    monkeypatch.setattr("wgmap_cluster.state.registration.GRACE_TTLS", 0.005)
    whole.before(bootstrap(1), enrol("a1", 1, "10.66.1.0/24"))
    whole.before(register(1, 1, "10.66.1.0/24", ttl=1))
    async with whole.running():
        client = await Client.attach(whole.directory / SOCKET_NAME)
        await client.until(lambda: client.state.mappings)
        hear_hosts_elsewhere(monkeypatch)
        await client.until(lambda: not client.state.mappings)
        assert 0.3 <= whole.machine.state.cluster.clock < 30
        await client.close()


async def test_the_leader_deletes_an_ephemeral_peer_only_while_some_server_sees_hosts(
    whole: Whole, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "TICK_S", 0.02)
    monkeypatch.setattr(module, "PRESENCE_TICK_S", 0.02)
    monkeypatch.setattr("wgmap_cluster.state.life_cycle.EPHEMERAL_GRACE_S", 0.06)
    monkeypatch.setattr("wgmap_cluster.state.life_cycle.MIN_LISTENING_S", 0.06)
    spec = PeerSpec((prefix("10.66.1.0/24"),), ephemeral=True)
    whole.before(
        bootstrap(1),
        commands.Enrol((commands.NewPeer("a1", DEFAULT_TENANT, spec, key(1)),), ORIGIN),
    )
    whole.before(enrol("stays", 2), register(1, 1, "10.66.1.0/24", ttl=1))
    async with whole.running():
        await eventually(lambda: whole.machine.state.cluster.clock > 0.3)  # five grace periods
        assert whole.machine.state.mappings
        hear_hosts_elsewhere(monkeypatch)
        await eventually(lambda: whole.machine.state.revocations)
    assert [peer.name for peer in whole.machine.state.peers.values()] == ["stays"]


@asynccontextmanager
async def followed(whole: Whole) -> AsyncIterator[ReplicaClient]:
    """Connect the admin process's end of the link."""
    remote = ReplicaClient(whole.directory / SOCKET_NAME)
    task = asyncio.create_task(remote.run())
    try:
        await asyncio.wait_for(remote.has_state.wait(), TIMEOUT_S)
        yield remote
    finally:
        task.cancel()


async def test_the_admin_process_has_a_commands_rows_when_its_remote_call_returns(
    whole: Whole,
) -> None:
    whole.before(bootstrap(1), enrol("a1", 1, "10.66.1.0/24"))
    async with whole.running(), followed(whole) as remote:
        for number in range(2, 30):
            command = commands.encode(enrol(f"a{number}", number, f"10.66.{number}.0/24"))
            proposal = await remote.submit(command)
            assert proposal.result == Done(1)
            assert remote.machine.state.peer(f"a{number}"), "it is there with the answer"
        refused = await remote.submit(commands.encode(enrol("a1", 77, "10.66.77.0/24")))
        assert isinstance(refused.result, Refused)
        assert refused.result.position == 0
        # The replica has commands of its own, such as the cluster's key, and no call awaits those.
        await eventually(lambda: remote.machine.copies() == whole.machine.copies())
        whole.log.servers["ms2"] = Member("ms2", "[fd00::2]:4343")
        assert await remote.hand_over("ms2") == "ms2"
        with pytest.raises(VoterChangeError, match="nobody fits"):
            await remote.hand_over("ms9")


async def test_a_fatal_log_error_reaches_the_admin_process_with_its_message(
    whole: Whole, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def full(command: bytes, *_: object) -> NoReturn:
        if command != b"x":  # A proposal of the replica itself would end it too early.
            await asyncio.Event().wait()
        raise LogError("raft.wal: cannot write: No space left on device")

    whole.before(bootstrap(1))
    async with whole.running(), followed(whole) as remote:
        monkeypatch.setattr(whole.replica.decider, "submit", full)
        with pytest.raises(LogError, match="No space left"):
            await remote.submit(b"x")


async def test_a_pending_admin_call_fails_as_unavailable_when_the_replica_stops(
    whole: Whole,
) -> None:
    whole.before(bootstrap(1))
    async with followed_while_it_runs(whole) as (remote, end):
        whole.log.gate.clear()
        asked = asyncio.create_task(remote.submit(commands.encode(commands.Expire(9.0)), 30.0))
        whole.log.asked.clear()
        await whole.log.asked.wait()
        end()
        with pytest.raises(UnavailableError, match="check on another server"):
            await asked
        await eventually(lambda: remote.last_status is None)
        with pytest.raises(UnavailableError, match="try again"):
            remote.status()


@asynccontextmanager
async def followed_while_it_runs(
    whole: Whole,
) -> AsyncIterator[tuple[ReplicaClient, Callable[[], object]]]:
    """Connect the admin process's end of the link, with a function that stops the replica."""
    running = asyncio.create_task(whole.replica.run())
    async with followed(whole) as remote:
        yield remote, running.cancel
    with suppress(asyncio.CancelledError):
        await running


async def test_the_admin_process_discards_an_interrupted_full_copy_of_the_state(
    tmp_path: Path,
) -> None:
    """Otherwise later changes would go into the unfinished copy, which is never used."""
    remote = ReplicaClient(tmp_path / SOCKET_NAME)
    async with listening(tmp_path) as attached:
        task = asyncio.create_task(remote.run())
        try:
            link = await attached.get()
            await fill(link, (Tenant(TenantId(7)),), 5, 60.0)
            await asyncio.wait_for(remote.has_state.wait(), TIMEOUT_S)
            link.send(Frame(6, (Tenant(TenantId(8)),), begins=True))
            await link.drain()
            await link.close()
            link = await asyncio.wait_for(attached.get(), TIMEOUT_S)
            link.send(Frame(7, (Tenant(TenantId(9)),)))
            await eventually(lambda: set(remote.machine.state.tenants) == {7, 9})
            await link.close()
        finally:
            task.cancel()


def test_a_server_missing_from_a_state_older_than_its_join_does_not_count_as_removed() -> None:
    driver = Driver()
    roster = Roster(driver.machine, SavedMembership(CLUSTER_ID, (server(4),), index=2), server(4))
    assert not roster.is_removed()
    driver.done(commands.Expire(1.0))
    assert roster.is_removed()


async def test_the_leader_of_a_large_cluster_drops_old_events_also_while_a_server_is_down(
    whole: Whole, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(module, "TICK_S", 0.02)
    monkeypatch.setattr("wgmap_cluster.state.state.SMALL_CLUSTER_TENANTS", 0)
    tenant = TenantId(7)
    long_ago = commands.Origin("ms1", "root", "2020-01-01T00:00:00Z")
    note = commands.Note("noted", "", "", long_ago, tenant)
    whole.before(bootstrap(1), commands.SetTenant(tenant, long_ago, name="acme"), note)
    whole.log.servers["ms2"] = Member("ms2", "[fd00::2]:4343")  # it never sent its note
    async with whole.running():
        await eventually(lambda: whole.machine.state.event_index.newest(tenant))
        index = whole.machine.state.event_index
        await eventually(lambda: index.of_tenant(tenant, 1) is None)

"""The publisher, with a real socket and a log in memory."""

import asyncio
import ipaddress
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import msgspec
import pytest

from support.builders.formats import move_to_next_version
from support.builders.state_machine import (
    ORIGIN,
    bootstrap,
    commit,
    enrol,
    key,
    load_snapshot,
    register,
    set_peer,
    set_tenant,
)
from support.fakes.log import MemoryLog
from support.fakes.responder import Client
from support.waiting import TIMEOUT_S, eventually
from wgmap.identifiers import DEFAULT_TENANT, NO_PEER, PeerNumber, TenantId
from wgmap.net import unix_streams
from wgmap_cluster.log.interface import LogStatus
from wgmap_cluster.replica import publisher
from wgmap_cluster.replica.decider import Decider
from wgmap_cluster.replica.forwarding import to_leader
from wgmap_cluster.replica.publisher import RESPONDER_TABLES, Publisher
from wgmap_cluster.state import audit, commands
from wgmap_cluster.state.commands import Command, Reason, Register, Revoke
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.rows import TABLES
from wgmap_cluster.state.state import State
from wgmap_cluster.stream.messages import (
    SOCKET_NAME,
    Attach,
    Cloned,
    Contact,
    ContactsQuery,
    ContactsReply,
    EarlierCounts,
    Frame,
    ProposeResult,
    ReplicaStatus,
    ResponderNote,
    connect,
    no_counters,
)
from wgmap_cluster.stream.proposer import MAX_ATTEMPTS, Proposer
from wgmap_cluster.stream.shards import Shard, all_shards

PREFIX = "10.66.1.0/24"


class Bench:
    """A state machine on an in-memory log, with a publisher that streams its changes."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.machine = Machine()
        self.log = MemoryLog(self.machine)
        self.decider = Decider("ms1", self.machine, self.log, to_leader)
        proposer = Proposer("ms1", self.decider)
        self.publisher = Publisher(
            self.machine,
            self.decider,
            self.log,
            proposer,
            lambda: pytest.fail("nobody asks for it"),
            offline_after_s=120.0,
        )

    async def do(self, command: Command) -> None:
        await self.log.submit(commands.encode(command))

    def counted(self) -> dict[str, int]:
        return dict(self.publisher.counters)


@asynccontextmanager
async def bench_at(path: Path) -> AsyncIterator[Bench]:
    bench = Bench(path)
    async with bench.decider.running(), asyncio.TaskGroup() as group:
        task = group.create_task(bench.publisher.serve(path))
        try:
            yield bench
        finally:
            task.cancel()


@pytest.fixture
async def bench(tmp_path: Path) -> AsyncIterator[Bench]:
    async with bench_at(tmp_path / SOCKET_NAME) as fixture:
        await fixture.do(bootstrap())
        await fixture.do(enrol("a1", 1, "10.66.1.0/24", "fd66::1/128"))
        yield fixture


@pytest.fixture
async def client(bench: Bench) -> AsyncIterator[Client]:
    fixture = await Client.attach(bench.path)
    await fixture.until(lambda: fixture.copies)
    yield fixture
    await fixture.close()


def same_tables(bench: Bench, client: Client) -> bool:
    both = zip(TABLES, bench.machine.state.tables, client.state.tables, strict=True)
    return all(its == (own if kind in RESPONDER_TABLES else {}) for kind, own, its in both)


async def test_a_responder_gets_no_rows_while_the_log_is_being_replayed(bench: Bench) -> None:
    bench.log.is_replaying = True
    client = await Client.attach(bench.path)
    barrier = asyncio.create_task(client.barrier(1))
    await eventually(lambda: bench.log.barriers)  # So the publisher knows the responder.
    await bench.do(register(1, 7, PREFIX))
    assert not bench.publisher.responders[0].is_streaming
    assert not client.state.peers
    bench.log.is_replaying = False
    assert await barrier
    assert same_tables(bench, client)
    await client.close()


# Proposals from responders.


async def test_a_responder_receives_a_commands_rows_before_its_result(
    bench: Bench, client: Client
) -> None:
    assert await client.propose(register(1, 7, PREFIX)) == ProposeResult(1, applied=True)
    assert len(client.state.mappings) == 1
    assert client.state.registrations[PeerNumber(1)].nonce == 7
    refused = await client.propose(register(1, 8, "10.67.0.0/24"))
    assert refused == ProposeResult(2, applied=False, refused=Reason.NOT_OWNER)


async def test_a_join_that_only_the_replica_can_refuse_does_not_enter_the_log(
    bench: Bench, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(audit, "TENANT_ROWS", 1)
    await bench.do(set_tenant(1))
    await bench.do(
        commands.Invite("i", "{host}", TenantId(1), PeerSpec(), (key(9),), 60, 9, False, ORIGIN)
    )
    before = len(bench.log.entries)
    joins = (commands.Join("i", key(host), "web", ORIGIN) for host in (2, 2, 3))
    results = [await client.propose(join) for join in joins]
    assert [result.applied for result in results] == [True, True, False]
    assert "audit trail" in results[-1].detail
    assert len(bench.log.entries) == before + 1


async def test_without_a_quorum_a_responders_proposal_and_read_barrier_fail(
    bench: Bench, client: Client
) -> None:
    bench.log.quorum = False
    assert await client.propose(register(1, 1, PREFIX)) == ProposeResult(1, applied=False)
    assert not await client.barrier(77)


@pytest.mark.parametrize("deaths", [[False], [True], [False, True]])
async def test_a_registration_lost_in_a_leader_crash_is_retried_and_takes_effect_once(
    bench: Bench, client: Client, deaths: list[bool]
) -> None:
    bench.log.deaths = list(deaths)
    assert (await client.propose(register(1, 9, PREFIX))).applied
    assert [item.version for item in client.state.mappings.values()] == [1], "it took effect once"
    assert not bench.log.deaths


async def test_a_failing_command_is_retried_only_up_to_the_maximum_of_attempts(
    bench: Bench, client: Client
) -> None:
    bench.log.deaths = [False] * 10
    assert not (await client.propose(register(1, 9, PREFIX))).applied
    assert len(bench.log.deaths) == 10 - MAX_ATTEMPTS


async def test_a_command_of_a_newer_format_is_not_committed_until_the_upgrade_is_confirmed(
    bench: Bench, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The command would stop a server that is rolled back. The agent gets no answer and retries."""
    move_to_next_version(monkeypatch, Register)
    assert not (await client.propose(register(1, 1, PREFIX))).applied
    assert bench.counted()["registration.needs_upgrade"] == 1
    assert not bench.machine.state.registrations
    bench.machine.state.put(
        msgspec.structs.replace(bench.machine.state.cluster, format_version=commands.VERSION)
    )
    assert (await client.propose(register(1, 2, PREFIX))).applied


async def test_a_cloned_peer_enters_the_audit_trail_at_most_every_ten_minutes(
    bench: Bench, client: Client
) -> None:
    state = bench.machine.state
    await bench.do(register(1, 10, PREFIX, at="192.0.2.13"))

    def clocks() -> list[float]:
        return [row.clock for row in state.audit.values() if row.action == "cloned"]

    assert clocks() == []
    for number, clock in enumerate((1.0, 600.0, 602.0), 1):
        await bench.do(commands.Expire(clock))
        client.link.send(Cloned(PeerNumber(1), ipaddress.ip_address("192.0.2.11").packed))
        await client.barrier(number)  # the clock is stopped until it has arrived
        await eventually(
            lambda: (0, "a1") in audit.clones(state, publisher.CLONE_REPORT_INTERVAL_S)
        )
    assert clocks() == [1.0, 602.0]
    assert audit.clones(state) == {(0, "a1"): "two hosts have its keys: 192.0.2.11 and 192.0.2.13"}
    await bench.do(commands.Expire(602.0 + audit.CLONE_SHOWN_S))
    assert not audit.clones(state)


# The change stream to responders.


async def test_a_new_responder_gets_one_full_copy_and_then_incremental_changes(
    bench: Bench, client: Client
) -> None:
    assert same_tables(bench, client)
    for number in range(2, 40):
        await bench.do(enrol(f"p{number}", number, f"10.66.{number}.0/24"))
    await client.until(lambda: same_tables(bench, client))
    assert client.copies == 1
    assert client.index == bench.machine.index


async def test_a_responder_attaching_at_a_known_index_gets_only_the_missed_changes(
    bench: Bench, client: Client
) -> None:
    index = client.index
    await bench.do(enrol("b", 2, "10.66.2.0/24"))
    late = await Client.attach(bench.path, index)
    await late.until(lambda: late.state.peer("b"))
    assert late.copies == 0
    assert not late.state.peer("a1"), "only what was missed"
    await late.close()


async def test_a_responder_ahead_of_a_restarted_replica_waits_for_it(
    bench: Bench, client: Client
) -> None:
    index = bench.machine.index
    ahead = await Client.attach(bench.path, index + 1)
    await eventually(lambda: len(bench.publisher.responders) == 2)
    await bench.do(enrol("b", 2, "10.66.2.0/24"))
    await bench.do(enrol("c", 3, "10.66.3.0/24"))
    await ahead.until(lambda: ahead.state.names)
    assert list(ahead.state.names[DEFAULT_TENANT]) == ["c"], "what it had already is not told again"
    assert ahead.copies == 0
    await ahead.close()


async def test_an_admin_process_ahead_of_a_restarted_replica_still_gets_the_servers_status(
    bench: Bench,
) -> None:
    status = ReplicaStatus(LogStatus(None, 1, 1), (), b"", 1, no_counters())
    bench.publisher.status = lambda: status
    link = await connect(bench.path)
    index = bench.machine.index + 1
    cluster = bench.machine.state.cluster.id
    link.send(Attach(index, cluster, is_admin=True))
    async with asyncio.timeout(TIMEOUT_S):
        for _ in range(3):
            assert await link.receive() == (status,)
            bench.publisher.send_status()
    await link.close()


async def test_a_responder_ahead_of_an_up_to_date_replica_gets_a_full_copy(bench: Bench) -> None:
    ahead = await Client.attach(bench.path, 10_000)
    await eventually(lambda: any(item._index == 10_000 for item in bench.publisher.responders))
    bench.publisher.send_lease(5.0)
    await ahead.until(lambda: ahead.copies)
    assert same_tables(bench, ahead)
    await ahead.close()


async def test_after_a_snapshot_is_loaded_a_responder_gets_a_full_copy_before_the_next_lease(
    bench: Bench, client: Client
) -> None:
    other = Machine()
    commit(other, 1, commands.encode(bootstrap()))
    commit(other, 9, commands.encode(enrol("x", 8, "10.66.8.0/24")))
    load_snapshot(bench.machine, other.snapshot())
    bench.publisher.send_lease(5.0)
    await client.until(lambda: client.lease == 5.0)
    assert list(client.state.names[DEFAULT_TENANT]) == ["x"], (
        "it comes behind the state that it is about"
    )
    assert client.copies == 2


async def test_a_revocation_arrives_after_a_snapshot_that_gave_a_name_to_another_peer(
    bench: Bench, client: Client
) -> None:
    other = Machine()
    load_snapshot(other, bench.machine.snapshot())
    missed = set_peer(bench.machine, "a1", new_name="old"), enrol("a1", 2, "10.66.2.0/24")
    for command in missed:
        commit(other, other.index + 1, commands.encode(command))
    load_snapshot(bench.machine, other.snapshot())
    await client.until(lambda: client.copies == 2)
    commit(bench.machine, other.index + 1, commands.encode(Revoke("old", ORIGIN)))
    await client.until(lambda: client.index == bench.machine.index)
    revoked = {peer.name: peer.revoked for peer in client.state.peers.values()}
    assert revoked == {"old": True, "a1": False}


async def test_changes_during_a_copy_are_neither_lost_nor_undone(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(publisher, "FRAME_ROWS", 1)
    for number in range(2, 30):
        await bench.do(enrol(f"p{number}", number, f"10.66.{number}.0/24"))
    late = await Client.attach(bench.path)
    await bench.do(commands.RemoveServer("ms3", ORIGIN))
    for number in reversed(range(2, 30)):  # the walk goes the other way
        await bench.do(set_peer(bench.machine, f"p{number}", new_name=f"q{number}"))
        await bench.do(enrol(f"r{number}", 100 + number, f"10.66.{100 + number}.0/24"))
        if number % 2:  # Its key and its address go to a new peer.
            await bench.do(commands.DeletePeer(f"q{number}", DEFAULT_TENANT, ORIGIN))
            await bench.do(enrol(f"p{number}", number, f"10.66.{number}.0/24"))
        await asyncio.sleep(0)
    await late.until(lambda: late.copies and late.index == bench.machine.index)
    assert same_tables(bench, late)
    state = bench.machine.state
    assert (late.state.names, late.state.keys) == (state.names, state.keys)
    assert late.state.enrolled_prefixes(DEFAULT_TENANT) == state.enrolled_prefixes(DEFAULT_TENANT)
    await late.close()


class Busy:
    """A responder's link that buffers only one message; messages are applied to ``state``."""

    def __init__(self, meanwhile: Callable[[State], Awaitable[None]]) -> None:
        self.state = State()
        self.is_full = False
        self._messages = iter([(Attach(0, b""),)])
        self._meanwhile = meanwhile  # is awaited while the buffer drains

    def send(self, frame: Frame) -> None:
        self.is_full = True
        for row in frame.rows:
            self.state.put(row)

    async def drain(self) -> None:
        await self._meanwhile(self.state)
        self.is_full = False

    async def receive(self) -> tuple[Attach, ...]:
        return next(self._messages, ()) or await asyncio.Future()


async def test_rows_that_change_while_the_send_buffer_is_full_arrive_with_their_new_values(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(publisher, "FRAME_ROWS", 1)
    for number in (2, 3, 4):
        await bench.do(enrol(f"a{number}", number, f"10.66.{number}.0/24"))

    async def revoke_the_next(sent: State) -> None:
        if len(sent.peers) < 4:
            await bench.do(Revoke(f"a{len(sent.peers) + 1}", ORIGIN))

    link: Any = Busy(revoke_the_next)
    session = publisher.Session(link, bench.publisher)
    serving = asyncio.create_task(session.run())
    await eventually(lambda: session.is_streaming)
    serving.cancel()
    assert link.state.peers == bench.machine.state.peers


async def test_many_commits_at_once_reach_a_responder_in_small_frames(bench: Bench) -> None:
    link = await connect(bench.path)
    link.send(Attach(bench.machine.index, bench.machine.state.cluster.id))
    for number in range(2, 102):
        command = commands.encode(enrol(f"p{number}", number, f"10.66.{number}.0/24"))
        commit(bench.machine, bench.machine.index + 1, command)
    frames: list[Frame] = []
    while not frames or frames[-1].index < bench.machine.index:
        frames += [item for item in await link.receive() if isinstance(item, Frame)]
    await link.close()
    assert sum(len(item.rows) for item in frames) >= 100
    assert max(len(item.rows) for item in frames) <= 20


async def test_a_responder_gets_leases_and_a_barrier_result_follows_the_earlier_changes(
    bench: Bench, client: Client
) -> None:
    bench.publisher.send_lease(123.5)
    await client.until(lambda: client.lease == 123.5)
    await bench.do(enrol("b", 2, "10.66.2.0/24"))
    assert await client.barrier(5)
    assert client.state.peer("b")
    bench.log.quorum = False
    assert not await client.barrier(6)


async def test_a_responder_that_sends_a_malformed_message_is_disconnected(bench: Bench) -> None:
    reader, writer = await unix_streams.connect(bench.path)
    writer.write(b"\0\0\0\3abc")
    assert await reader.read() == b""
    assert bench.counted()["feed.errors"] == 1
    writer.close()


async def test_a_contacts_query_returns_the_responders_reply_or_is_empty_on_failure(
    bench: Bench, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(publisher, "QUERY_TIMEOUT_S", 0.2)
    asked = msgspec.msgpack.encode(ContactsQuery(0, NO_PEER, NO_PEER, 9))
    assert await bench.publisher.answer_query(asked) == b"", "it does not answer"
    client.known = (Contact(PeerNumber(1), PeerNumber(2), 1.5, "sent"),)
    reply = msgspec.msgpack.decode(await bench.publisher.answer_query(asked), type=ContactsReply)
    assert reply.contacts == client.known
    for nonsense in (b"", b"\xc1", msgspec.msgpack.encode(ContactsQuery(0, NO_PEER, NO_PEER, -1))):
        assert await bench.publisher.answer_query(nonsense) == b""
    await client.close()
    await eventually(lambda: not bench.publisher.responders)
    assert await bench.publisher.answer_query(asked) == b"", "there is none"


# Several responders.


@pytest.fixture
async def pair(bench: Bench) -> AsyncIterator[list[Client]]:
    """Two responders. Peer 1 is in the first one's shard, and peer 2 in the second one's."""
    await bench.do(set_tenant(1))
    await bench.do(enrol("b1", 2, "10.66.1.0/24", tenant=1))
    clients = [await Client.attach(bench.path, shard=shard) for shard in all_shards(2)]
    for each in clients:
        await each.barrier(1)
    yield clients
    for each in clients:
        await each.close()


async def report(client: Client, counters: dict[str, int]) -> None:
    """Send a note, and wait until the publisher has it."""
    client.link.send(ResponderNote({"index": client.index} | counters))
    await client.barrier(len(client.barriers) + 1)


async def test_a_change_is_served_only_once_every_responder_has_it(
    bench: Bench, pair: list[Client]
) -> None:
    first, second = pair
    before = bench.machine.index
    await report(second, {})
    await bench.do(Revoke("a1", ORIGIN))
    for each in pair:
        await each.barrier(len(each.barriers) + 1)
    await report(first, {})
    assert bench.publisher.served_index() == before
    await report(second, {})
    assert bench.publisher.served_index() == bench.machine.index > before
    await second.close()
    await eventually(lambda: len(bench.publisher.responders) == 1)
    assert bench.publisher.served_index() is None
    assert "responder-1" in bench.publisher.silent_responders()


async def test_a_query_goes_to_its_tenants_responder_or_is_merged(
    bench: Bench, pair: list[Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(publisher, "QUERY_TIMEOUT_S", TIMEOUT_S)
    first, second = pair
    old, middle, new = (Contact(PeerNumber(1), PeerNumber(2), age, "pending") for age in (3, 2, 1))
    first.known = (new, old)
    second.known = (middle,)

    async def ask(peer: int, limit: int = 10) -> tuple[Contact, ...] | None:
        query = msgspec.msgpack.encode(ContactsQuery(0, PeerNumber(peer), NO_PEER, limit))
        answer = await bench.publisher.answer_query(query)
        return msgspec.msgpack.decode(answer, type=ContactsReply).contacts if answer else None

    assert [await ask(1), await ask(2)] == [(new, old), (middle,)]
    assert await ask(NO_PEER) == (new, middle, old)
    assert await ask(NO_PEER, limit=2) == (new, middle)
    await second.close()
    await eventually(lambda: len(bench.publisher.responders) == 1)
    assert [await ask(1), await ask(2), await ask(NO_PEER)] == [(new, old), None, None]


async def test_the_counts_of_a_responder_outlive_it_and_pass_to_its_successor(
    bench: Bench, pair: list[Client]
) -> None:
    first, second = pair
    counts = bench.publisher.counts
    await report(second, {"lookup.received": 5, "subscriptions": 2})
    assert not counts.counters(), "a partial sum would look like a restart"
    await report(first, {"lookup.received": 7})
    await second.close()
    successor = await Client.attach(bench.path, shard=Shard(1, 2))
    await report(successor, {"index": 0})  # It has sent this before it got the earlier counts.
    await successor.close()
    assert successor.earlier == EarlierCounts({"lookup.received": 5})
    assert [each["lookup.received"] for each in counts.counters()] == [7, 5]

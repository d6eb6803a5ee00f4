"""A peer costs a responder no more than its share, and cannot spend another peer's share.

Time stands still unless a test advances it, so a peer is served exactly its burst.
"""

import ipaddress
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

import pytest
from msgspec import structs

from support.builders.tables import (
    NONCE,
    SETTINGS,
    Network,
    control,
    enrolled,
    mapped,
    packed,
    request,
    revocation,
    sent,
    unmapped,
)
from support.fakes.responder import map_register
from wgmap.identifiers import TenantId
from wgmap.limits.token_bucket import MAX_DEBT_S, Rate
from wgmap.lisp import wire
from wgmap.lisp.codec import TYPE_MAP_NOTIFY, TYPE_MAP_REPLY, acknowledgement, encode
from wgmap.lisp.messages import Eid, Encapsulated, MapRequest, RequestRecord
from wgmap.lisp.records import AfiList, write_node
from wgmap.lisp.sync_token import SyncToken
from wgmap.protocol.parts import packet_count
from wgmap_cluster.responder import outbox
from wgmap_cluster.responder.actions import Action, Send
from wgmap_cluster.responder.limits import Settings
from wgmap_cluster.responder.tables import AddressSpace
from wgmap_cluster.state.rows import Locator, Revocation, Row

MEGABYTE = 1_000_000
RLOC = ipaddress.ip_address(control("a1"))


def address(number: int) -> str:
    return f"10.66.{number >> 8}.{number & 255}/32"


def hosts(*numbers: int, tenant: int = 0) -> Iterator[Row]:
    for number in numbers:
        yield enrolled(f"a{number}", tenant=TenantId(tenant))
        yield mapped(f"a{number}", address(number), rloc="192.0.2.1", tenant=TenantId(tenant))


def router(name: str, endpoints: int = 8, version: int = 1) -> list[Row]:
    """Return a peer with 64 prefixes; with 8 endpoints each, its records take 10 KB."""
    locators = tuple(Locator(packed("192.0.2.1"), 1 + n, 1, 100) for n in range(endpoints))
    mappings = (mapped(name, f"10.66.200.{n}/32", version=version) for n in range(64))
    return [enrolled(name), *(structs.replace(row, locators=locators) for row in mappings)]


def of_type(actions: list[Action], kind: int) -> list[Send]:
    return [send for send in sent(actions) if send.datagram[0] >> 4 == kind]


def size(sends: list[Send]) -> int:
    return sum(len(send.datagram) for send in sends)


def is_answered(network: Network, name: str, datagram: bytes) -> bool:
    return bool(of_type(network.send(name, datagram), TYPE_MAP_REPLY))


def acknowledge(network: Network, actions: list[Action]) -> list[Action]:
    """Acknowledge every notification without decoding it; return the resulting actions."""
    following: list[Action] = []
    for send in of_type(actions, TYPE_MAP_NOTIFY):
        ack = acknowledgement(send.datagram)
        if network.service.admit(ack, send.destination, network.now):
            following += network.service.serve(ack, send.destination, network.now)
    return following


@pytest.fixture
def parsed(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Record the length of everything that the general codec begins to parse."""
    lengths: list[int] = []
    original = wire.Reader.__init__

    def record(reader: wire.Reader, data: bytes) -> None:
        lengths.append(len(data))
        original(reader, data)

    monkeypatch.setattr(wire.Reader, "__init__", record)
    return lengths


# ------------------------------------------------------------------------------------- parsing


@pytest.mark.parametrize("kind", [0, 1, 2, 4, 5, 8, 15])
def test_long_datagrams_other_than_registrations_are_dropped_unparsed(
    kind: int, parsed: list[int]
) -> None:
    network = Network(*hosts(1, 2))
    assert not network.send("a1", bytes((kind << 4,)) + bytes(60_000))
    assert not parsed
    assert is_answered(network, "a1", request(address(2), address(3)))
    assert len(parsed) == 1


@pytest.mark.parametrize("length", [20, 130, 1400])
def test_requests_that_need_the_general_codec_are_charged_by_length(
    length: int, parsed: list[int]
) -> None:
    network = Network(*hosts(1))
    dense = b"\x10\0\0\1" + bytes(8) + write_node(AfiList((None,) * (length // 2)))
    for _ in range(5000):
        network.send("a1", dense)
    assert 0 < sum(parsed) < 25_000


def test_requests_admitted_in_one_batch_are_not_parsed_beyond_the_budget(parsed: list[int]) -> None:
    network = Network(*hosts(1))
    source = control("a1"), 4342
    several = request(*map(address, range(100, 132)))
    for _ in range(sum(network.service.admit(several, source, network.now) for _ in range(100))):
        list(network.service.serve(several, source, network.now))
    assert 0 < len(parsed) < 5


def test_many_lookups_in_one_datagram_cost_more_than_as_many_datagrams() -> None:
    network = Network(*hosts(1, 2))
    several = request(*map(address, range(100, 132)))
    assert 0 < sum(is_answered(network, "a1", several) for _ in range(200)) < 5
    assert is_answered(network, "a2", several)
    network.now += 1
    assert is_answered(network, "a1", several)


@pytest.mark.parametrize("data", [b"", b"\x10", b"\x30", b"\x50", b"\x80", b"\xff"])
def test_datagrams_of_any_content_count_against_the_rate_limit(data: bytes) -> None:
    network = Network(*hosts(1))
    source = control("a1"), 4342
    assert network.send("a1", data) == []
    assert 0 < sum(network.service.admit(data, source, network.now) for _ in range(7000)) < 7000


@pytest.mark.parametrize("prefixes", [1, 64])
def test_registrations_are_limited_by_the_mappings_that_they_touch(prefixes: int) -> None:
    """Each may cost a log entry, and a router's short registration withdraws other prefixes."""
    network = Network(*router("a1"))
    data = map_register(1, *(f"10.66.200.{n}/32" for n in range(prefixes)))
    for _ in range(1000):
        network.now += 0.01
        network.send("a1", data)
    assert 10 < network.service.counters["registration.received"] < 32
    assert is_answered(network, "a1", request(address(2)))


# ------------------------------------------------------------------- answers and notifications


def test_large_answers_are_rate_limited_apart_from_the_requesters_other_lookups() -> None:
    network = Network(*hosts(1, 2), *router("a3"))
    large = request("10.66.200.1/32", nonce=1)
    answered = sum(size(sent(network.send("a1", large))) for _ in range(1000))
    assert MEGABYTE < answered < 10 * MEGABYTE
    assert all(is_answered(network, "a1", request(address(2), nonce=1)) for _ in range(2048))
    assert is_answered(network, "a2", large)
    assert is_answered(network, "a3", request(address(2)))


def test_a_peer_is_charged_for_each_packet_of_the_notifications_of_its_lookups() -> None:
    others = range(10, 210)
    settings = replace(SETTINGS, requests=Rate(per_s=1.0, burst=300))
    network = Network(*router("a1"), *hosts(*others), settings=settings)
    actions = [action for number in others for action in network.ask("a1", address(number))]
    notified = of_type(actions, TYPE_MAP_NOTIFY)
    packets = packet_count(len(notified[0].datagram))
    assert packets > 1
    assert len(notified) == pytest.approx(300 / packets, abs=1)
    assert len(of_type(actions, TYPE_MAP_REPLY)) == len(others)


def test_acknowledging_large_notifications_does_not_use_up_the_senders_budget() -> None:
    network = Network(
        *router("a1"),
        *hosts(2, 3),
        settings=replace(SETTINGS, per_pair=Rate(per_s=1.0, burst=9999)),
    )
    for number in range(400):
        acknowledge(network, network.ask("a1", address(2), nonce=NONCE + number))
    assert network.service.counters["notification.acknowledged"] > 100
    assert all(is_answered(network, "a2", request(address(3), nonce=1)) for _ in range(2048))
    actions = network.ask("a3", address(2))
    before = network.service.counters["notification.acknowledged"]
    acknowledge(network, actions)
    assert network.service.counters["notification.acknowledged"] == before + 1


@pytest.mark.slow
def test_the_changes_of_a_peer_are_paced_by_the_traffic_to_its_subscribers() -> None:
    subscribers = range(10, 310)
    settings = replace(
        SETTINGS, changes_per_subject=Rate(per_s=1000.0, burst=1000)
    )  # or that limit comes first
    network = Network(*router("a1"), *hosts(2, *subscribers), settings=settings)
    for number in subscribers:
        network.ask(f"a{number}", "10.66.200.1/32", nonce=1)
    notified = 0
    for version in range(2, 62):
        actions = network.change(*router("a1", version=version))
        for _ in range(20):
            notified += size(sent(actions))
            acknowledge(network, actions)
            actions = network.tick(0.011)
    assert 10 * MEGABYTE < notified < 70 * MEGABYTE
    assert is_answered(network, "a1", request(address(2), nonce=1))
    (newest,) = of_type(network.ask("a2", "10.66.200.1/32", nonce=1), TYPE_MAP_REPLY)
    later = of_type(network.tick(60.0), TYPE_MAP_NOTIFY)
    informed = {send.destination[0] for send in later if send.datagram[16:] == newest.datagram[12:]}
    assert informed >= {control(f"a{number}") for number in subscribers}


def test_an_operators_change_of_a_peer_over_its_budget_is_delayed_only_for_seconds() -> None:
    settings = replace(SETTINGS, fan_out=Rate(per_s=1.0, burst=1))
    subscribers = range(10, 110)
    network = Network(*router("a1"), *hosts(*subscribers), settings=settings)
    for number in subscribers:
        network.ask(f"a{number}", "10.66.200.1/32", nonce=1)
    acknowledge(network, network.change(*router("a1", version=2)))
    assert sent(network.change(unmapped("10.66.200.7/32"))) == []
    informed = {send.destination for send in sent(network.tick(MAX_DEBT_S + 1.0))}
    assert len(informed) == len(subscribers)


def test_subscribers_that_acknowledge_nothing_do_not_delay_the_next_change() -> None:
    settings = replace(SETTINGS, fan_out=Rate(per_s=1.0, burst=25))
    subscribers = range(10, 20)
    network = Network(*hosts(1, *subscribers), settings=settings)
    for number in subscribers:
        network.ask(f"a{number}", address(1), nonce=1)
    network.change(mapped("a1", address(1), version=2))
    assert len(sent(network.tick(1.0))) > 25
    assert len(sent(network.change(mapped("a1", address(1), version=3)))) == len(subscribers)


def test_one_destination_gets_fewer_notifications_of_a_peer_with_many_records() -> None:
    network = Network(*router("a1"), *hosts(2, 3, 4))

    def notified(initiator: str, destination: int) -> int:
        lookups = (network.ask(initiator, address(destination)) for _ in range(300))
        return sum(len(of_type(actions, TYPE_MAP_NOTIFY)) for actions in lookups)

    assert notified("a3", 2) == 300
    assert 10 < notified("a1", 2) < 30
    assert 10 < notified("a1", 4) < 30


def test_all_destinations_of_a_burst_of_first_contacts_are_notified() -> None:
    destinations = range(1000, 2000)
    network = Network(*hosts(1, *destinations))
    lookups = (network.ask("a1", address(number)) for number in destinations)
    assert sum(len(of_type(actions, TYPE_MAP_NOTIFY)) for actions in lookups) == len(destinations)


def test_splitting_many_prefixes_around_holes_takes_a_bounded_number_of_steps(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    subnets = [f"10.66.{third}.0/24" for third in range(4, 68)]
    inside = [enrolled(f"a{number}", address(number)) for number in range(1024, 68 * 256, 8)]
    network = Network(enrolled("a1", "10.66.0.0/17"), enrolled("a2", "fd66::2/128"), *inside)
    network.change(*(mapped("a1", subnet) for subnet in subnets))
    steps = []
    foreign = AddressSpace._foreign_prefixes

    def counted(*arguments: Any) -> Iterator[bytes]:
        steps.append(arguments)
        return foreign(*arguments)

    monkeypatch.setattr(AddressSpace, "_foreign_prefixes", counted)
    assert is_answered(network, "a2", request("10.66.4.1/32"))
    assert len(steps) < 1000


def test_changes_and_retransmissions_are_sent_in_small_batches() -> None:
    """A lookup that arrives meanwhile waits for only one batch."""
    subscribers = range(10, 310)
    network = Network(*hosts(1, *subscribers), settings=Settings(SETTINGS.address))
    for number in subscribers:
        network.ask(f"a{number}", address(1), nonce=1)
    batches = [sent(network.change(mapped("a1", address(1), version=2)))]
    for now in (network.now, network.now + outbox.FIRST_RETRY_S):
        while network.service.next_tick(now) <= now:
            batches.append(sent(network.service.tick(now)))
    assert max(map(len, batches)) <= 5
    assert sum(map(len, batches)) == 2 * len(subscribers)


# ------------------------------------------------------------------------------------ catch-up


class Visited(dict[int, Revocation]):
    """A table that counts the rows that are read."""

    visits = 0

    def __getitem__(self, number: int) -> Revocation:
        self.visits += 1
        return super().__getitem__(number)

    def values(self) -> Any:
        self.visits += len(self)
        return super().values()


def with_revocations(count: int) -> Network:
    revoked = (revocation(n, f"a{n + 9}", address(n + 9)) for n in range(1, count + 1))
    return Network(*hosts(1, 2), *revoked)


def knowing(number: int) -> bytes:
    """Return a lookup by an agent that knows the revocations up to a number."""
    records = (RequestRecord(Eid(ipaddress.ip_network(address(2)))),)
    return encode(MapRequest(1, (RLOC,), records, xtr=SyncToken(bytes(16), number).xtr()))


def test_an_old_sync_token_causes_no_scan_of_all_revocations() -> None:
    network = with_revocations(3000)
    tables = network.service.consumer.tables
    visited = tables.revocations = Visited(tables.revocations)
    assert of_type(network.send("a1", knowing(5)), TYPE_MAP_NOTIFY)
    assert 0 < visited.visits <= 2 * outbox.MAX_REVOCATION_RECORDS


def test_the_catch_up_on_revocations_is_paced_and_completes() -> None:
    count = 3000
    network = with_revocations(count)
    actions = network.send("a1", knowing(0))
    reached = []
    newest = 0
    for _ in range(100):
        while catch_ups := of_type(actions, TYPE_MAP_NOTIFY):
            newest = SyncToken.decode(catch_ups[-1].datagram[-24:]).number
            actions = acknowledge(network, actions)
        reached.append(newest)
        assert is_answered(network, "a1", request(address(2), nonce=1))
        actions = network.tick(0.1)
    assert 500 < reached[0] < count
    assert reached[-1] == count


# ------------------------------------------------------------------------------- shared tables


def test_one_peer_cannot_fill_the_table_of_waiting_refreshes() -> None:
    network = Network(*hosts(1, 2))
    refresh = request(address(2), refresh=True)
    for _ in range(5000):
        network.now += 0.0001
        network.send("a1", refresh)
    counters = network.service.counters
    waiting = counters["refresh.received"]
    network.send("a2", refresh)
    assert counters["refresh.received"] == waiting + 1
    network.tick(5.0)
    network.send("a1", refresh)
    assert counters["refresh.received"] == waiting + 2, "those that ended count no more"


def test_an_agent_that_acknowledges_nothing_evicts_only_its_own_notifications(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(outbox, "MAX_PENDING", 40)
    monkeypatch.setattr(outbox, "MAX_PENDING_PER_AGENT", 5)
    subjects = range(10, 110)
    network = Network(*hosts(1, 2, 3, *subjects))
    network.ask("a3", address(2), nonce=1)
    network.change(mapped("a2", address(2), version=2))
    for number in subjects:
        network.ask("a1", address(number), nonce=1)
        network.change(mapped(f"a{number}", address(number), version=2))
    assert control("a3") in {send.destination[0] for send in sent(network.tick(0.1))}


def test_a_full_table_of_notifications_evicts_the_outbox_of_the_longest_silent_agent(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(outbox, "MAX_PENDING", 5)
    agents = range(10, 16)
    network = Network(*hosts(1, *agents))
    for number in agents:
        network.ask(f"a{number}", address(1), nonce=1)
    first = [send.destination for send in sent(network.change(mapped("a1", address(1), version=2)))]
    repeated = {send.destination for send in sent(network.tick(outbox.FIRST_RETRY_S))}
    assert (len(first), repeated) == (6, set(first[1:]))
    assert network.service.counters["notification.queue_full"] == 1


# -------------------------------------------------------------------------------- honest peers


@pytest.mark.slow
@pytest.mark.parametrize("tenant", [7, 0])
def test_the_limits_allow_a_thousand_contacts_a_second_with_offline_hosts(
    tenant: TenantId,
) -> None:
    others = range(10, 1010)
    network = Network(*hosts(1, *others, tenant=tenant))
    lookups = [request(address(number), tenant=tenant) for number in others]
    assert all(is_answered(network, "a1", lookups[n % 1000]) for n in range(2048))
    for _ in range(8):
        for lookup in lookups:
            network.tick(0.001)
            assert is_answered(network, "a1", lookup)


def test_the_limits_allow_a_plain_lisp_client_fifty_encapsulated_lookups_a_second() -> None:
    network = Network(enrolled("a1", plain=True), *hosts(2))
    inner = MapRequest(1, (RLOC,), (RequestRecord(Eid(ipaddress.ip_network(address(2)))),))
    for nonce in range(1000):
        network.now += 0.02
        lookup = Encapsulated(RLOC, 4342, RLOC, 4342, replace(inner, nonce=nonce))
        assert is_answered(network, "a1", encode(lookup))


@pytest.mark.slow
def test_thousands_of_subscribers_learn_of_three_quick_moves_at_once() -> None:
    subscribers = range(10, 3010)
    network = Network(*hosts(1, *subscribers))
    lookup = request(address(1), nonce=1)
    for number in subscribers:
        network.send(f"a{number}", lookup)
    for version in (2, 3, 4):
        actions = network.change(mapped("a1", address(1), version=version))
        informed = set()
        for _ in range(20):
            informed |= {send.destination for send in sent(actions)}
            acknowledge(network, actions)
            actions = network.tick(0.011)
        assert len(informed) == len(subscribers)
        assert is_answered(network, "a1", lookup)

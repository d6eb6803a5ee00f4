"""The fair queues for the messages of map servers and of other agents."""

from collections import Counter
from ipaddress import IPv4Address, IPv6Address, ip_network

import pytest

from wgmap.addresses import Endpoint, IPAddress
from wgmap.identifiers import PeerId
from wgmap.lisp.codec import encode
from wgmap.lisp.messages import Eid, MapNotify, MapReply, Record
from wgmap.lisp.sync_token import SyncToken
from wgmap.net.received import Received
from wgmap_agent.core import fair_queues
from wgmap_agent.core.data.early_crypto import MessageType
from wgmap_agent.core.fair_queues import (
    MAX_TOTAL_BYTES,
    MAX_WAIT_S,
    MESSAGE_OVERHEAD_BYTES,
    SOURCE_BUCKETS,
    DataPortQueues,
    FairQueues,
    M,
    Message,
    ServerQueues,
)

HOSTILE = 7  # peer IDs
HONEST = 8
MS1 = IPv6Address("fd77::1")
MS2 = IPv6Address("fd77::2")
SECRET = bytes(32)
PEER = IPv4Address("192.0.2.1")


def records(peer_id: int) -> tuple[Record, ...]:
    return (Record(Eid(ip_network("10.66.0.1/32")), peer_id=PeerId(peer_id)),)


def about(peer_id: int, nonce: int, kind: type[MapNotify | MapReply] = MapNotify) -> bytes:
    return encode(kind(nonce, records(peer_id)))


REVOCATION = encode(MapNotify(1, records(HOSTILE), xtr=SyncToken(bytes(16), 1).xtr()))
FLOOD = [about(HOSTILE, nonce, kind) for nonce in range(10) for kind in (MapReply, MapNotify)]


def filled(*datagrams: bytes) -> ServerQueues:
    queues = ServerQueues(Counter())
    for data in datagrams:
        queues.add(0.0, Message(MS1, data))
    return queues


def take_all(queues: FairQueues[M], now: float = 0.0) -> list[bytes]:
    return [message.data for message in iter(lambda: queues.take(now), None)]


@pytest.mark.parametrize(
    ("source", "other"),
    [
        pytest.param(MS1, about(HONEST, 1), id="about another peer"),
        pytest.param(MS2, FLOOD[0], id="from another server"),
        pytest.param(MS1, REVOCATION, id="its revocation"),
        pytest.param(MS1, FLOOD[0][:-1], id="malformed"),
        pytest.param(MS1, b"", id="empty"),
    ],
)
def test_a_message_waits_behind_only_one_message_about_a_flooding_peer(
    source: IPv6Address, other: bytes
) -> None:
    queues = filled(*FLOOD)
    queues.add(0.0, Message(source, other))
    assert take_all(queues) == [FLOOD[0], other, *FLOOD[1:]]


def test_negative_replies_do_not_delay_a_revocation() -> None:
    replies = [about(0, nonce, MapReply) for nonce in range(10)]
    assert take_all(filled(*replies, REVOCATION)).index(REVOCATION) == 1


def test_a_duplicate_server_message_is_dequeued_once_at_its_latest_position() -> None:
    first = about(HONEST, 1)
    second = about(HONEST, 2)
    assert take_all(filled(first, second, first)) == [second, first]


@pytest.mark.parametrize(
    ("owner", "limit", "kept"),
    [(ServerQueues, "_max_queue_bytes", 3), (fair_queues, "MAX_TOTAL_BYTES", 2)],
)
def test_an_overflow_drops_only_the_oldest_messages_about_the_flooding_peer(
    monkeypatch: pytest.MonkeyPatch, owner: object, limit: str, kept: int
) -> None:
    flood = [about(HOSTILE, nonce) for nonce in range(10)]
    monkeypatch.setattr(owner, limit, 3 * len(flood[0]))
    assert take_all(filled(about(HONEST, 1), *flood)) == [about(HONEST, 1), *flood[-kept:]]


def test_a_server_restart_drops_only_that_servers_earlier_messages() -> None:
    later = about(HOSTILE, 99)
    queues = ServerQueues(Counter())
    messages = [Message(MS2, data) for data in FLOOD[:2]]
    messages += [Message(MS1, data) for data in (*FLOOD[2:4], REVOCATION, later)]
    for at, message in enumerate(messages):
        queues.add(at, message)
    assert [queues.take(60.0) for _ in range(3)][-1] == (MS1, REVOCATION)
    queues.drop_overtaken(MS1)
    assert take_all(queues, 60.0) == [FLOOD[1], later]


def early(number: int, kind: int = MessageType.PACKET, source: IPAddress = PEER) -> Received:
    """Return a tiny message. Its port varies, as a hostile sender's would."""
    data = bytes([kind]) + number.to_bytes(3)
    return Received(data, Endpoint(source, 1 + number % 1000), IPv4Address("192.0.2.254"))


def backlog(count: int) -> DataPortQueues:
    queues = DataPortQueues(Counter(), SECRET)
    for number in range(count):
        queues.add(0.0, early(number))
    return queues


def test_a_sync_overtakes_the_early_packets_of_its_sender() -> None:
    queues = backlog(100)
    sync = early(0, MessageType.SYNC)
    queues.add(0.0, sync)
    assert take_all(queues).index(sync.data) == 1


def test_a_flooding_source_address_delays_few_other_sources() -> None:
    """About one address in ``SOURCE_BUCKETS`` shares its queue."""
    queues = backlog(1000)
    others = [early(1000 + number, source=PEER + number) for number in range(1, 101)]
    for message in others:
        queues.add(0.0, message)
    first = take_all(queues)[:200]
    assert sum(message.data in first for message in others) >= 85


def test_a_repeated_early_message_keeps_its_place() -> None:
    queues = backlog(3)
    queues.add(0.0, early(0))
    assert take_all(queues) == [early(number).data for number in range(3)]


def test_the_subnets_of_an_ipv6_customer_share_one_queue() -> None:
    queues = DataPortQueues(Counter(), SECRET)
    for number in range(100):
        queues.add(0.0, early(number, source=IPv6Address(f"2001:db8:0:{number:x}::{number:x}")))
    assert len(queues) == 1


def test_an_early_message_is_dropped_once_it_has_waited_too_long() -> None:
    queues = backlog(3)
    queues.add(1.0, early(3))
    assert take_all(queues, MAX_WAIT_S + 0.5) == [early(3).data]


def test_memory_stays_bounded_under_spoofed_sources_and_tiny_messages() -> None:
    limit = MAX_TOTAL_BYTES // MESSAGE_OVERHEAD_BYTES
    queues = DataPortQueues(Counter(), SECRET)
    for number in range(2 * limit):
        queues.add(0.0, early(number, source=PEER + number))
    assert len(queues) <= SOURCE_BUCKETS
    assert limit / 2 < len(take_all(queues)) <= limit


def test_a_socket_that_never_empties_is_read_in_slices_and_still_yields_messages() -> None:
    queues = filled(REVOCATION)
    taken = []
    for _ in range(fair_queues.SERVER_READS):
        assert queues.read_ahead(lambda: None) == []
        taken += [take_all(queues)]
    assert taken == [[]] * (fair_queues.SERVER_READS - 1) + [[REVOCATION]]

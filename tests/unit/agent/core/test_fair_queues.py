"""The fair queues for the messages of the map servers."""

from collections import Counter
from ipaddress import IPv6Address, ip_network

import pytest

from wgmap.lisp.codec import encode
from wgmap.lisp.messages import Eid, MapNotify, MapReply, Record
from wgmap.lisp.sync_token import SyncToken
from wgmap_agent.core import fair_queues
from wgmap_agent.core.fair_queues import FairQueues

HOSTILE = 7  # peer IDs
HONEST = 8
MS1 = IPv6Address("fd77::1")
MS2 = IPv6Address("fd77::2")


def records(peer_id: int) -> tuple[Record, ...]:
    return (Record(Eid(ip_network("10.66.0.1/32")), peer_id=peer_id),)


def about(peer_id: int, nonce: int, kind: type[MapNotify | MapReply] = MapNotify) -> bytes:
    return encode(kind(nonce, records(peer_id)))


REVOCATION = encode(MapNotify(1, records(HOSTILE), xtr=SyncToken(bytes(16), 1).xtr()))
FLOOD = [about(HOSTILE, nonce, kind) for nonce in range(10) for kind in (MapReply, MapNotify)]


def filled(*datagrams: bytes) -> FairQueues:
    queues = FairQueues(Counter())
    for data in datagrams:
        queues.add(MS1, data)
    return queues


def take_all(queues: FairQueues) -> list[bytes]:
    return [message.data for message in iter(queues.take, None)]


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
def test_a_message_waits_for_only_one_about_a_busy_peer(source: IPv6Address, other: bytes) -> None:
    queues = filled(*FLOOD)
    queues.add(source, other)
    assert take_all(queues) == [FLOOD[0], other, *FLOOD[1:]]


def test_negative_replies_do_not_delay_a_revocation() -> None:
    replies = [about(0, nonce, MapReply) for nonce in range(10)]
    assert take_all(filled(*replies, REVOCATION)).index(REVOCATION) == 1


def test_a_repeat_is_taken_once_and_stays_the_last_word() -> None:
    first = about(HONEST, 1)
    second = about(HONEST, 2)
    assert take_all(filled(first, second, first)) == [second, first]


@pytest.mark.parametrize(("limit", "kept"), [("MAX_QUEUE_BYTES", 3), ("MAX_TOTAL_BYTES", 2)])
def test_only_the_busy_peer_loses_messages_and_not_its_newest(
    monkeypatch: pytest.MonkeyPatch, limit: str, kept: int
) -> None:
    flood = [about(HOSTILE, nonce) for nonce in range(10)]
    monkeypatch.setattr(fair_queues, limit, 3 * len(flood[0]))
    assert take_all(filled(about(HONEST, 1), *flood)) == [about(HONEST, 1), *flood[-kept:]]


def test_a_restart_voids_only_that_servers_earlier_messages() -> None:
    later = about(HOSTILE, 99)
    queues = FairQueues(Counter())
    for source, data in ((MS2, FLOOD[0]), (MS2, FLOOD[1]), (MS1, FLOOD[2]), (MS1, FLOOD[3])):
        queues.add(source, data)
    queues.add(MS1, REVOCATION)
    queues.add(MS1, later)
    assert [queues.take() for _ in range(3)][-1] == (MS1, REVOCATION)
    queues.drop_overtaken(MS1)
    assert take_all(queues) == [FLOOD[1], later]

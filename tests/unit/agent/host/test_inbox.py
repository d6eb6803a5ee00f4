"""The fair queues for the messages of the map servers."""

import select
import socket
from collections import Counter, deque
from collections.abc import Iterator
from contextlib import closing
from ipaddress import ip_network
from typing import Any, cast

import pytest

from wgmap.lisp.codec import encode
from wgmap.lisp.messages import LISP_PORT, Eid, MapNotify, MapReply, Record
from wgmap_agent.host import inbox
from wgmap_agent.host.inbox import READ_AHEAD, Inbox

HOSTILE, HONEST = 7, 8  # peer IDs


class Control:
    """An inbox, and a socket whose datagrams come from any address."""

    def __init__(self, idle: socket.socket) -> None:
        self.fileno = idle.fileno
        self.waiting = deque[tuple[bytes, tuple[str, int]]]()
        self.counters = Counter[str]()
        self.inbox = Inbox(cast("Any", self), self.counters)

    def recvfrom(self, _size: int) -> tuple[bytes, tuple[str, int]]:
        if not self.waiting:
            raise BlockingIOError
        return self.waiting.popleft()

    def receive(self, *messages: bytes, server: str = "fd77::1", port: int = LISP_PORT) -> None:
        self.waiting += [(data, (server, port)) for data in messages]

    def take_all(self) -> list[bytes]:
        return [message.data for message in iter(self.inbox.take, None)]

    def is_readable(self) -> bool:
        poller = select.poll()
        poller.register(self.inbox, select.POLLIN)
        return bool(poller.poll(0))


@pytest.fixture
def control() -> Iterator[Control]:
    with socket.socket(type=socket.SOCK_DGRAM) as idle:
        control = Control(idle)
        with closing(control.inbox):
            yield control


def about(peer_id: int, nonce: int, kind: type[MapNotify | MapReply] = MapNotify) -> bytes:
    return encode(kind(nonce, (Record(Eid(ip_network("10.66.0.1/32")), peer_id=peer_id),)))


@pytest.mark.parametrize(
    "other",
    [
        pytest.param(about(HONEST, 1), id="about another peer"),
        pytest.param(encode(MapNotify(1, ())), id="without records"),
        pytest.param(about(HOSTILE, 1)[:-1], id="malformed"),
    ],
)
def test_a_message_waits_for_only_one_about_a_busy_peer(control: Control, other: bytes) -> None:
    flood = [about(HOSTILE, nonce, kind) for nonce in range(20) for kind in (MapNotify, MapReply)]
    control.receive(*flood, other)
    assert control.take_all() == [flood[0], other, *flood[1:]]


def test_a_repeat_is_taken_once_and_stays_the_last_word(control: Control) -> None:
    first, second = about(HONEST, 1), about(HONEST, 2)
    control.receive(first, second, first)
    assert control.take_all() == [second, first]
    assert control.counters == {"datagram_repeated": 1}


def test_each_server_gets_its_own_copy_through(control: Control) -> None:
    control.receive(about(HONEST, 1))
    control.receive(about(HONEST, 1), server="fd77::2")
    assert len(control.take_all()) == 2


def test_only_the_lisp_port_is_heard(control: Control) -> None:
    control.receive(about(HONEST, 1), port=LISP_PORT + 1)
    assert control.take_all() == []


def test_a_full_queue_loses_its_own_oldest_messages(
    control: Control, monkeypatch: pytest.MonkeyPatch
) -> None:
    flood = [about(HOSTILE, nonce) for nonce in range(10)]
    monkeypatch.setattr(inbox, "MAX_QUEUE_BYTES", 3 * len(flood[0]))
    control.receive(about(HONEST, 1), *flood)
    assert control.take_all() == [about(HONEST, 1), *flood[-3:]]
    assert control.counters == {"datagram_dropped": 7}


def test_a_full_inbox_leaves_messages_in_the_socket(
    control: Control, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(inbox, "MAX_TOTAL_BYTES", 1)
    messages = [about(peer_id, 1) for peer_id in range(1, 3 * READ_AHEAD + 1)]
    control.receive(*messages)
    control.inbox.take()
    control.inbox.take()
    assert len(control.waiting) == 2 * READ_AHEAD
    assert control.take_all() == messages[2:]


def test_the_inbox_is_readable_while_it_holds_messages(control: Control) -> None:
    control.receive(about(HONEST, 1), about(HONEST, 2))
    states = [control.is_readable()]
    while control.inbox.take():
        states.append(control.is_readable())
    assert states == [False, True, False]

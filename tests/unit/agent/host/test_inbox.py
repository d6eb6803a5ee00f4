"""The control socket and its queues, as one source for the event loop."""

import select
import socket
from collections import Counter
from contextlib import closing
from functools import partial
from ipaddress import IPv6Address
from unittest.mock import Mock

import pytest

from support.waiting import TIMEOUT_S
from wgmap.protocol.parts import Reassembly, split
from wgmap_agent.core import fair_queues
from wgmap_agent.core.fair_queues import Message, ServerQueues
from wgmap_agent.host import inbox
from wgmap_agent.host.inbox import Inbox, receive_from_server

LOOPBACK = "::ffff:127.0.0.1"  # The host may have no ::1.


def is_readable(source: Inbox[Message], wait_s: float = 0.0) -> bool:
    poller = select.poll()
    poller.register(source, select.POLLIN)
    return bool(poller.poll(1000 * wait_s))


def test_the_inbox_is_readable_until_the_servers_messages_are_taken(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    receive = partial(receive_from_server, Reassembly())
    long = bytes(5000)
    with (
        socket.socket(socket.AF_INET6, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as control,
        socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as server,
        socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as other_program,
        closing(Inbox(control, receive, ServerQueues(Counter()))) as source,
    ):
        control.bind((LOOPBACK, 0))
        server.bind((LOOPBACK, 0))
        monkeypatch.setattr(inbox, "LISP_PORT", server.getsockname()[1])
        assert not is_readable(source)
        for sender, data in ((other_program, b"forged"), (server, b"first"), (server, long)):
            for datagram in split(data):
                sender.sendto(datagram, control.getsockname())
        taken: list[bytes] = []
        while len(taken) < 2:
            assert is_readable(source, TIMEOUT_S)
            if message := source.take():
                taken.append(message.data)
        assert taken == [b"first", long]
        assert not is_readable(source)


def test_messages_are_classified_for_the_fair_queue_only_if_several_are_waiting(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    read_subject = Mock(return_value=1)
    monkeypatch.setattr(fair_queues, "read_subject", read_subject)

    def receive(sock: socket.socket) -> Message:
        return Message(IPv6Address(LOOPBACK), sock.recv(100))

    def exchange(*datagrams: bytes) -> bytes | None:
        for datagram in datagrams:
            server.send(datagram)
        message = source.take()
        return message.data if message else None

    control, server = socket.socketpair(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    with control, server, closing(Inbox(control, receive, ServerQueues(Counter()))) as source:
        assert exchange(b"alone") == b"alone"
        assert read_subject.call_count == 0
        assert exchange(b"first", b"second") == b"first"
        assert exchange(b"third") == b"second"  # A single message overtakes no queued one.
        assert exchange() == b"third"
        assert exchange(b"alone again") == b"alone again"
        assert read_subject.call_count == 3

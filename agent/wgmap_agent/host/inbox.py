"""The messages of the map servers, in fair queues: one for each peer that they are about.

A peer decides how many notifications about it arrive, and how large they are. In the socket's one
queue, all other messages would wait behind them. The servers also repeat whatever is not yet
acknowledged, so an agent that had fallen behind would get more work, and fall further behind.

Dropping a message here is as safe as its loss in the network. A server repeats its newest word on
each peer until that is acknowledged, and the agent repeats its own requests.
"""

import os
import select
import socket
from collections import Counter, OrderedDict
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from ipaddress import IPv6Address
from typing import NamedTuple

from wgmap.lisp.codec import MAX_DATAGRAM, read_subject
from wgmap.lisp.messages import LISP_PORT

MAX_QUEUE_BYTES = 256 << 10  # of one peer; then its oldest messages are dropped
MAX_TOTAL_BYTES = 4 << 20  # Then further messages wait in the socket.
READ_AHEAD = 64  # datagrams that are read from the socket for each message that is taken
_parse_address = lru_cache(64)(IPv6Address)  # Cached, because a first packet waits for it.


class Message(NamedTuple):
    """A datagram, and the control address of its sender."""

    source: IPv6Address
    data: bytes


@dataclass(slots=True)
class _Queue:
    messages: OrderedDict[Message, None] = field(default_factory=OrderedDict)  # the oldest first
    size: int = 0  # bytes


class Inbox:
    """Reads ahead in the control socket. The peers take turns, and each one's order is kept."""

    def __init__(self, control: socket.socket, counters: Counter[str]) -> None:
        self._control = control
        self._counters = counters
        self._queues = OrderedDict[int, _Queue]()  # by peer ID or 0, in the order of their turns
        self._size = 0  # bytes
        self._event = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._is_event_set = False  # It is while the queues hold messages.
        self._poller = select.epoll()
        self._poller.register(control, select.EPOLLIN)
        self._poller.register(self._event, select.EPOLLIN)

    def fileno(self) -> int:
        """Return a file descriptor that is readable while the socket or a queue has a message."""
        return self._poller.fileno()

    def close(self) -> None:
        """Close that file descriptor. The socket stays open."""
        self._poller.close()
        os.close(self._event)

    def take(self) -> Message | None:
        """Return the next message, or None if there is none. Raises OSError."""
        try:
            self._read_ahead()
            return self._take_turn() if self._queues else None
        finally:
            self._update_event()

    def _read_ahead(self) -> None:
        with suppress(BlockingIOError):
            for _ in range(READ_AHEAD if self._size < MAX_TOTAL_BYTES else 0):
                data, (address, port, *_) = self._control.recvfrom(MAX_DATAGRAM)
                # Other programs on a server's host share its address, but not the LISP port.
                if port == LISP_PORT:
                    self._add(Message(_parse_address(address), data))

    def _add(self, message: Message) -> None:
        queue = self._queues.setdefault(read_subject(message.data), _Queue())
        if message in queue.messages:
            queue.messages.move_to_end(message)  # It may undo what has come in between.
            self._counters["datagram_repeated"] += 1
            return
        queue.messages[message] = None
        queue.size += len(message.data)
        self._size += len(message.data)
        while queue.size > MAX_QUEUE_BYTES:
            self._remove_oldest(queue)
            self._counters["datagram_dropped"] += 1

    def _take_turn(self) -> Message:
        peer_id, queue = self._queues.popitem(last=False)
        message = self._remove_oldest(queue)
        if queue.messages:
            self._queues[peer_id] = queue
        return message

    def _remove_oldest(self, queue: _Queue) -> Message:
        message, _ = queue.messages.popitem(last=False)
        queue.size -= len(message.data)
        self._size -= len(message.data)
        return message

    def _update_event(self) -> None:
        if self._queues and not self._is_event_set:
            os.eventfd_write(self._event, 1)
        elif self._is_event_set and not self._queues:
            os.eventfd_read(self._event)
        self._is_event_set = bool(self._queues)

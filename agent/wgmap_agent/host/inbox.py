"""Reads ahead in the control socket, so that the servers' messages wait in ``FairQueues``."""

import os
import select
import socket
from collections import Counter
from contextlib import suppress
from functools import lru_cache
from ipaddress import IPv6Address

from wgmap.lisp.codec import MAX_DATAGRAM
from wgmap.lisp.messages import LISP_PORT
from wgmap_agent.core.fair_queues import FairQueues, Message

READ_AHEAD = 64  # datagrams that are read from the socket for each message that is taken
_parse_address = lru_cache(64)(IPv6Address)  # Cached, because a first packet waits for it.


class Inbox:
    """The control socket and its queues, as one source for the event loop."""

    def __init__(self, control: socket.socket, counters: Counter[str]) -> None:
        """``control`` must be non-blocking."""
        self.queues = FairQueues(counters)
        self._control = control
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
            return self.queues.take()
        finally:
            self._update_event()

    def _read_ahead(self) -> None:
        with suppress(BlockingIOError):
            for _ in range(READ_AHEAD):
                data, (address, port, *_) = self._control.recvfrom(MAX_DATAGRAM)
                # Other programs on a server's host share its address, but not the LISP port.
                if port == LISP_PORT:
                    self.queues.add(_parse_address(address), data)

    def _update_event(self) -> None:
        if self.queues and not self._is_event_set:
            os.eventfd_write(self._event, 1)
        elif self._is_event_set and not self.queues:
            os.eventfd_read(self._event)
        self._is_event_set = bool(self.queues)

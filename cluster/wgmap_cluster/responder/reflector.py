"""Answers NAT probes: tells an agent from which public address and port its probe arrived.

The answer carries a cookie, with which the agent can register that endpoint (``cookies``). A
quiet probe from the source that it expects is neither answered nor counted.

Probes arrive on the control interface's UDP port, which WireGuard owns, so they are read from raw
sockets (``wgmap.net.rawport``). ``wgmap.protocol.nat_probe`` defines the messages. Searches for the
cluster arrive in the same way, and are passed to ``searches``.
"""

import asyncio
import socket
import time
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress

from wgmap.addresses import Endpoint
from wgmap.clock import now
from wgmap.limits.limit import Limit
from wgmap.limits.sources import source_of
from wgmap.limits.token_bucket import Rate
from wgmap.net import rawport
from wgmap.net.received import Received
from wgmap.protocol import nat_probe, search
from wgmap.wg.keys import PublicKey
from wgmap_cluster.responder.cookies import Cookies
from wgmap_cluster.responder.searches import Searches

TOTAL_RATE = Rate(per_s=50_000.0, burst=5000)  # of answers to all agents together
SOURCE_RATE = Rate(per_s=500.0, burst=2000)  # Many agents may be behind one NAT.
PROBE_BATCH = 4  # Then the event loop serves lookups again.


class Reflector:
    """Answers NAT probes on raw IPv4 and IPv6 sockets, like a STUN server."""

    def __init__(
        self,
        sockets: Iterable[socket.socket],
        port: int,
        key: PublicKey,
        cookies: Cookies,
        counters: Counter[str],
        searches: Searches,
    ) -> None:
        """Start answering on the running loop. ``port`` and ``key`` are the control interface's."""
        self._port = port
        self._mac_key = nat_probe.mac_key(key)
        self._cookies = cookies
        self._counters = counters
        self._searches = searches
        self._limit = Limit(SOURCE_RATE, TOTAL_RATE)
        for sock in sockets:
            asyncio.get_running_loop().add_reader(sock, self._on_readable, sock)

    def _on_readable(self, sock: socket.socket) -> None:
        for _ in range(PROBE_BATCH):
            with suppress(OSError):
                try:
                    received = rawport.receive(sock)
                except BlockingIOError:
                    return
                if received.data[0] != search.QUERY:
                    self._answer(sock, received)
                elif answer := self._searches.answer(received.data, received.source.address, now()):
                    rawport.answer(sock, received, self._port, answer)

    def _answer(self, sock: socket.socket, probe: Received) -> None:
        if nat_probe.is_unchanged(probe.data, probe.source):
            return  # Over IPv4, the socket's filter drops these (``supervisor.probe_filter``).
        unix_time = int(time.clock_gettime(time.CLOCK_REALTIME))
        answer = nat_probe.answer(self._mac_key, probe.data, probe.source, unix_time, self._issue)
        if answer is None:  # A sender that does not know our key must not use up the limits.
            self._counters["probe.rejected"] += 1
        elif not self._limit.allows(source_of(probe.source.address), now()):
            self._counters["probe.limited"] += 1
        else:
            rawport.answer(sock, probe, self._port, answer)
            self._counters["probe.answered"] += 1

    def _issue(self, nonce: bytes, source: Endpoint) -> bytes:
        return self._cookies.issue(nonce, source, now())

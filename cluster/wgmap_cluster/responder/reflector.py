"""Answers probes on the control port, next to WireGuard: where do you see me? (``reflection``)."""

import asyncio
import socket
import time
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress

from wgmap.addresses import IPAddress
from wgmap.clock import now
from wgmap.net import rawport
from wgmap.protocol import nat_probe
from wgmap.wg.keys import PublicKey
from wgmap_cluster.rate_limit import RateLimiter

MAX_ANSWERS_PER_S = 50_000  # per second, for all agents together
SOURCE_RATE = 500.0, 2000  # per second, and burst: many agents may be behind one NAT
MAX_A_TURN = 4  # probes that are read before lookups get their turn


class Reflector:
    """Answers on raw sockets of both families (``rawport``)."""

    def __init__(
        self, sockets: Iterable[socket.socket], port: int, key: PublicKey, counters: Counter[str]
    ) -> None:
        """``key``: of the control interface. Begins at once, on the running loop."""
        self._port, self._key, self._counters = port, nat_probe.mac_key(key), counters
        self._limit = RateLimiter(MAX_ANSWERS_PER_S, MAX_ANSWERS_PER_S // 10)
        self._source_limit = RateLimiter(*SOURCE_RATE)
        for one in sockets:
            asyncio.get_running_loop().add_reader(one, self._read, one)

    def _read(self, opened: socket.socket) -> None:
        for _ in range(MAX_A_TURN):
            with suppress(OSError):
                try:
                    received = rawport.receive(opened)
                except BlockingIOError:
                    return
                self._answer(opened, received)

    def _answer(self, opened: socket.socket, received: rawport.Received) -> None:
        wall = int(time.clock_gettime(time.CLOCK_REALTIME))
        data = nat_probe.answer(self._key, received.data, received.source, wall)
        if data is None:  # it doesn't know our key, and uses nothing of the limit up
            self._counters["probe.rejected"] += 1
        elif not self._allows(received.source.address):
            self._counters["probe.limited"] += 1
        else:
            rawport.answer(opened, received, self._port, data)
            self._counters["probe.answered"] += 1

    def _allows(self, source: IPAddress) -> bool:
        """Count a probe. What exceeds the limit of its source takes nothing from the common one."""
        at = now()
        network = source.packed[:8]  # an IPv6 host has a whole /64 to send from
        return self._source_limit.allows(network, at) and self._limit.allows(None, at)

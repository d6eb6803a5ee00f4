"""A steady stream of numbered UDP packets between two namespaces, with exact loss accounting.

A socket stays in the namespace where it was opened, so one process holds both ends and times them
with one clock. Unlike ``ping``, which stops listening two round trips after its last packet, a
flow does not count late echoes as lost.
"""

import asyncio
import itertools
import socket
import struct
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from typing import Self

from wgmap.addresses import IPAddress
from wgmap.clock import now
from wgmap.net.buffers import set_receive_buffer
from wgmap_chaos.lab.namespace import socket_in

FLOW_PORT = 7007
_SEQUENCE = struct.Struct("!Q")
IPV4_PACKET_BYTES = 20 + 8 + _SEQUENCE.size  # with the headers of IP and UDP
_RECEIVE_BYTES = 4 << 20  # an agent releases all the packets that it held in one burst
_MAX_BATCH = 256  # datagrams read before other tasks get their turn
_LINGER_POLL_S = 0.01


@dataclass
class FlowRecord:
    """The fate of each packet, by sequence number. Times are seconds of ``wgmap.clock.now``."""

    interval_s: float
    sent: list[float] = field(default_factory=list)
    echoed: dict[int, float] = field(default_factory=dict)  # arrival at the far end
    returned: dict[int, float] = field(default_factory=dict)  # arrival of the echo
    refused: int = 0  # errors that the sender's kernel reported

    @property
    def lost(self) -> list[int]:
        """The sequence numbers whose echo has not returned."""
        return [number for number in range(len(self.sent)) if number not in self.returned]

    @property
    def round_trips(self) -> dict[int, float]:
        """The round trip in seconds of each packet whose echo has returned."""
        return {number: at - self.sent[number] for number, at in self.returned.items()}

    @property
    def longest_gap_s(self) -> float:
        """The longest time between two returning echoes, minus one interval.

        Arrival times count, so packets that waited in a queue show as a gap too.
        """
        return self._longest_gap_s(self.returned)

    @property
    def longest_way_out_gap_s(self) -> float:
        """The longest gap between arrivals at the destination; for a ``OneWayFlow``."""
        return self._longest_gap_s(self.echoed)

    def _longest_gap_s(self, arrivals: dict[int, float]) -> float:
        if not self.sent:
            return 0.0
        edges = sorted([self.sent[0], *arrivals.values(), self.sent[-1]])
        longest = max(after - before for before, after in itertools.pairwise(edges))
        return max(0.0, longest - self.interval_s)


class Flow:
    """Sends ``rate`` packets per second while it is entered; the far end echoes each one.

    On exit it waits for outstanding echoes until their packets are ``linger_s`` old. The sending
    socket is not bound, so the kernel chooses the source address.
    """

    def __init__(
        self,
        source_netns: str,
        destination_netns: str,
        destination: IPAddress,
        *,
        rate: float = 100.0,
        port: int = FLOW_PORT,
        linger_s: float = 1.0,
    ) -> None:
        self._source_netns = source_netns
        self._destination_netns = destination_netns
        self._destination = (str(destination), port)
        self._family = socket.AF_INET if destination.version == 4 else socket.AF_INET6
        self._linger_s = linger_s
        self._stack = ExitStack()
        self.record = FlowRecord(1 / rate)

    async def __aenter__(self) -> Self:
        loop = asyncio.get_running_loop()
        with ExitStack() as stack:
            self._near = stack.enter_context(socket_in(self._source_netns, self._family))
            self._far = stack.enter_context(socket_in(self._destination_netns, self._family))
            self._far.bind(self._destination)
            for sock, on_readable in ((self._near, self._on_return), (self._far, self._on_arrival)):
                set_receive_buffer(sock, _RECEIVE_BYTES)
                loop.add_reader(sock, on_readable)
                stack.callback(loop.remove_reader, sock)
            self._stack = stack.pop_all()
        self._sender = asyncio.create_task(self._send())
        return self

    async def __aexit__(self, *_exception: object) -> None:
        self._sender.cancel()
        record = self.record
        with self._stack:
            await asyncio.wait([self._sender])
            for number in reversed(record.lost):
                deadline = record.sent[number] + self._linger_s
                while number not in record.returned and now() < deadline:  # noqa: ASYNC110
                    await asyncio.sleep(_LINGER_POLL_S)

    async def _send(self) -> None:
        record = self.record
        due = now()
        while True:
            number = len(record.sent)
            record.sent.append(now())
            try:
                self._near.sendto(_SEQUENCE.pack(number), self._destination)
            except OSError:  # no route at the moment: the packet counts as lost
                record.refused += 1
            # After a stall, skip the missed packets: a catch-up burst would overflow some queue.
            due = max(due, now() - record.interval_s) + record.interval_s
            await asyncio.sleep(max(0.0, due - now()))

    def _on_arrival(self) -> None:
        for data, source in self._drain(self._far):
            self.record.echoed.setdefault(_SEQUENCE.unpack(data)[0], now())
            self._echo(data, source)

    def _echo(self, data: bytes, source: tuple[str, int]) -> None:
        with suppress(OSError):
            self._far.sendto(data, source)

    def _on_return(self) -> None:
        for data, _ in self._drain(self._near):
            self.record.returned.setdefault(_SEQUENCE.unpack(data)[0], now())

    def _drain(self, sock: socket.socket) -> Iterator[tuple[bytes, tuple[str, int]]]:
        for _ in range(_MAX_BATCH):
            try:
                data, source = sock.recvfrom(2048)
            except BlockingIOError:
                return
            except OSError:  # an ICMP error about an earlier packet
                if sock is self._near:
                    self.record.refused += 1
                continue
            if len(data) == _SEQUENCE.size:
                yield data, source


class OneWayFlow(Flow):
    """A flow whose far end records the packets and echoes none."""

    def _echo(self, data: bytes, source: tuple[str, int]) -> None:
        pass

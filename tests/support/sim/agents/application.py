"""An application that sends numbered packets through the overlay, and answers pings."""

import itertools
from collections.abc import Callable, Iterable
from typing import NamedTuple

from support.sim.agents.world import World
from wgmap.addresses import IPAddress
from wgmap_agent.core import packet as ip

PROTOCOL = 253  # for experiments (RFC 3692)
# The first byte of a packet's body. The packet's number follows.
PING = b"\x08"
PONG = b"\x00"
ONE_WAY = b"\x01"
NUMBER_BYTES = 4
IP_HEADER_BYTES = {4: 20, 6: 40}


def ip_packet(source: IPAddress, destination: IPAddress, body: bytes) -> bytes:
    """Return an IPv4 or IPv6 packet with this body."""
    if source.version == 4:
        length = (IP_HEADER_BYTES[4] + len(body)).to_bytes(2)
        header = b"\x45\x00" + length + bytes(5) + bytes((PROTOCOL, 0, 0))
    else:
        header = b"\x60\x00\x00\x00" + len(body).to_bytes(2) + bytes((PROTOCOL, 64))
    return header + source.packed + destination.packed + body


def is_answer(packet: bytes) -> bool:
    """Return whether a packet answers a ping, as connection tracking would know."""
    version = packet[0] >> 4
    return packet.startswith(PONG, IP_HEADER_BYTES[version])


class Delivery(NamedTuple):
    """The numbers of lost, duplicated and reordered packets in a sequence."""

    lost: int = 0
    duplicated: int = 0
    reordered: int = 0

    @property
    def is_exactly_once(self) -> bool:
        return not self.lost and not self.duplicated


class Application:
    """The traffic of one host. Every packet has a number that is unique in its world.

    Attributes:
        pings: The time at which each ping was sent, by its number.
        answered: The time at which the first answer to each ping arrived.
        received: The numbers of all packets that arrived, in order. An answer has its ping's.
        errors: The number of ICMP errors from the agent.
    """

    def __init__(self, world: World, address: IPAddress, send: Callable[[bytes], None]) -> None:
        """``send`` passes a packet to the host's kernel."""
        self.pings: dict[int, float] = {}
        self.answered: dict[int, float] = {}
        self.received: list[int] = []
        self.errors = 0
        self._world = world
        self._address = address
        self._send = send

    @property
    def unanswered(self) -> list[int]:
        """The numbers of the pings that have no answer."""
        return [number for number in self.pings if number not in self.answered]

    def ping(self, destination: IPAddress, size: int = 0) -> int:
        """Send a packet that its recipient answers with the same size; return its number."""
        number = next(self._world.serial_numbers)
        self._send_numbered(destination, PING, number, size)
        return number

    def ping_every(self, interval_s: float, destination: IPAddress, count: int) -> list[int]:
        """Send pings at a steady rate, the first one now; return their numbers."""
        return self._send_series(PING, interval_s, destination, count)

    def send_every(self, interval_s: float, destination: IPAddress, count: int) -> list[int]:
        """Send packets that get no answer at a steady rate; return their numbers."""
        return self._send_series(ONE_WAY, interval_s, destination, count)

    def delivery(self, numbers: Iterable[int]) -> Delivery:
        """Return how the packets with these numbers, or the answers to them, have arrived here."""
        expected = set(numbers)
        arrived = [number for number in self.received if number in expected]
        return Delivery(
            lost=len(expected.difference(arrived)),
            duplicated=len(arrived) - len(set(arrived)),
            reordered=sum(first > second for first, second in itertools.pairwise(arrived)),
        )

    def receive(self, packet: bytes) -> None:
        """Handle a packet from the kernel."""
        header = ip.read_header(packet)
        assert header is not None
        body = packet[IP_HEADER_BYTES[header.source.version] :]
        kind = body[:1]
        number = int.from_bytes(body[1 : 1 + NUMBER_BYTES])
        self.received.append(number)
        if kind == PING:
            self._send(ip_packet(header.destination, header.source, PONG + body[1:]))
        elif kind == PONG:
            self.answered.setdefault(number, self._world.now)

    def _send_series(
        self, kind: bytes, interval_s: float, destination: IPAddress, count: int
    ) -> list[int]:
        numbers = list(itertools.islice(self._world.serial_numbers, count))
        started_at = self._world.now

        def send(index: int) -> None:
            self._send_numbered(destination, kind, numbers[index])
            if index + 1 < count:
                self._world.at(started_at + (index + 1) * interval_s, send, index + 1)

        send(0)
        return numbers

    def _send_numbered(
        self, destination: IPAddress, kind: bytes, number: int, size: int = 0
    ) -> None:
        if kind == PING:
            self.pings[number] = self._world.now
        body = kind + number.to_bytes(NUMBER_BYTES)
        body = body.ljust(size - IP_HEADER_BYTES[destination.version], b"\0")
        self._send(ip_packet(self._address, destination, body))

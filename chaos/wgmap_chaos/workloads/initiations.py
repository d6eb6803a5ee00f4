"""Forged and replayed WireGuard initiations, as anybody on the Internet can send to a gateway.

Record a device's next initiation, and send it again from elsewhere::

    with recording(lab.group) as initiations:
        device.down()
        device.up()
        recorded = next(initiations)
    response = exchange(lab.group, recorded)

A flood runs in a process of its own::

    async with flood(lab.group, Kind.UNKNOWN_KEY, 5000) as report:
        ...
    assert report.sent
"""

import asyncio
import os
import random
import socket
import struct
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from enum import StrEnum
from ipaddress import IPv4Address, IPv4Network
from pathlib import Path

from wgmap.clock import now
from wgmap.wg.keys import PublicKey
from wgmap_chaos.crowd import noise
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.inventory import GroupEntry
from wgmap_chaos.lab.namespace import socket_in
from wgmap_chaos.lab.waiting import time_scale
from wgmap_chaos.workloads import worker

SOURCES = IPv4Network("198.18.0.0/15")  # for benchmarks (RFC 2544)
RECORDING_S = 60.0
_ETH_P_ALL = 3
_IPV4 = struct.Struct("!BBHIBBH4s4s")  # RFC 791; the kernel fills in length, ID and checksum
_UDP = struct.Struct("!HHHH")
_VERSION_AND_LENGTH = 0x45
_HOPS = 64
_BATCH_S = 0.002
_MAX_BEHIND_S = 0.1  # After a longer stall, a flood skips what it has missed.


class Kind(StrEnum):
    """How far a gateway processes a forged initiation; each kind costs more than the last."""

    WRONG_MAC = "wrong-mac"
    NO_CONTENT = "no-content"  # the right MAC over random bytes
    UNKNOWN_KEY = "unknown-key"  # It names a new key each time, and fails only at its timestamp.


@dataclass
class FloodReport:
    """The size of a flood, which is known once it has ended."""

    sent: int = 0
    seconds: float = 0.0


def false_initiations(kind: Kind, gateway: PublicKey) -> Iterator[bytes]:
    """Yield forged WireGuard initiations endlessly."""
    forger = noise.Forger(gateway)
    while True:
        match kind:
            case Kind.WRONG_MAC:
                yield forger.without_content()[: -2 * noise.MAC_BYTES] + os.urandom(32)
            case Kind.NO_CONTENT:
                yield forger.without_content()
            case Kind.UNKNOWN_KEY:
                yield forger.naming(os.urandom(32))


def exchange(group: GroupEntry, message: bytes, wait_s: float = 2.0) -> bytes | None:
    """Send a message from the Internet to the gateway, and return its answer, if one comes."""
    with socket_in(group.internet_netns, socket.AF_INET) as sock:
        sock.settimeout(wait_s)
        sock.sendto(message, (str(group.address), group.port))
        with suppress(TimeoutError):
            return sock.recv(2048)
    return None


@contextmanager
def recording(group: GroupEntry) -> Iterator[Iterator[bytes]]:
    """Tap the devices' home router, and yield an iterator over their initiations from now on.

    The iterator raises LabError if none comes.
    """
    protocol = socket.htons(_ETH_P_ALL)
    with socket_in(group.home_netns, socket.AF_PACKET, socket.SOCK_DGRAM, protocol) as sock:
        yield _read_initiations(sock, group)


def _read_initiations(sock: socket.socket, group: GroupEntry) -> Iterator[bytes]:
    deadline = now() + RECORDING_S * time_scale()
    sock.settimeout(1.0)
    while now() < deadline:
        with suppress(TimeoutError):
            packet, (_, _, direction, *_) = sock.recvfrom(2048)
            message = packet[_IPV4.size + _UDP.size :]
            is_initiation = (
                len(message) == noise.INITIATION_BYTES and message[0] == noise.INITIATION
            )
            leaves = direction == socket.PACKET_OUTGOING
            if is_initiation and leaves and _IPV4.unpack_from(packet)[-1] == group.address.packed:
                yield message
    raise LabError(f"no device sent an initiation within {RECORDING_S:.0f} s")


@asynccontextmanager
async def flood(
    group: GroupEntry, kind: Kind, rate: float, source: IPv4Address | None = None
) -> AsyncIterator[FloodReport]:
    """Send ``rate`` false initiations a second during the block. Raises LabError.

    Each has a random one of SOURCES as its source, unless ``source`` is given.
    """
    report = FloodReport()
    with tempfile.NamedTemporaryFile("r", prefix="wgmap-flood-") as out:
        sources = str(source or SOURCES)
        plan = [group.model_dump(mode="json"), kind, rate, sources, out.name]
        running, _ = await worker.Worker.start(__name__, plan)
        started = now()
        try:
            yield report
        finally:
            report.seconds = now() - started
            await running.end()
        report.sent = int(out.read())


# In the worker process


async def _send(group: GroupEntry, kind: Kind, rate: float, sources: IPv4Network) -> int:
    """Send until the worker's input is closed, and return the number of initiations."""
    lines = await worker.read_updates()
    messages = false_initiations(kind, PublicKey.parse(group.key))
    destination = (str(group.address), 0)
    sent = 0
    with socket_in(
        group.internet_netns, socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW
    ) as raw:
        worker.answer("ready")
        due = now()
        while not lines.at_eof():
            batch_end = now()
            due = max(due, batch_end - _MAX_BEHIND_S)
            while due < batch_end:
                due += 1 / rate
                with suppress(OSError):  # Nobody may have the address at the moment.
                    raw.sendto(_packet(sources, group, next(messages)), destination)
                    sent += 1
            await asyncio.sleep(_BATCH_S)
    return sent


def _packet(sources: IPv4Network, group: GroupEntry, message: bytes) -> bytes:
    source = sources[random.randrange(sources.num_addresses)]  # noqa: S311  # no secret
    port = random.randrange(1024, 65536)  # noqa: S311
    addresses = (source.packed, group.address.packed)
    header = _IPV4.pack(_VERSION_AND_LENGTH, 0, 0, 0, _HOPS, socket.IPPROTO_UDP, 0, *addresses)
    return header + _UDP.pack(port, group.port, _UDP.size + len(message), 0) + message


def main() -> None:
    """Run the process of a flood."""
    group, kind, rate, sources, out = worker.begin()
    sent = asyncio.run(_send(GroupEntry(**group), Kind(kind), rate, IPv4Network(sources)))
    Path(out).write_text(str(sent))


if __name__ == "__main__":
    main()

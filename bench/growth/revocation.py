"""The time until a revocation reaches a subscriber, while an earlier one goes to all agents.

A real responder runs on loopback, and this process is both its replica and the subscriber. No other
agent acknowledges anything, so the responder also repeats their notifications.
"""

import asyncio
import socket
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

from msgspec.structs import replace

from bench.lookups import rate, tables
from bench.runner import Run
from bench.samples import Sample
from bench.support import fake_replica
from wgmap.clock import now
from wgmap.identifiers import DEFAULT_TENANT
from wgmap.lisp import codec
from wgmap.lisp.messages import LISP_PORT, MapNotify, MapReply
from wgmap.net.udp import MAX_DATAGRAM, open_socket
from wgmap.protocol import parts
from wgmap_cluster.state.rows import Mapping, Peer, Revocation, Row, tombstone
from wgmap_cluster.stream.messages import Frame

GAP_S = 0.005  # between the two revocations; a round through 1,000 agents takes longer
PAUSE_S = 0.1  # between two pairs
TIMEOUT_S = 60.0
RESPONDER = (str(rate.ADDRESS), rate.PORTS["responder"])


def measure(run: Run) -> Iterator[Sample]:
    """Revoke pairs of peers in a small and in a large fleet."""
    for size in run.size((1000, 100_000), short=(100,)):
        with run.private_network(), run.directory() as directory:
            delays_s = asyncio.run(_revoke_pairs(directory, size, run.size(50, short=2)))
        for delay_s in delays_s:
            yield Sample(f"{size:,} peers", "second revocation", 1e3 * delay_s, "ms")


async def _revoke_pairs(directory: Path, size: int, pairs: int) -> list[float]:
    rows = list(tables.rows(size, with_keys=True))
    peers = {row.number: row for row in rows if isinstance(row, Peer)}
    victims = [row for row in rows if isinstance(row, Mapping)][: 2 * pairs]
    frames = [
        Frame(1 + number, _revocation_rows(number, peers[mapping.peer], mapping))
        for number, mapping in enumerate(victims, 1)
    ]
    delays_s = []
    with ExitStack() as stack:
        subscriber = stack.enter_context(open_socket(tables.FIRST_CLIENT, LISP_PORT))
        async with fake_replica.listening(directory) as links, asyncio.timeout(TIMEOUT_S):
            starting = asyncio.to_thread(stack.enter_context, rate.start_responder(directory))
            started = asyncio.create_task(starting)
            link = await links.get()
            await fake_replica.fill(link, rows, 1, fake_replica.LEASE_S)
            await started
            for second in range(1, len(victims), 2):
                await _subscribe(subscriber, victims[second])
                link.send(frames[second - 1])
                await asyncio.sleep(GAP_S)
                sent_at = now()
                link.send(frames[second])
                await _wait_for_revocation(subscriber, peers[victims[second].peer])
                delays_s.append(now() - sent_at)
                await asyncio.sleep(PAUSE_S)
            await link.close()
    return delays_s


def _revocation_rows(number: int, peer: Peer, mapping: Mapping) -> tuple[Row, ...]:
    revocation = Revocation(
        number, peer.number, DEFAULT_TENANT, peer.spec.prefixes, peer.control_key, peer.id
    )
    return replace(peer, revoked=True), tombstone(mapping), revocation


async def _subscribe(subscriber: socket.socket, mapping: Mapping) -> None:
    address = mapping.prefix[1:]
    subscriber.sendto(tables.request_template()[: -len(address)] + address, RESPONDER)
    while not isinstance(await _receive(subscriber), MapReply):
        pass


async def _wait_for_revocation(subscriber: socket.socket, peer: Peer) -> None:
    while True:
        message = await _receive(subscriber)
        if isinstance(message, MapNotify) and peer.id in {each.peer_id for each in message.records}:
            return


async def _receive(subscriber: socket.socket) -> object:
    """Return the next message, and acknowledge it if it is a notification."""
    reassembly = parts.Reassembly()
    data = None
    while data is None:
        datagram = await asyncio.get_running_loop().sock_recv(subscriber, MAX_DATAGRAM)
        data = reassembly.add(datagram, RESPONDER)
    message = codec.decode(data)
    if isinstance(message, MapNotify):
        for datagram in parts.split(codec.acknowledgement(data)):
            subscriber.sendto(datagram, RESPONDER)
    return message

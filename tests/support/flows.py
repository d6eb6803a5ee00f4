"""UDP flows and TCP transfers between the namespaces of a test bed."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from ipaddress import ip_address

from support.netns import Namespace
from support.waiting import TIMEOUT_S
from wgmap_chaos.workloads.flow import Flow, FlowRecord

PORT = 7777
MEGABYTE = 1 << 20


@asynccontextmanager
async def flow(
    source: Namespace,
    target: Namespace,
    address: str,
    interval_s: float = 0.01,
    late_s: float = 8.0,
) -> AsyncIterator[FlowRecord]:
    """Send datagrams to ``address``, which belongs to ``target``, while the block runs.

    On exit, each outstanding echo is awaited until its datagram is ``late_s`` old.
    """
    destination = ip_address(address)
    rate = 1 / interval_s
    running = Flow(source.name, target.name, destination, rate=rate, port=PORT, linger_s=late_s)
    async with running:
        yield running.record


async def exchange(
    source: Namespace, target: Namespace, address: str, count: int, interval_s: float = 0.01
) -> FlowRecord:
    """Send ``count`` datagrams and wait for the echoes."""
    async with flow(source, target, address, interval_s) as result:
        while len(result.sent) < count:  # noqa: ASYNC110  # counted by a callback
            await asyncio.sleep(interval_s / 4)
    return result


async def transfer(source: Namespace, target: Namespace, address: str, megabytes: int = 1) -> None:
    """Send zeros over a new connection, and wait until all have arrived."""
    size = megabytes * MEGABYTE
    loop = asyncio.get_running_loop()
    kind = socket.AF_INET6 if ":" in address else socket.AF_INET
    with target.entered():
        listener = socket.create_server((address, PORT), family=kind)
    with source.entered():
        client = socket.socket(kind, socket.SOCK_STREAM)
    with listener, client:
        listener.setblocking(False)
        client.setblocking(False)
        accepting = asyncio.create_task(loop.sock_accept(listener))
        async with asyncio.timeout(TIMEOUT_S):
            await loop.sock_connect(client, (address, PORT))
            connection, _ = await accepting
            with connection:
                sending = asyncio.create_task(loop.sock_sendall(client, bytes(size)))
                received = 0
                while received < size:
                    received += len(await loop.sock_recv(connection, 1 << 16))
                await sending

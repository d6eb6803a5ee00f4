"""Traffic between the machines of the site."""

import asyncio
import socket
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import NamedTuple

from packaged.site import Machine, Site
from support.connections import listening
from support.flows import MEGABYTE, flow
from support.waiting import TIMEOUT_S, eventually

PORT = 5003
INTERVAL_S = 0.05
TRAILING_PACKETS = 20  # They show a loss that begins only after an action has returned.


class Connection(NamedTuple):
    client: socket.socket
    server: socket.socket

    def carries_a_megabyte(self) -> bool:
        with ThreadPoolExecutor(1) as sender, self.server.makefile("rb") as stream:
            sender.submit(self.client.sendall, bytes(MEGABYTE))
            return len(stream.read(MEGABYTE)) == MEGABYTE


@contextmanager
def connected(source: Machine, target: Machine, address: str) -> Iterator[Connection]:
    """Connect by TCP as a user without privileges, whom the packet filter trusts less than root."""
    with listening(target.name, address, f"tcp/{PORT}") as listener, source.user_socket() as client:
        listener.settimeout(TIMEOUT_S)
        client.connect((address, PORT))
        with listener.accept()[0] as server:
            server.settimeout(TIMEOUT_S)
            yield Connection(client, server)


def megabyte_arrives(site: Site) -> bool:
    """Return whether a user of web1 can send a megabyte to web2."""
    with connected(site.web1, site.web2, site.web2.overlay_address) as connection:
        return connection.carries_a_megabyte()


async def lost_during(site: Site, action: Callable[[], object]) -> list[int]:
    """Return the sequence numbers of packets between web1 and web2 lost during an action."""
    ends = site.web1.namespace, site.web2.namespace
    async with flow(*ends, site.web2.overlay_address, INTERVAL_S) as record:
        await eventually(lambda: record.returned, "the first echo")
        await asyncio.to_thread(action)
        count = len(record.sent) + TRAILING_PACKETS
        await eventually(lambda: len(record.sent) >= count)
    return record.lost

"""Runs a search for the cluster (``wgmap.protocol.search``) on sockets of its own."""

import asyncio
import os
import socket
from collections.abc import Iterable
from contextlib import ExitStack, suppress

from wgmap.addresses import Endpoint
from wgmap.clock import now
from wgmap.net.udp import FAMILIES
from wgmap.protocol.cluster_key import ClusterKey
from wgmap.protocol.search import QUERY_BYTES, RESEND_S, Found, Search


async def find_cluster(key: ClusterKey, endpoints: Iterable[Endpoint]) -> Found | None:
    """Query control ports for the current map servers; None without an answer. Raises ForkError."""
    search = Search(now(), key, endpoints, os.urandom)
    await _run_search(search)
    return search.result()


async def _run_search(search: Search) -> None:
    """Send a search's queries and pass it the answers, until it is over."""
    loop = asyncio.get_running_loop()
    sockets: dict[int, socket.socket] = {}  # by IP version

    def send(queries: Iterable[tuple[Endpoint, bytes]]) -> None:
        for endpoint, query in queries:
            if udp := sockets.get(endpoint.address.version):
                with suppress(OSError):  # The host has no route to this endpoint.
                    udp.sendto(query, (str(endpoint.address), endpoint.port))

    def on_readable(udp: socket.socket) -> None:
        with suppress(OSError):
            send(search.on_answer(now(), udp.recv(QUERY_BYTES)))

    with ExitStack() as stack:
        for version, family in FAMILIES.items():
            with suppress(OSError):  # The host has no IPv6.
                udp = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
                sockets[version] = stack.enter_context(udp)
                loop.add_reader(udp, on_readable, udp)
                stack.callback(loop.remove_reader, udp)
        while now() < search.ends_at:
            send(search.queries())
            await asyncio.sleep(min(RESEND_S, search.ends_at - now()))

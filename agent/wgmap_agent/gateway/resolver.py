"""The DNS service for devices, at the first address of each pool (ADR 26).

The gateway's table hands the devices' queries to these sockets. For a peer's name, the map servers
are asked on behalf of the source address, which WireGuard has checked. Any other query is relayed
unchanged to the member's own resolver, on port 53 of the same address. That resolver knows no peer,
and gets the queries directly while the agent is stopped or the table's limits are exceeded.
"""

import asyncio
import itertools
import socket
from collections import Counter
from collections.abc import Callable
from contextlib import AsyncExitStack, closing, suppress
from functools import partial
from ipaddress import ip_address

from dns.exception import DNSException
from dns.message import Message, make_response
from dns.rcode import Rcode

from wgmap.addresses import Endpoint, IPAddress
from wgmap.clock import now
from wgmap.limits.limit import Limit, Reserve
from wgmap.limits.token_bucket import Rate
from wgmap.net import rawport, socket_filter, udp
from wgmap.net.errors import named_errors
from wgmap.protocol.dns import DNS_PORT, read_query
from wgmap.wg.keys import PublicKey
from wgmap_agent.core.schedule import BoundedDict
from wgmap_agent.host.names.dns import Asker, Forwarder
from wgmap_agent.host.names.dns_listener import (
    LENGTH_BYTES,
    DnsSockets,
    read_tcp_query,
)

# Queries for peers' names, and queries over TCP, where one packet can hold many. At a map server,
# those of all devices cost half of the member's budget, and its lookups keep the rest.
QUERIES_PER_DEVICE = 5  # a second
DEVICE_BURST = 50
ALL_QUERIES = 150  # a second, and at once
QUIET_RESERVE = 75  # of that burst, for devices that stay within the next two limits
QUIET_QUERIES = 0.5  # a second
QUIET_BURST = 10
MAX_CONNECTIONS = 64  # A further one evicts the oldest.
CONNECTIONS_PER_DEVICE = 4
# dnsmasq has 20 processes for TCP, and one waits up to this long for a silent server, even if its
# client has left. The device's connection must count for as long.
RELAY_TIMEOUT_S = 300.0
MAX_RELAYED = 1 << 14  # unanswered queries; the oldest is forgotten
_ID_BYTES = 2  # at the start of a message (RFC 1035, section 4.1.1)


def query_limit() -> Limit:
    """Return the rate limiter for devices' DNS queries, which a gateway's resolvers share."""
    return Limit(
        each=Rate(per_s=QUERIES_PER_DEVICE, burst=DEVICE_BURST),
        total=Rate(per_s=ALL_QUERIES, burst=ALL_QUERIES),
        reserve=Reserve(QUIET_RESERVE, quiet=Rate(per_s=QUIET_QUERIES, burst=QUIET_BURST)),
    )


class Resolver(DnsSockets):
    """Answers the DNS queries of devices at one endpoint. Invalid queries get no reply."""

    def __init__(
        self,
        endpoint: Endpoint,
        interface: str,
        forwarder: Forwarder,
        limit: Limit,
        device_at: Callable[[IPAddress], PublicKey | None],
        *,
        hides_peers: Callable[[PublicKey], bool] = lambda _: False,
    ) -> None:
        """Create the resolver. ``hides_peers`` tells the devices for which no peer has a name."""
        restrict = partial(socket_filter.bind_to_interface, interface=interface)
        super().__init__(endpoint, restrict, MAX_CONNECTIONS)
        self._address = endpoint.address
        self._upstream = Endpoint(endpoint.address, DNS_PORT)
        self._forwarder = forwarder
        self._limit = limit
        self._device_at = device_at
        self._hides_peers = hides_peers
        self._connections = Counter[PublicKey]()
        self._relay_ids = itertools.count()  # They may be predictable: they never leave this host.
        self._relayed = BoundedDict[bytes, tuple[Endpoint, bytes]](MAX_RELAYED)  # client, its ID

    def _open_senders(self, stack: AsyncExitStack, datagrams: socket.socket) -> None:
        family = datagrams.family
        with named_errors(f"sockets for replies from {self._upstream}"):
            sender = rawport.open_raw(family, DNS_PORT, (), receive_buffer=0)
            self._sender = stack.enter_context(sender)
            relay = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
            stack.enter_context(relay)
            socket_filter.require_loopback(relay)
        self._relay = udp.UdpEndpoint(relay, self._on_relayed_reply)
        self._relay.start()
        stack.callback(self._relay.stop)

    def _asker(self, address: IPAddress) -> Asker | None:
        key = self._device_at(address)
        return None if key is None else Asker(key, address)

    def _admit(self, asker: Asker) -> bool:
        return self._limit.allows(asker.key, now())

    async def _peer_reply(self, query: Message, asker: Asker) -> Message:
        if not self._hides_peers(asker.key):
            return await self._forwarder.answer(query, asker)
        reply = make_response(query, recursion_available=True)
        reply.set_rcode(Rcode.NXDOMAIN)
        return reply

    # UDP

    def _on_datagram(self, data: bytes, source: udp.SocketAddress) -> None:
        client = Endpoint(ip_address(source[0]), source[1])
        try:
            query = read_query(data)
        except (DNSException, ValueError):
            return
        if not self._forwarder.is_ours(query):
            self._relay_query(data, client)
            return
        asker = self._asker(client.address)
        if asker is not None and self._admit(asker):
            self._start_task(self._answer(query, asker, client))

    async def _answer(self, query: Message, asker: Asker, client: Endpoint) -> None:
        with suppress(DNSException, ValueError):
            reply = await self._peer_reply(query, asker)
            self._send(reply.to_wire(), client)

    def _relay_query(self, data: bytes, client: Endpoint) -> None:
        relay_id = (next(self._relay_ids) & 0xFFFF).to_bytes(_ID_BYTES)
        self._relayed[relay_id] = client, data[:_ID_BYTES]
        self._relay.send(relay_id + data[_ID_BYTES:], (str(self._address), DNS_PORT))

    def _on_relayed_reply(self, data: bytes, source: udp.SocketAddress) -> None:
        """Pass the local resolver's DNS reply on to the device that asked.

        It must come from port 53, from which no ordinary user can send.
        """
        if source[1] == DNS_PORT and (relayed := self._relayed.pop(data[:_ID_BYTES], None)):
            client, query_id = relayed
            self._send(query_id + data[_ID_BYTES:], client)

    def _send(self, reply: bytes, client: Endpoint) -> None:
        with suppress(OSError):  # The device asks again.
            rawport.send_from(self._sender, self._upstream, client, reply)

    # TCP

    async def _serve_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        source = writer.get_extra_info("peername")  # None after an early reset
        asker = self._asker(ip_address(source[0])) if source else None
        if asker is None or self._connections[asker.key] >= CONNECTIONS_PER_DEVICE:
            return
        connection = Counter([asker.key])
        self._connections += connection
        try:
            with suppress(DNSException):
                await self._serve_queries(reader, writer, asker)
        finally:
            self._connections -= connection  # This also removes a count of 0.

    async def _serve_queries(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, asker: Asker
    ) -> None:
        """Answer queries in order, until the device is idle, invalid or over the rate limit."""
        admit = partial(self._admit, asker)
        while data := await read_tcp_query(reader, writer, admit):
            query = read_query(data)
            if self._forwarder.is_ours(query):
                reply = await self._peer_reply(query, asker)
                writer.write(reply.to_wire(prepend_length=True))
            else:
                writer.write(await self._relay_over_tcp(data))

    async def _relay_over_tcp(self, query: bytes) -> bytes:
        """Relay a DNS query over TCP; return the reply with its length prefix.

        Raises OSError or EOFError.
        """
        async with asyncio.timeout(RELAY_TIMEOUT_S):
            reader, writer = await asyncio.open_connection(str(self._address), DNS_PORT)
            with closing(writer):
                writer.write(len(query).to_bytes(LENGTH_BYTES) + query)
                prefix = await reader.readexactly(LENGTH_BYTES)
                return prefix + await reader.readexactly(int.from_bytes(prefix))

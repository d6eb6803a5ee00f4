"""The sockets of the name service, and the nftables chains that lead queries to them.

Clients ask port 53, but a socket on that port would keep any other DNS server from binding all
addresses. So the sockets have another port (docs/adr/0018-names.md):

- The host's programs ask 127.0.0.66. ``tproxy`` hands their packets to our sockets unchanged, and
  needs no connection tracking.
- Containers ask the host's overlay address. ``dnat`` changes the port, because a bridge with
  br_netfilter discards the choice of ``tproxy``.

A filter on each socket drops all other packets, so peers and the LAN get no answer even while the
chains are missing.
"""

import asyncio
import re
import socket
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Sequence
from contextlib import AsyncExitStack, suppress
from functools import partial
from ipaddress import IPv4Address
from typing import TypeAlias

from dns.exception import DNSException
from dns.message import Message

from wgmap.addresses import Endpoint, IPAddress
from wgmap.clock import now
from wgmap.daemon.log import Logger
from wgmap.daemon.stream_server import StreamServer
from wgmap.limits.token_bucket import Rate, RateLimiter
from wgmap.net import rawport, socket_filter, udp
from wgmap.net.errors import named_errors
from wgmap.net.nftables.meters import USERS, Meters, PacketRate, Reserve, Senders, addresses
from wgmap.net.nftables.syntax import (
    FAMILIES,
    base_chain,
    chain,
    interfaces,
)
from wgmap.protocol.dns import DNS_PORT, MAX_BYTES, read_query
from wgmap_agent.config import AgentConfig
from wgmap_agent.core.prefixes import first_addresses
from wgmap_agent.host.names.dns import LISTEN

# The limits apply to each listener, so containers cannot use up the host's share. Queries and
# lookups have one budget of 3,000 a second at a map server, and lookups must keep most of it.
MAX_QUERIES_PER_S = 400
# The kernel shares those among users, or containers, by their packets. A burst is a second's worth.
PACKETS_PER_CLIENT = 200  # a second
# Packets beyond a quiet client's rate have a common limit, so the rest is a reserve.
QUIET_PACKETS_PER_S = 10
BUSY_PACKETS_PER_S = 250
# One TCP packet can hold many queries. All but a connection's first leave this much of the burst.
PIPELINING_RESERVE = 300
MAX_PENDING = 256  # concurrent queries over UDP; more are dropped
MAX_CONNECTIONS = 32  # over TCP; a further one evicts the oldest
IDLE_TIMEOUT_S = 10.0  # for the next query of a connection (RFC 7766, section 6.2.3)
# For each direction of a connection. Linux would allow megabytes to a client that never reads.
TCP_BUFFER_BYTES = 16 << 10
UNSENT_TIMEOUT_MS = 10_000  # Then a connection whose client takes no data is dropped.
BATCH_SIZE = 1  # queries per iteration of the event loop: each delays packets by 0.3 ms
CONTAINER_MARK = 0x77676E73  # of packets from containers; arbitrary, and set after all routing
LENGTH_BYTES = 2  # before each message over TCP (RFC 1035, section 4.2.2)
_UDP_GRO = 104  # udp(7)
_LITERAL_NAME = re.compile("[A-Za-z0-9_.=+-]+")  # names of interfaces that nft takes literally
QueryHandler: TypeAlias = Callable[[Message], Awaitable[Message]]
Restriction: TypeAlias = Callable[[socket.socket], None]

log = Logger("agent.names")


def host_addresses(config: AgentConfig) -> list[IPAddress]:
    """Return this host's first overlay address of each IP version. A router may have none."""
    return list(first_addresses(config.agent.prefixes).values())


def listen_addresses(config: AgentConfig) -> list[IPAddress]:
    """Return the addresses at which the agent answers DNS queries."""
    if not config.names.enabled:
        return []
    return [LISTEN, *host_addresses(config)] if config.names.containers else [LISTEN]


def container_bridges(config: AgentConfig, local_interfaces: Iterable[str]) -> list[str]:
    """Return those of the host's interfaces that have containers or virtual machines."""
    return sorted(
        name
        for name in set(local_interfaces)
        if re.fullmatch(config.names.containers, name) and _LITERAL_NAME.fullmatch(name)
    )


def chains(config: AgentConfig, bridges: Collection[str]) -> str:
    """Return the chains that redirect and limit DNS queries. ``bridges`` have containers."""
    if not config.names.enabled:
        return ""
    port = config.names.port
    to_port = "meta l4proto { tcp, udp } th dport"
    from_host = f'iifname "lo" ip daddr {LISTEN} {to_port} {DNS_PORT}'
    for_host = base_chain(
        "names",
        "prerouting",
        "mangle",
        f"{from_host} tproxy ip to {LISTEN}:{port}",
        comment="Redirect the host's DNS queries for overlay names to the agent (tproxy)",
    )
    for_host += _user_chains(port)
    if not bridges:
        return for_host
    from_container = f"iifname {interfaces(*bridges)}"
    translations = []
    for address in host_addresses(config):
        family = FAMILIES[address.version]
        query = f"{from_container} {family} daddr {address} {to_port} {DNS_PORT}"
        translations.append(f"{query} dnat {family} to {Endpoint(address, port)}")
    # A DNS server that has this address keeps its clients, whether it has a socket or is a
    # container whose port was published at the usual priority.
    has_server = f"{to_port} {DNS_PORT} socket transparent 0 return"
    marking = f"{from_container} {to_port} {port} ct status dnat meta mark set {CONTAINER_MARK}"
    return (
        for_host
        + base_chain(
            "container_names",
            "prerouting",
            "dstnat + 10",
            has_server,
            *translations,
            kind="nat",
            comment="DNAT the DNS queries of containers to the agent, unless another"
            " server has the port",
        )
        + base_chain(
            "container_queries",
            "input",
            1000,
            f"{marking} goto containers",
            comment="Rate-limit the DNS queries of each container",
        )
        + _share_chains("containers", addresses())
    )


def _user_chains(port: int) -> str:
    """Return the chains that rate-limit the DNS queries of each local user."""
    query = f"ip daddr {LISTEN} meta l4proto {{ tcp, udp }} th dport {{ {DNS_PORT}, {port} }}"
    return _share_chains("users", USERS) + base_chain(
        "user_queries",
        "output",
        "filter",
        f"{query} goto users",
        comment="Rate-limit the DNS queries of each local user",
    )


def _share_chains(name: str, clients: Sequence[Senders]) -> str:
    """Return the chains that drop a client's DNS queries above its rate limit."""
    each = PacketRate(PACKETS_PER_CLIENT, PACKETS_PER_CLIENT)
    reserve = Reserve(
        quiet=PacketRate(QUIET_PACKETS_PER_S, QUIET_PACKETS_PER_S),
        busy=PacketRate(BUSY_PACKETS_PER_S, BUSY_PACKETS_PER_S),
    )
    meters = Meters()
    limits = meters.limit(name, clients, each=each, reserve=reserve)
    return meters.declarations() + chain(name, *limits)


class DnsSockets(ABC):
    """The UDP and TCP sockets at one endpoint, and the tasks that answer their queries."""

    def __init__(self, endpoint: Endpoint, restrict: Restriction, max_connections: int) -> None:
        """Store the settings of a DNS server's sockets, without opening them yet.

        ``restrict`` is called on each socket to limit who can reach it. Beyond ``max_connections``,
        a new TCP connection evicts the oldest.
        """
        self._endpoint = endpoint
        self._restrict = restrict
        self._max_connections = max_connections
        self._resources: AsyncExitStack | None = None
        self._tasks = set[asyncio.Task[None]]()

    async def open(self) -> None:
        """Open all sockets or none, unless they are open. Raises NetworkError."""
        if self._resources is not None:
            return
        async with AsyncExitStack() as stack:
            with named_errors(f"UDP socket {self._endpoint}"):
                datagrams = self._bind(stack, socket.SOCK_DGRAM)
            with named_errors(f"TCP socket {self._endpoint}"):
                connections = self._bind(stack, socket.SOCK_STREAM)
                connections.listen()
            self._open_senders(stack, datagrams)
            receiver = udp.UdpEndpoint(datagrams, self._on_datagram, BATCH_SIZE)
            receiver.start()
            stack.callback(receiver.stop)
            server = StreamServer(
                self._serve_connection, self._max_connections, MAX_BYTES, log, evicts=True
            )
            await server.start(connections)
            stack.push_async_callback(server.close)
            self._resources = stack.pop_all()

    async def close(self) -> None:
        """Close the sockets and cancel pending queries."""
        if self._resources is not None:
            await self._resources.aclose()
            self._resources = None
        for task in self._tasks:
            task.cancel()

    def _bind(self, stack: AsyncExitStack, kind: socket.SocketKind) -> socket.socket:
        address, port = self._endpoint
        family = udp.FAMILIES[address.version]
        sock = stack.enter_context(socket.socket(family, kind | socket.SOCK_NONBLOCK))
        # ``tproxy`` chooses only transparent sockets. They can also bind an address that is absent.
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_TRANSPARENT, 1)
        if kind == socket.SOCK_STREAM:  # Connections of the last run may be in TIME_WAIT.
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            _limit_buffers(sock)
        self._restrict(sock)
        sock.bind((str(address), port))
        return sock

    def _start_task(self, answering: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(answering)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    @abstractmethod
    def _open_senders(self, stack: AsyncExitStack, datagrams: socket.socket) -> None:
        """Let a subclass open extra sockets for sending UDP replies. Raises NetworkError.

        ``datagrams`` is the socket that receives the queries.
        """

    @abstractmethod
    def _on_datagram(self, data: bytes, source: udp.SocketAddress) -> None:
        """Handle a query over UDP."""

    @abstractmethod
    async def _serve_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Serve a client over TCP."""


class Listener(DnsSockets):
    """Answers DNS for programs or containers at one address. Invalid queries get no reply."""

    def __init__(self, address: IPAddress, port: int, answer: QueryHandler) -> None:
        """Prepare a rate-limited DNS server at an address and port, without opening sockets yet.

        ``answer`` returns the reply to a query, or raises DNSException or ValueError.
        """
        self._is_for_host = address == LISTEN
        restrict = partial(socket_filter.require_mark, mark=CONTAINER_MARK)
        if self._is_for_host:
            restrict = partial(socket_filter.bind_to_interface, interface="lo")
        super().__init__(Endpoint(address, port), restrict, MAX_CONNECTIONS)
        self._answer = answer
        self._limit = RateLimiter(Rate(per_s=MAX_QUERIES_PER_S, burst=MAX_QUERIES_PER_S))

    def _open_senders(self, stack: AsyncExitStack, datagrams: socket.socket) -> None:
        # The chains count a batch of datagrams (UDP_SEGMENT) as one packet, so it must stay one.
        with named_errors(f"UDP_GRO on {self._endpoint}"):
            datagrams.setsockopt(socket.SOL_UDP, _UDP_GRO, 1)
        self._send_reply: Callable[[bytes, udp.SocketAddress], object] = datagrams.sendto
        if self._is_for_host:
            with named_errors(f"raw socket on {LISTEN}"):
                self._send_reply = partial(_send_from_dns_port, _open_raw_sender(stack))

    def _admit_query(self, reserve: int = 0) -> bool:
        """Count a query, and return whether it is within the rate limit."""
        return self._limit.allows(None, now(), reserve=reserve)

    def _on_datagram(self, data: bytes, source: udp.SocketAddress) -> None:
        if len(self._tasks) < MAX_PENDING and self._admit_query():
            self._start_task(self._serve_datagram(data, source))

    async def _serve_datagram(self, data: bytes, client: udp.SocketAddress) -> None:
        with suppress(DNSException, ValueError, OSError):
            reply = await self._answer(read_query(data))
            self._send_reply(reply.to_wire(), client)

    async def _serve_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Answer queries in order, until the client is idle, invalid or over the rate limit."""
        admit = partial(self._admit_query, reserve=0)
        with suppress(DNSException):
            while data := await read_tcp_query(reader, writer, admit):
                admit = partial(self._admit_query, reserve=PIPELINING_RESERVE)
                reply = await self._answer(read_query(data))
                writer.write(reply.to_wire(prepend_length=True))


async def read_tcp_query(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, admit: Callable[[], bool]
) -> bytes | None:
    """Flush the previous reply, and read the next DNS query from a TCP client.

    Returns None if the query is too long, or if ``admit`` refuses it. Raises EOFError or OSError,
    and TimeoutError if the client is idle.
    """
    await asyncio.sleep(0)  # Pipelined queries must not hold up the event loop.
    async with asyncio.timeout(IDLE_TIMEOUT_S):
        await writer.drain()
        length = int.from_bytes(await reader.readexactly(LENGTH_BYTES))
        if length > MAX_BYTES or not admit():
            return None
        return await reader.readexactly(length)


def _limit_buffers(listener: socket.socket) -> None:
    """Bound the memory of a listener's connections, and the time for which closed ones keep it."""
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, TCP_BUFFER_BYTES)
    listener.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, TCP_BUFFER_BYTES)
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, UNSENT_TIMEOUT_MS)


def _open_raw_sender(stack: AsyncExitStack) -> socket.socket:
    """Open a socket that sends from 127.0.0.66 and any port, and receives nothing."""
    sock = stack.enter_context(rawport.open_raw(socket.AF_INET, DNS_PORT, (), receive_buffer=0))
    sock.bind((str(LISTEN), 0))
    return sock


def _send_from_dns_port(sock: socket.socket, reply: bytes, client: udp.SocketAddress) -> None:
    """Send a reply from port 53, which the client queried but no socket of ours has bound."""
    address, port = client
    rawport.send(sock, Endpoint(IPv4Address(address), port), DNS_PORT, reply)

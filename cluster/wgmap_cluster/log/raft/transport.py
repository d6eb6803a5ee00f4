"""TCP connections between Raft servers: one per pair, dialled by the server with the higher name.

This replaces PySyncObj's transport, which listens on every address, has no connect timeout, stops
accepting after one error, keeps reading replaced sockets and takes commands from anyone. Here the
port is bound to the mesh address and interface, and a connection must come from the address of the
member that it names.

A frame is a length (u32, little-endian) followed by that many bytes. The first frame in each
direction is a hello, in msgpack. Later versions may append fields to it, which are ignored:

    ["wgmap-raft", [min version, max version], sender's name, receiver's name, identity]

Two servers connect if their version ranges overlap, which allows rolling upgrades. When you add or
change a message, raise MAX_VERSION and send the message only to servers that support it. Raise
MIN_VERSION once no supported upgrade starts from an older version.

A server that refuses a member tells it why, in a last frame: ``REFUSAL_PREFIX``, then a ``Refusal``
in msgpack. Both ends report it in their status. A malformed hello or a non-member gets no reply.

Memory is bounded. A server that does not read is disconnected at a backlog of four windows and
one frame, and at most 16 connections may wait for their hello.
"""

import asyncio
import contextlib
import ipaddress
import socket
import struct
from typing import Protocol

import msgpack
import msgspec

from wgmap.addresses import Endpoint
from wgmap.daemon import tcp_listener
from wgmap.daemon.log import Logger
from wgmap.net.socket_filter import bind_to_interface
from wgmap_cluster.log.interface import Cause, LogError, Refusal, TemporaryError
from wgmap_cluster.log.raft.library import now
from wgmap_cluster.log.raft.messages import MAX_FRAME_BYTES
from wgmap_cluster.log.raft.settings import Settings
from wgmap_cluster.log.voters import Member

_LOG = Logger("raft")

_LENGTH = struct.Struct("<I")
_TCP_INFO_RTT = struct.Struct("=68xI")  # tcpi_rtt, in microseconds (linux/tcp.h)
_HELLO = "wgmap-raft"
REFUSAL_PREFIX = b"refused:"  # No other frame begins like this: all of them are msgpack arrays.
_REFUSAL_SHOWN_S = 5.0  # A lasting refusal is repeated with every connection attempt.
MIN_VERSION = 2
MAX_VERSION = 2
_MAX_UNIDENTIFIED = 16  # connections that have not sent their hello
_MAX_HELLO_BYTES = 1024
_MAX_BACKLOG_WINDOWS = 4
_NO_WRITE_LIMIT = 2**30
_BIND_TIMEOUT_S = 5.0
_BIND_RETRY_S = 0.1


class NotAdmittedError(Exception):
    """Another Raft server's connection is refused, for a reason that is sent back to it."""

    def __init__(self, cause: Cause, server: str) -> None:
        super().__init__(f"{server}: {cause.value}")
        self.refusal = Refusal(cause, server)


class TransportUser(Protocol):
    """The callbacks through which a transport reaches the log."""

    def identity(self) -> bytes:
        """Return this server's identity for the hello: its disk ID and cluster ID."""

    def admit(self, name: str, identity: bytes) -> bool:
        """Return whether ``name`` may connect now. Raises NotAdmittedError for a wrong identity."""

    def on_removed(self) -> None:
        """Handle the leader's notice that this server was removed from the cluster."""

    def on_frame(self, name: str, frame: bytes) -> None:
        """Handle a frame from a server."""

    def on_connection_change(self, name: str) -> None:
        """Handle the opening or closing of the connection to a server."""


class Transport:
    """Carries frames to other servers. Frames may be lost, but keep their order on a connection.

    This base class has no port and no connections. A single server without a mesh uses it as it is.
    """

    async def start(self) -> None:
        """Start listening and dialling. Raises LogError if the address cannot be bound."""

    async def stop(self) -> None:
        """Close the port and all connections."""

    def check(self, timeout_s: float) -> None:
        """Close connections that were silent for ``timeout_s``. Call this a few times a second."""

    def send(self, name: str, frame: bytes) -> None:
        """Buffer a frame until ``flush``, or drop it if the server is not connected."""

    def flush(self) -> None:
        """Write the buffered frames to their sockets."""

    def connected(self, name: str) -> bool:  # noqa: ARG002
        """Return whether the server ``name`` is connected."""
        return False

    def backlog(self, name: str) -> int:  # noqa: ARG002
        """Return the number of bytes that wait to be sent to the server ``name``."""
        return 0

    def round_trip_s(self, name: str) -> float:  # noqa: ARG002
        """Return the network's round-trip time to the server ``name``, or 0 if it is unknown."""
        return 0.0

    def drop(self, name: str, reason: str) -> None:
        """Close a connection after a protocol error. It is dialled again later."""

    def dismiss(self, name: str) -> None:
        """Tell the server ``name``, if it is connected, that it was removed, and disconnect it."""

    def refusal(self, name: str) -> Refusal | None:  # noqa: ARG002
        """Return why this server or the server ``name`` refuses their connection, or None."""
        return None

    def set_members(self, members: tuple[Member, ...]) -> None:
        """Keep connections to exactly these servers."""


class _Connection(asyncio.Protocol):
    """One TCP connection, split into frames.

    ``dialled`` names the server that was dialled, and is None for an incoming connection. ``peer``
    names the other server once its hello is accepted.
    """

    def __init__(self, owner: "MeshTransport", dialled: str | None) -> None:
        self._owner = owner
        self.dialled = dialled
        self.peer: str | None = None
        self.is_refused = False  # If set, all input is ignored.
        self.closed = asyncio.Event()
        self.last_read = now()
        self.round_trip_s = 0.0
        self._transport: asyncio.Transport | None = None
        self._buffer = bytearray()
        self._out: list[bytes] = []
        self._out_bytes = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        if not isinstance(transport, asyncio.Transport):
            raise TypeError(transport)
        self._transport = transport
        transport.set_write_buffer_limits(high=_NO_WRITE_LIMIT)  # MeshTransport.send has the limit.
        self._owner.on_connection_made(self)

    def remote_address(self) -> str:
        """Return the IP address of the other end, or "" if it is unknown."""
        name = None if self._transport is None else self._transport.get_extra_info("peername")
        return "" if name is None else str(name[0])

    def measure_round_trip(self) -> None:
        """Read TCP's smoothed round-trip time (RFC 6298), which no fsync delays."""
        if self._transport is None:
            return
        sock = self._transport.get_extra_info("socket")
        with contextlib.suppress(OSError):  # The socket may have just been closed.
            tcp_info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO_RTT.size)
            (round_trip_us,) = _TCP_INFO_RTT.unpack(tcp_info)
            self.round_trip_s = round_trip_us / 1e6

    def data_received(self, data: bytes) -> None:
        if not self.is_refused:
            self.last_read = now()
            self._buffer += data
            self._deliver_frames()

    def _deliver_frames(self) -> None:
        start = 0
        while not self.is_refused and len(self._buffer) - start >= _LENGTH.size:
            (length,) = _LENGTH.unpack_from(self._buffer, start)
            if length > (_MAX_HELLO_BYTES if self.peer is None else MAX_FRAME_BYTES):
                self.abort(f"a frame of {length} bytes")
                return
            end = start + _LENGTH.size + length
            if end > len(self._buffer):
                break
            self._owner.on_frame(self, bytes(self._buffer[start + _LENGTH.size : end]))
            start = end
        del self._buffer[:start]

    def send(self, frame: bytes) -> None:
        """Buffer a frame until the next flush."""
        self._out += (_LENGTH.pack(len(frame)), frame)
        self._out_bytes += len(frame)

    def flush(self) -> None:
        """Write all buffered frames in one call."""
        if self._out and self._transport is not None and not self._transport.is_closing():
            self._transport.write(b"".join(self._out))
        self._out.clear()
        self._out_bytes = 0

    def backlog(self) -> int:
        """Return the number of bytes that the kernel has not accepted yet."""
        waiting = 0 if self._transport is None else self._transport.get_write_buffer_size()
        return waiting + self._out_bytes

    def abort(self, reason: str) -> None:
        """Close at once. Unsent data is dropped, and no further frame is delivered."""
        _LOG.debug("connection closed", server=self.peer or self.remote_address(), reason=reason)
        self._owner.on_connection_lost(self)
        if self._transport is not None:
            self._transport.abort()

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002
        self._owner.on_connection_lost(self)
        self.closed.set()


class MeshTransport(Transport):
    """The real transport of the server ``own``. Use it only on the event loop that started it."""

    def __init__(
        self, own: Member, settings: Settings, bind_device: str | None, user: TransportUser
    ) -> None:
        self._own = own
        self._settings = settings
        self._device = bind_device
        self._user = user
        self._endpoint = parse_address(own)
        self._members: dict[str, Member] = {}
        self._connections: dict[str, _Connection] = {}
        self._unidentified: set[_Connection] = set()
        self._refusals: dict[str, tuple[Refusal, float]] = {}  # with their times, by member
        self._dialling: dict[str, asyncio.Task[None]] = {}
        self._server: asyncio.Server | None = None
        self._running = False
        self._interface_index: int | None = None
        self._relistening: asyncio.Task[None] | None = None

    async def start(self) -> None:
        """Start listening and dialling. Raises LogError if the address cannot be bound."""
        await self._listen()
        self._running = True
        self._dial_missing()

    async def _listen(self) -> None:
        listener = await self._bind_with_retry()
        self._interface_index = self._current_device_index()
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(
            lambda: _Connection(self, None),
            sock=listener,
            backlog=tcp_listener.ACCEPT_BATCH,
            start_serving=False,  # Store the server first, so that a concurrent stop() closes it.
        )
        await self._server.start_serving()
        tcp_listener.set_backlog(self._server.sockets)

    async def _bind_with_retry(self) -> socket.socket:
        """Return a listening socket. After a boot, the address may appear after this process."""
        deadline = now() + _BIND_TIMEOUT_S
        while True:
            try:
                return self._listener()
            except LogError:
                if now() >= deadline:
                    raise
            await asyncio.sleep(_BIND_RETRY_S)

    def _current_device_index(self) -> int | None:
        """Return the index of the bound interface; None if it is missing or not configured."""
        try:
            return None if self._device is None else socket.if_nametoindex(self._device)
        except OSError:
            return None

    def _rebind_if_recreated(self) -> None:
        """Listen again if the interface was recreated: sockets stay bound to the old index."""
        index = self._current_device_index()
        if index in (None, self._interface_index) or self._relistening is not None:
            return
        _LOG.warning(f"{self._device} was recreated; listening again")
        if self._server is not None:
            self._server.close()
        for connection in [*self._connections.values(), *self._unidentified]:
            connection.abort("the device is gone")
        self._relistening = asyncio.ensure_future(self._relisten())

    async def _relisten(self) -> None:
        try:
            await self._listen()
        except (LogError, OSError) as error:
            _LOG.warning("cannot listen; trying again", reason=error)
        self._relistening = None

    def _listener(self) -> socket.socket:
        sock = self._socket()
        try:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.bind((str(self._endpoint.address), self._endpoint.port))
            sock.listen(_MAX_UNIDENTIFIED)
        except OSError as error:
            sock.close()
            msg = f"cannot listen on {self._own.address}: {error.strerror}"
            raise TemporaryError(msg) from error
        return sock

    def _socket(self) -> socket.socket:
        family = socket.AF_INET if self._endpoint.address.version == 4 else socket.AF_INET6
        sock = socket.socket(family, socket.SOCK_STREAM)
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        try:
            if self._device is not None:
                bind_to_interface(sock, self._device)
        except OSError as error:
            sock.close()
            msg = f"cannot bind to {self._device}: {error.strerror}"
            raise TemporaryError(msg) from error
        return sock

    async def stop(self) -> None:
        """Close the port and all connections, and wait until they are closed."""
        self._running = False
        tasks = [*self._dialling.values()]
        if self._relistening is not None:
            tasks.append(self._relistening)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        self._dialling.clear()
        if self._server is not None:
            await tcp_listener.close(self._server)
        connections = [*self._connections.values(), *self._unidentified]
        for connection in connections:
            connection.abort("stopping")
        await asyncio.gather(*(connection.closed.wait() for connection in connections))

    def send(self, name: str, frame: bytes) -> None:
        """Buffer a frame until ``flush``. Disconnect a server whose backlog is too large."""
        connection = self._connections.get(name)
        if connection is None:
            return
        connection.send(frame)
        max_backlog = _MAX_BACKLOG_WINDOWS * self._settings.window_bytes + MAX_FRAME_BYTES
        if connection.backlog() > max_backlog:
            connection.abort("the server does not read")

    def flush(self) -> None:
        """Write the buffered frames to their sockets."""
        for connection in self._connections.values():
            connection.flush()

    def connected(self, name: str) -> bool:
        """Return whether the server ``name`` is connected, with an accepted hello."""
        return name in self._connections

    def drop(self, name: str, reason: str) -> None:
        """Close a connection after a protocol error. It is dialled again later."""
        connection = self._connections.get(name)
        if connection is not None:
            connection.abort(reason)

    def dismiss(self, name: str) -> None:
        """Tell the server ``name``, if it is connected, that it was removed, and disconnect it."""
        connection = self._connections.get(name)
        if connection is not None:
            self._refuse(connection, Refusal(Cause.REMOVED, name))

    def refusal(self, name: str) -> Refusal | None:
        """Return why this server or the server ``name`` refuses their connection, or None."""
        if name not in self._refusals:
            return None
        refusal, time = self._refusals[name]
        return refusal if now() - time < _REFUSAL_SHOWN_S else None

    def backlog(self, name: str) -> int:
        """Return the number of bytes that wait to be sent to the server ``name``."""
        connection = self._connections.get(name)
        return 0 if connection is None else connection.backlog()

    def round_trip_s(self, name: str) -> float:
        """Return the round-trip time to the server ``name`` at the last ``check``, or 0."""
        connection = self._connections.get(name)
        return 0.0 if connection is None else connection.round_trip_s

    def set_members(self, members: tuple[Member, ...]) -> None:
        """Keep connections to exactly these servers. A changed address closes the connection."""
        before = self._members
        self._members = {member.name: member for member in members if member.name != self._own.name}
        for name, connection in list(self._connections.items()):
            if self._members.get(name) != before.get(name):
                connection.abort("no longer a server")
        for name in [name for name in self._dialling if self._members.get(name) != before[name]]:
            self._dialling.pop(name).cancel()
        self._dial_missing()

    def check(self, timeout_s: float) -> None:
        """Close silent connections, measure round trips, and follow a recreated interface."""
        self._rebind_if_recreated()
        time = now()
        for connection in list(self._connections.values()):
            connection.measure_round_trip()
            if time - connection.last_read > timeout_s:
                connection.abort("unresponsive")
        for connection in list(self._unidentified):
            if time - connection.last_read > self._settings.connect_timeout_s:
                connection.abort("no hello")

    # Dialling.
    def _dial_missing(self) -> None:
        if not self._running:
            return
        for name, member in self._members.items():
            if self._own.name > name and name not in self._dialling:
                self._dialling[name] = asyncio.ensure_future(self._dial(member))

    async def _dial(self, member: Member) -> None:
        """Keep a connection to ``member`` open, redialling whenever it closes."""
        while self._running:
            # A LogError means that the interface is missing at the moment.
            with contextlib.suppress(OSError, TimeoutError, LogError):
                async with asyncio.timeout(self._settings.connect_timeout_s):
                    connection = await self._connect(member)
                await connection.closed.wait()
            await asyncio.sleep(self._settings.retry_s)

    async def _connect(self, member: Member) -> _Connection:
        loop = asyncio.get_running_loop()
        endpoint = parse_address(member)
        sock = self._socket()
        try:
            sock.bind((str(self._endpoint.address), 0))  # The other server checks this address.
            await loop.sock_connect(sock, (str(endpoint.address), endpoint.port))
            _, connection = await loop.create_connection(
                lambda: _Connection(self, member.name), sock=sock
            )
        except BaseException:
            sock.close()
            raise
        self._send_hello(connection, member.name)
        return connection

    def _send_hello(self, connection: _Connection, receiver: str) -> None:
        versions = [MIN_VERSION, MAX_VERSION]
        hello = [_HELLO, versions, self._own.name, receiver, self._user.identity()]
        connection.send(msgpack.packb(hello))
        connection.flush()

    # Callbacks from _Connection.
    def on_connection_made(self, connection: _Connection) -> None:
        """Start waiting for the hello of a new connection."""
        self._unidentified.add(connection)
        if len(self._unidentified) > _MAX_UNIDENTIFIED:
            connection.abort("too many unknown connections")

    def on_connection_lost(self, connection: _Connection) -> None:
        """Forget a closed or aborted connection. Idempotent."""
        self._unidentified.discard(connection)
        name = connection.peer
        connection.peer = None
        if name is not None and self._connections.get(name) is connection:
            del self._connections[name]
            self._user.on_connection_change(name)

    def on_frame(self, connection: _Connection, frame: bytes) -> None:
        """Pass a complete frame to the log, or handle it as the connection's hello."""
        if frame.startswith(REFUSAL_PREFIX):
            self._on_refusal(connection, frame)
        elif connection.peer is not None:
            # An accepted hello does not end a refusal, because the other end may still refuse ours.
            self._refusals.pop(connection.peer, None)
            self._user.on_frame(connection.peer, frame)
        elif connection in self._unidentified:
            self._on_hello(connection, frame)

    def _refuse(self, connection: _Connection, refusal: Refusal) -> None:
        """Send a refusal, and leave it to the other end or to ``check`` to close the connection.

        Closing it here could cause a TCP reset, with which the other end may lose the frame.
        """
        connection.send(REFUSAL_PREFIX + msgspec.msgpack.encode(refusal))
        connection.flush()
        connection.is_refused = True
        connection.last_read = now()
        self.on_connection_lost(connection)
        self._unidentified.add(connection)

    def _on_refusal(self, connection: _Connection, frame: bytes) -> None:
        """Close the connection, and record the refusal if its sender is known to be a member."""
        was_admitted = connection.peer is not None
        name = connection.peer or connection.dialled
        connection.abort("refused")
        try:
            refusal = msgspec.msgpack.decode(frame.removeprefix(REFUSAL_PREFIX), type=Refusal)
        except msgspec.DecodeError:
            return
        if name is None or refusal.server not in (name, self._own.name):
            return
        if refusal.cause is not Cause.REMOVED:
            self._refusals[name] = (refusal, now())
        elif was_admitted and refusal.server == self._own.name:
            self._user.on_removed()

    def _on_hello(self, connection: _Connection, frame: bytes) -> None:
        hello = self._verify_hello(connection, frame)
        if hello is None:
            connection.abort("not a configured server")
            return
        name, versions, identity = hello
        try:
            self._check_versions(name, *versions)
            if not self._user.admit(name, identity):
                connection.abort("stopping")
                return
        except NotAdmittedError as error:
            self._refusals[name] = (error.refusal, now())
            self._refuse(connection, error.refusal)
            return
        self._unidentified.discard(connection)
        replaced = self._connections.get(name)
        if replaced is not None:
            replaced.abort("replaced")  # Frames of the old connection must not arrive any more.
        connection.peer = name
        self._connections[name] = connection
        if connection.dialled is None:
            self._send_hello(connection, name)
        self._user.on_connection_change(name)

    def _verify_hello(
        self, connection: _Connection, frame: bytes
    ) -> tuple[str, tuple[int, int], bytes] | None:
        """Return a hello's name, versions and identity; None if invalid or from a non-member."""
        try:
            magic, versions, name, receiver, identity, *_ = msgpack.unpackb(frame)
        except (ValueError, TypeError, msgpack.UnpackException):
            return None
        member = self._members.get(name) if isinstance(name, str) else None
        if member is None or magic != _HELLO or receiver != self._own.name:
            return None
        remote = ipaddress.ip_address(connection.remote_address().partition("%")[0])
        if remote != parse_address(member).address or name != (connection.dialled or name):
            return None
        match versions, identity:
            case [int(oldest), int(newest)], bytes():
                return member.name, (oldest, newest), identity
            case _:
                return None

    def _check_versions(self, name: str, oldest: int, newest: int) -> None:
        """Raise NotAdmittedError unless the version range of ``name`` overlaps this server's."""
        if oldest <= MAX_VERSION and newest >= MIN_VERSION:
            return
        _LOG.error(
            f"{name} uses an incompatible protocol version",
            detail=f"it supports {oldest} to {newest}, this server {MIN_VERSION} to {MAX_VERSION}",
        )
        raise NotAdmittedError(Cause.TOO_OLD, name if newest < MIN_VERSION else self._own.name)


def parse_address(member: Member) -> Endpoint:
    """Parse a member's address. Raises LogError unless it is an IP address with a port."""
    try:
        return Endpoint.parse(member.address)
    except ValueError as error:
        msg = f"{member.name}: {member.address!r} is not ADDRESS:PORT ({error})"
        raise LogError(msg) from error

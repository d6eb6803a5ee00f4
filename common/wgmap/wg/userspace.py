"""Client of wireguard-go's UAPI socket: the userspace implementation of ``WireGuardInterface``.

``uapi`` encodes the messages, and ``process`` starts and stops wireguard-go.
"""

import asyncio
import contextlib
import errno
import os
import select
import socket
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from wgmap.net import socket_tables, unix
from wgmap.net.errors import NetworkError
from wgmap.wg import uapi
from wgmap.wg.interface import InterfaceConfig, InterfaceState, PeerState, WireGuardError

SOCKETS = Path("/var/run/wireguard")
MAX_PEERS = 65_536  # of one interface: MaxPeers in wireguard-go
REQUEST_TIMEOUT_S = 30.0  # An interface with 10,000 peers answers within a second.
# Larger replies are parsed in a thread, or thousands of peers would stall the event loop.
MAX_INLINE_STATE_BYTES = 128 * 1024
MAX_INLINE_DUMP_BYTES = 1 << 20
FIRST_RECEIVE_BYTES = 64 * 1024
NEXT_RECEIVE_BYTES = 256 * 1024  # for the rest of a long reply: all that a unix socket holds
# A request up to this size is sent synchronously, and the event loop blocks this long for a reply.
MAX_SYNC_REQUEST_BYTES = 4096
SYNC_TIMEOUT_MS = 2
CONNECTION_LOST = (ConnectionError, asyncio.IncompleteReadError, FileNotFoundError)


def socket_path(interface: str) -> Path:
    """Return the path of the UAPI socket of an interface."""
    return SOCKETS / f"{interface}.sock"


class Connection:
    """A persistent connection to one wireguard-go process."""

    def __init__(self, sock: socket.socket, pid: int) -> None:
        self._socket = sock
        self._poll = select.poll()
        self._poll.register(sock, select.POLLIN)
        # After ``ask_now`` has timed out: the part of the reply that has arrived so far, and
        # later the complete reply, until its caller fetches it.
        self._partial_reply: bytearray | None = None
        self._late_reply: bytearray | None = None
        self.pid = pid

    @classmethod
    def open(cls, interface: str) -> "Connection":
        """Connect to the process of an interface. Raises OSError."""
        sock = unix.connect(socket_path(interface), 0)
        try:
            # These are the credentials of the process that called listen(), so we need neither a
            # pid file nor a process name.
            pid = unix.peer_credentials(sock).pid
        except BaseException:
            sock.close()
            raise
        return cls(sock, pid)

    def ask_now(self, request: bytes) -> bytes | None:
        """Send a request and block briefly for its reply.

        Returns None after SYNC_TIMEOUT_MS; ``wait_for_late_reply`` then gets the reply. Most
        changes take under 0.3 ms, which is less than an iteration of the event loop, and this is on
        the path of every first packet. Raises OSError if the request must be sent again.
        """
        is_busy = self._partial_reply is not None or self._late_reply is not None
        if is_busy or len(request) > MAX_SYNC_REQUEST_BYTES:
            raise BlockingIOError(errno.EAGAIN, os.strerror(errno.EAGAIN))
        if self._socket.send(request) != len(request):
            self.close()
            raise ConnectionResetError(errno.ECONNRESET, "only part of a request was sent")
        self._poll.poll(SYNC_TIMEOUT_MS)
        data = b""
        with contextlib.suppress(BlockingIOError):
            data = self._socket.recv(FIRST_RECEIVE_BYTES)
            if not data:
                self.close()
                raise ConnectionResetError(errno.ECONNRESET, "wireguard-go closed the connection")
        if data.endswith(uapi.END):
            return data
        self._partial_reply = bytearray(data)
        return None

    async def wait_for_late_reply(self, *, take: bool) -> bytearray | None:
        """Finish reading a reply that ``ask_now`` stopped waiting for, to free the connection.

        With ``take`` the reply is returned, if there is one. Otherwise it is kept for the caller
        that sent the request. Raises OSError or IncompleteReadError.
        """
        if self._partial_reply is not None:
            try:
                self._late_reply = await self._receive(self._partial_reply)
            except BaseException:
                self.close()
                raise
            self._partial_reply = None
        if not take:
            return None
        reply = self._late_reply
        self._late_reply = None
        return reply

    async def ask(self, request: bytes) -> bytearray:
        """Send a request and return its reply. Raises OSError or IncompleteReadError."""
        if self._socket.fileno() < 0:
            raise ConnectionResetError(errno.ECONNRESET, "the connection was dropped")
        try:
            await asyncio.get_running_loop().sock_sendall(self._socket, request)
            return await self._receive(bytearray())
        except BaseException:
            # This includes cancellation: a late reply would be mistaken for the next request's.
            self.close()
            raise

    async def _receive(self, reply: bytearray) -> bytearray:
        loop = asyncio.get_running_loop()
        while not reply.endswith(uapi.END):
            size = NEXT_RECEIVE_BYTES if reply else FIRST_RECEIVE_BYTES
            data = await loop.sock_recv(self._socket, size)
            if not data:
                raise asyncio.IncompleteReadError(bytes(reply), None)
            reply += data
            if len(reply) > uapi.MAX_ANSWER_BYTES:
                raise OSError(errno.EMSGSIZE, os.strerror(errno.EMSGSIZE))
            if len(reply) > NEXT_RECEIVE_BYTES:
                await asyncio.sleep(0)  # The next part may always be ready at once.
        return reply  # A copy of a large interface's reply would stall the event loop.

    def close(self) -> None:
        """Close the connection at once. A request without a reply must be sent again."""
        self._partial_reply = None
        if self._socket.fileno() < 0:
            return
        loop = asyncio.get_running_loop()
        # The event loop must forget the descriptor before its number is reused.
        loop.remove_reader(self._socket)
        loop.remove_writer(self._socket)
        self._socket.close()


class UserspaceInterface:
    """An interface of a running wireguard-go process. Requests are sent one at a time."""

    def __init__(self, name: str, connection: Connection) -> None:
        self._name = name
        self._connection = connection
        self._pid = connection.pid
        self._lock = asyncio.Lock()
        self._closed = False
        self._peer_cache: dict[int, PeerState] = {}  # see ``uapi.parse_state``

    @property
    def name(self) -> str:
        """The interface's name."""
        return self._name

    @property
    def carrier_pid(self) -> int:
        """The pid of the wireguard-go process."""
        return self._pid

    async def configure(self, config: InterfaceConfig) -> None:
        """Apply a change. Raises WireGuardError, with EINVAL if wireguard-go refuses it."""
        if config.listen_port:
            await self._check_port(config.listen_port)
        with _uapi_errors(self._name):
            self._check_reply(await self._ask(uapi.encode(config)))

    async def _check_port(self, port: int) -> None:
        """Raise WireGuardError if another socket has a UDP port.

        While its link is down, wireguard-go accepts any port. If it cannot bind the port later, it
        reports nothing and stays down, even after the port has become free.
        """
        try:
            is_bound = socket_tables.is_udp_port_bound(port)
        except NetworkError as error:
            if error.errno == errno.ENOENT:
                return  # The kernel lacks udp_diag, which WireGuard itself does not need.
            raise WireGuardError(self._name, error.errno, "cannot list the sockets") from error
        if is_bound and (await self.read()).listen_port != port:
            raise WireGuardError(self._name, errno.EADDRINUSE, f"cannot listen on port {port}")

    def begin(self, config: InterfaceConfig) -> Awaitable[None] | None:
        """Apply a change, synchronously if possible. See ``WireGuardInterface.begin``."""
        if self._closed or self._lock.locked() or config.listen_port:
            return self.configure(config)
        with _uapi_errors(self._name):
            request = uapi.encode(config)
            try:
                reply = self._connection.ask_now(request)
            except OSError:
                return self.configure(config)  # It reconnects if necessary.
            if reply is None:
                return self._finish(request)
            self._check_reply(reply)
        return None

    async def _finish(self, request: bytes) -> None:
        with _uapi_errors(self._name):
            self._check_reply(await self._ask(request, was_sent=True))

    def _check_reply(self, reply: bytes | bytearray) -> None:
        code = uapi.parse_errno(reply)
        if code:
            raise WireGuardError(self._name, code, "the change was refused")

    async def read(self) -> InterfaceState:
        """Return the interface's settings and all its peers. Raises WireGuardError."""
        with _uapi_errors(self._name):
            reply = await self._ask(uapi.GET)
            if len(reply) <= MAX_INLINE_STATE_BYTES:
                return uapi.parse_state(self._name, reply, self._peer_cache)
            return await asyncio.to_thread(uapi.parse_state, self._name, reply, self._peer_cache)

    async def read_settings(self) -> InterfaceState:
        """Return the interface's key, port and fwmark, without peers. Raises WireGuardError."""
        return replace(await self.read(), peers={})

    async def dump(self) -> uapi.UapiDump:
        """Return a snapshot of all peers that parses each only on demand. Raises WireGuardError."""
        with _uapi_errors(self._name):
            reply = await self._ask(uapi.GET)
            if len(reply) <= MAX_INLINE_DUMP_BYTES:
                return uapi.parse_dump(self._name, reply)
            return await asyncio.to_thread(uapi.parse_dump, self._name, reply)

    async def close(self) -> None:
        """Close the connection to wireguard-go. The interface and its tunnels stay up."""
        self._closed = True
        self._connection.close()

    async def _ask(self, request: bytes, *, was_sent: bool = False) -> bytearray:
        """Send a request to wireguard-go, unless it ``was_sent``, and return the reply."""
        async with self._lock:
            if self._closed:
                raise WireGuardError(self._name, errno.EBADF, "the device was closed")
            try:
                async with asyncio.timeout(REQUEST_TIMEOUT_S):
                    return await self._ask_with_retry(request, was_sent=was_sent)
            except TimeoutError as error:
                raise WireGuardError(self._name, errno.ETIMEDOUT, "no answer") from error
            except OSError as error:
                raise WireGuardError(self._name, error.errno or errno.EIO, "no answer") from error

    async def _ask_with_retry(self, request: bytes, *, was_sent: bool) -> bytearray:
        """Retry once on a new connection if the first breaks. All requests are idempotent."""
        try:
            reply = await self._connection.wait_for_late_reply(take=was_sent)
            return await self._connection.ask(request) if reply is None else reply
        except CONNECTION_LOST:
            self._reconnect()
        try:
            return await self._connection.ask(request)
        except asyncio.IncompleteReadError as error:
            reason = "wireguard-go closed the connection"
            raise WireGuardError(self._name, errno.ECONNRESET, reason) from error

    def _reconnect(self) -> None:
        try:
            self._connection = Connection.open(self._name)
        except OSError as error:
            raise WireGuardError(self._name, errno.ENODEV, "its process is gone") from error
        if self._connection.pid != self._pid:
            # A new process has an empty interface. Applying a single change to it would look like
            # success, so the caller must open the interface again and apply everything.
            self._connection.close()
            raise WireGuardError(self._name, errno.ENODEV, "its process was replaced")


@contextmanager
def _uapi_errors(interface: str) -> Iterator[None]:
    try:
        yield
    except uapi.UapiError as error:
        raise WireGuardError(interface, errno.EPROTO, str(error)) from error

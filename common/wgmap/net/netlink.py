"""Netlink framing (netlink(7)): messages, attributes and sockets.

``wgmap.wg.genl`` and the modules for nftables build on this, because pyroute2 is too slow for the
path of a first packet. Constants have the names of linux/netlink.h.
"""

import errno
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple, TypeAlias

from wgmap.net.buffers import set_send_buffer
from wgmap.net.errors import NetworkError

NETLINK_SOCK_DIAG = 4
NETLINK_NETFILTER = 12
NETLINK_GENERIC = 16
NFTABLES_GROUP = 1 << 6  # NFNLGRP_NFTABLES of linux/netfilter/nfnetlink.h, as a mask

SOL_NETLINK = 270
NETLINK_CAP_ACK = 10
NETLINK_GET_STRICT_CHK = 12

NLMSG_ERROR = 2
NLMSG_DONE = 3

NLM_F_REQUEST = 0x1
NLM_F_ACK = 0x4
NLM_F_DUMP_INTR = 0x10  # the table changed during a dump, so entries may be missing
NLM_F_DUMP = 0x300
NLM_F_EXCL = 0x200
NLM_F_CREATE = 0x400
NLM_F_APPEND = 0x800

NLA_F_NESTED = 0x8000
NLA_TYPE_MASK = 0x3FFF

RECEIVE_BYTES = 64 * 1024
MAX_DUMP_ATTEMPTS = 5

_MESSAGE_HEADER = struct.Struct("=IHHII")  # nlmsghdr: length, type, flags, sequence, port
_SEQUENCE_START = 8  # offsets in nlmsghdr
_SEQUENCE_END = 12
_ATTRIBUTE_HEADER = struct.Struct("=HH")  # nlattr: length, type
_ERROR_CODE = struct.Struct("=i")
_U32 = struct.Struct("=I")
_SEND_OVERHEAD = 32  # bytes of the send buffer that netlink_sendmsg() denies to a datagram
_ALIGNMENT = 4  # messages and attributes are padded to a multiple of this many bytes

Attributes: TypeAlias = dict[int, bytes]  # the values of a message's attributes, by type


class FormatError(NetworkError):
    """Bytes are not valid netlink, or a value cannot be encoded in it (EPROTO)."""

    def __init__(self, reason: str) -> None:
        self.reason = reason
        super().__init__(reason, errno.EPROTO)


class Frame(NamedTuple):
    """One netlink message: the fields of its nlmsghdr, and the bytes after it."""

    kind: int  # nlmsg_type
    flags: int
    sequence: int
    port: int  # in an event: the socket whose request caused it
    body: bytes

    def error_code(self) -> int | None:
        """Return the errno that ends a request (0: success), or None for a message with data.

        Raises FormatError.
        """
        if self.kind not in {NLMSG_ERROR, NLMSG_DONE}:
            return None
        if self.kind == NLMSG_DONE and not self.body:
            return 0
        if len(self.body) < _ERROR_CODE.size:
            raise FormatError("truncated error code")
        negative_errno: int = _ERROR_CODE.unpack_from(self.body)[0]
        return -negative_errno


def parse_frames(datagram: bytes) -> Iterator[Frame]:
    """Yield the messages of a datagram. Raises FormatError."""
    header_size = _MESSAGE_HEADER.size
    size = len(datagram)
    offset = 0
    while offset < size:
        if offset + header_size > size:
            raise FormatError("truncated message header")
        length, kind, flags, sequence, port = _MESSAGE_HEADER.unpack_from(datagram, offset)
        end = offset + length
        if length < header_size or end > size:
            raise FormatError("invalid message length")
        yield Frame(kind, flags, sequence, port, datagram[offset + header_size : end])
        offset = end + -length % _ALIGNMENT


def iter_attributes(data: bytes, offset: int = 0) -> Iterator[tuple[int, bytes]]:
    """Yield type and value of each attribute from ``offset`` on, in order. Raises FormatError."""
    header_size = _ATTRIBUTE_HEADER.size
    unpack_header = _ATTRIBUTE_HEADER.unpack_from
    size = len(data)
    while offset + header_size <= size:
        length, kind = unpack_header(data, offset)
        end = offset + length
        if length < header_size or end > size:
            raise FormatError("invalid attribute length")
        yield kind & NLA_TYPE_MASK, data[offset + header_size : end]
        offset = end + -length % _ALIGNMENT


def parse_attributes(data: bytes, offset: int = 0) -> Attributes:
    """Return the attributes from ``offset`` on. Raises FormatError."""
    return dict(iter_attributes(data, offset))


def nested(data: bytes, *path: int) -> bytes:
    """Return the value at a path of attribute types; empty if it is absent. Raises FormatError."""
    for kind in path:
        data = parse_attributes(data).get(kind, b"")
    return data


def read_string(value: bytes) -> str:
    """Decode a zero-terminated string."""
    return value.partition(b"\0")[0].decode(errors="replace")


def attribute(kind: int, value: bytes) -> bytes:
    """Encode an attribute, with its padding."""
    length = _ATTRIBUTE_HEADER.size + len(value)
    return _ATTRIBUTE_HEADER.pack(length, kind) + value + bytes(-length % _ALIGNMENT)


def u32_attribute(kind: int, value: int) -> bytes:
    """Encode an attribute that holds 32 bits in host byte order."""
    return attribute(kind, _U32.pack(value))


def string_attribute(kind: int, value: str) -> bytes:
    """Encode an attribute that holds a zero-terminated string."""
    return attribute(kind, value.encode() + b"\0")


def request(kind: int, flags: int, body: bytes) -> bytes:
    """Encode a request with sequence number 0. The sender numbers it with ``with_sequence``."""
    length = _MESSAGE_HEADER.size + len(body)
    return _MESSAGE_HEADER.pack(length, kind, flags | NLM_F_REQUEST, 0, 0) + body


def with_sequence(message: bytes, sequence: int) -> bytes:
    """Return a request with a sequence number, which the kernel repeats in its replies."""
    return message[:_SEQUENCE_START] + _U32.pack(sequence) + message[_SEQUENCE_END:]


def next_sequence(sequence: int) -> int:
    """Return the following sequence number. It wraps around at 32 bits."""
    return (sequence + 1) % (1 << 32)


class Netlink:
    """A blocking netlink socket in the network namespace of the thread that opens it.

    The kernel handles a request during the system call, so this does not stall an event loop.
    """

    def __init__(self, protocol: int) -> None:
        """Open the socket. Raises OSError."""
        self._socket = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, protocol)
        # Connected to the kernel, it takes no reply from a process in a tenant's namespace.
        self._socket.connect((0, 0))
        # An error would otherwise quote its whole request, and a few would fill the receive buffer.
        self._socket.setsockopt(SOL_NETLINK, NETLINK_CAP_ACK, 1)
        self.port: int = self._socket.getsockname()[0]  # marks the events that we caused
        self.close = self._socket.close
        self._sequence = 0

    def set_send_buffer(self, size: int) -> None:
        """Ask for a send buffer for requests of ``size`` bytes. The host may grant less."""
        set_send_buffer(self._socket, size)

    @property
    def max_request_bytes(self) -> int:
        """The most bytes that the kernel takes in one call of ``ask``."""
        return self._socket.getsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF) - _SEND_OVERHEAD

    def filter_dumps(self) -> None:
        """Enable strict checking, so that the kernel filters each dump by its request."""
        self._socket.setsockopt(SOL_NETLINK, NETLINK_GET_STRICT_CHK, 1)

    def ask(self, *messages: bytes) -> list[bytes]:
        """Send a request, and return the bodies of the replies.

        One of its messages must have NLM_F_ACK or NLM_F_DUMP. The first error ends the request.
        An interrupted dump is repeated; the last attempt is returned even if it was interrupted
        too. Raises NetworkError.
        """
        bodies: list[bytes] = []
        try:
            for _ in range(MAX_DUMP_ATTEMPTS):
                bodies, is_interrupted = self._exchange(messages)
                if not is_interrupted:
                    break
        except OSError as error:
            raise NetworkError("netlink", error.errno or errno.EIO) from error
        return bodies

    def _exchange(self, messages: tuple[bytes, ...]) -> tuple[list[bytes], bool]:
        self._sequence = next_sequence(self._sequence)
        self._socket.send(b"".join(with_sequence(message, self._sequence) for message in messages))
        bodies: list[bytes] = []
        all_flags = 0
        while True:
            for frame in parse_frames(self._receive()):
                if frame.sequence != self._sequence:  # a further error of an earlier request
                    continue
                all_flags |= frame.flags
                code = frame.error_code()
                if code is None:
                    bodies.append(frame.body)
                elif code:
                    self._discard_replies()
                    raise NetworkError("refused by the kernel", code)
                else:
                    return bodies, bool(all_flags & NLM_F_DUMP_INTR)

    def _receive(self) -> bytes:
        """Return the next datagram of replies, even if later ones were lost. Raises OSError."""
        try:
            return self._socket.recv(RECEIVE_BYTES)
        except OSError as error:
            if error.errno != errno.ENOBUFS:
                raise
            # Each message of a transaction can fail. The first error, which says why, is queued.
            with suppress(BlockingIOError):
                return self._socket.recv(RECEIVE_BYTES, socket.MSG_DONTWAIT)
            raise

    def _discard_replies(self) -> None:
        """Empty the receive buffer of a failed request's further errors. Raises OSError.

        After an overflow the kernel silently drops all replies until the buffer is empty, so the
        next request would wait forever.
        """
        with suppress(BlockingIOError):
            while True:
                self._socket.recv(RECEIVE_BYTES, socket.MSG_DONTWAIT)


def listen(protocol: int, groups: int) -> socket.socket:
    """Open a non-blocking socket for the events of a mask of multicast groups. Raises OSError.

    The socket's buffer is the only queue. After it has overflowed, ``recv`` fails with ENOBUFS.
    """
    events = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_NONBLOCK, protocol)
    try:
        events.bind((0, groups))
    except OSError:
        events.close()
        raise
    return events

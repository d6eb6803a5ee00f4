"""Receives the packets that nftables' ``log group`` statement copies to userspace (NFLOG)."""

import socket
import struct
import zlib
from collections.abc import Iterator
from typing import NamedTuple

from wgmap.net import netfilter as nf
from wgmap.net import netlink
from wgmap.net.buffers import set_receive_buffer
from wgmap.net.errors import NetworkError, named_errors
from wgmap.net.netlink import NETLINK_NETFILTER, RECEIVE_BYTES, attribute

RECEIVE_BUFFER_BYTES = 8 << 20
_NFULNL_MSG_PACKET = nf.Subsystem.ULOG << 8 | nf.NflogMsg.PACKET
_NFULNL_MSG_CONFIG = nf.Subsystem.ULOG << 8 | nf.NflogMsg.CONFIG
_NFULNL_CFG_CMD_BIND = b"\1"
_NFULNL_COPY_PACKET = 2
_NFGENMSG = struct.Struct("!BBH")  # family, version, group
_MODE = struct.Struct("!IBx")  # bytes to copy, mode
_PACKET_HEADER = struct.Struct("!2xBx")  # hook


class Logged(NamedTuple):
    """A packet received through NFLOG, with the hook and log prefix of the rule that copied it."""

    hook: int
    prefix: str  # of the rule
    packet: bytes  # from the IP header on; a checksum that was left to the device is incomplete


def group_of(interface: str) -> int:
    """Return the number of the NFLOG group to which an interface's nftables rules copy packets.

    It is a hash of the interface's name, so that several agents can share a network namespace.
    """
    return zlib.crc32(interface.encode()) & 0xFFFF


class PacketLog(socket.socket):
    """The netlink socket that reads one NFLOG group, in the calling thread's network namespace."""

    def __init__(self) -> None:
        """Open the socket, which stays empty until ``subscribe``. Raises NetworkError."""
        with named_errors("netlink, which needs the kernel module nfnetlink"):
            kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
            super().__init__(socket.AF_NETLINK, kind, NETLINK_NETFILTER)
            set_receive_buffer(self, RECEIVE_BUFFER_BYTES)
        self.is_subscribed = False

    def subscribe(self, group: int, max_bytes: int) -> None:
        """Bind to an NFLOG group. Packets are truncated to ``max_bytes``. Raises NetworkError."""
        operation = f"log group {group}, which needs the kernel module nfnetlink_log"
        with named_errors(operation):
            self.send(_bind_request(group, max_bytes))  # The kernel answers within this call.
            code = None
            while code is None:  # Packets can precede the acknowledgement.
                *_, last = netlink.parse_frames(self.recv(RECEIVE_BYTES))
                code = last.error_code()
        if code:
            raise NetworkError(operation, code)
        self.is_subscribed = True

    def take(self) -> Iterator[Logged]:
        """Read one netlink datagram, and yield the logged packets in it.

        Raises BlockingIOError if there is none, and OSError with ENOBUFS after an overflow.
        """
        for frame in netlink.parse_frames(self.recv(RECEIVE_BYTES)):
            if frame.kind == _NFULNL_MSG_PACKET:
                attributes = netlink.parse_attributes(frame.body, _NFGENMSG.size)
                (hook,) = _PACKET_HEADER.unpack(attributes[nf.NflogPacket.PACKET_HDR])
                prefix = netlink.read_string(attributes.get(nf.NflogPacket.PREFIX, b""))
                yield Logged(hook, prefix, attributes.get(nf.NflogPacket.PAYLOAD, b""))


def _bind_request(group: int, max_bytes: int) -> bytes:
    parts = (
        _NFGENMSG.pack(socket.AF_UNSPEC, 0, group),
        attribute(nf.NflogConfig.CMD, _NFULNL_CFG_CMD_BIND),
        attribute(nf.NflogConfig.MODE, _MODE.pack(max_bytes, _NFULNL_COPY_PACKET)),
        # By default the kernel collects packets for up to a second.
        attribute(nf.NflogConfig.QTHRESH, (1).to_bytes(4)),
    )
    return netlink.request(_NFULNL_MSG_CONFIG, netlink.NLM_F_ACK, b"".join(parts))

"""One UDP socket for many local addresses: each datagram chooses its own (ip(7), IP_PKTINFO)."""

import asyncio
import socket
from collections.abc import Callable
from contextlib import suppress
from typing import TypeAlias

IP_PKTINFO = 8  # linux/in.h
IPV6_FREEBIND = 78  # linux/in6.h; the addresses are local by a route, and on no interface
SO_RCVBUFFORCE = 33  # asm-generic/socket.h
RECEIVE_BUFFER_BYTES = 32 << 20
MAX_BATCH = 256  # datagrams read before other tasks get their turn

# Arguments: the packed address at which the datagram arrived, the datagram, and its source.
OnDatagram: TypeAlias = Callable[[bytes, bytes, tuple[str, int]], None]


class SharedSocket:
    """Sends from any local address, and passes what arrives at any of them to a function."""

    def __init__(self, sock: socket.socket, port: int, on_datagram: OnDatagram) -> None:
        """Bind a non-blocking socket of either family, and read it on the running loop."""
        self._socket = sock
        self._on_datagram = on_datagram
        self._is_ipv4 = sock.family == socket.AF_INET
        if self._is_ipv4:
            sock.setsockopt(socket.IPPROTO_IP, IP_PKTINFO, 1)
        else:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
            sock.setsockopt(socket.IPPROTO_IPV6, IPV6_FREEBIND, 1)
        sock.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, RECEIVE_BUFFER_BYTES)
        sock.bind(("", port))
        asyncio.get_running_loop().add_reader(sock, self.read_batch)

    def close(self) -> None:
        """Stop reading, and close the socket."""
        asyncio.get_running_loop().remove_reader(self._socket)
        self._socket.close()

    def send(self, source: bytes, data: bytes, destination: tuple[str, int]) -> None:
        """Send a datagram from a packed address. An error is the same as a loss on the network."""
        if self._is_ipv4:  # in_pktinfo: interface, source, destination
            packet_info = (socket.IPPROTO_IP, IP_PKTINFO, bytes(4) + source + bytes(4))
        else:  # in6_pktinfo: address, interface
            packet_info = (socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, source + bytes(4))
        with suppress(OSError):
            self._socket.sendmsg([data], [packet_info], 0, destination)

    def read_batch(self) -> bool:
        """Handle some of the datagrams that have arrived, and return whether that was all."""
        for _ in range(MAX_BATCH):
            try:
                data, [(_, _, packet_info)], _, source = self._socket.recvmsg(2048, 64)
            except BlockingIOError:
                return True
            destination = packet_info[8:12] if self._is_ipv4 else packet_info[:16]
            self._on_datagram(destination, data, source[:2])
        return False

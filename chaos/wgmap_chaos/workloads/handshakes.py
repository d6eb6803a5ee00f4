"""Counts the handshake initiations of data tunnels that WireGuard had to retransmit.

A lost handshake costs 5 s on any machine, so this count reveals delays that a slow machine does not
explain.
"""

import asyncio
import socket
import struct
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from ipaddress import ip_address
from math import inf

from wgmap.clock import now
from wgmap.net.socket_filter import IF_EQUAL, RETURN, Instruction, Label, attach_filter
from wgmap_chaos.history.records import RepeatedHandshake
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.namespace import socket_in
from wgmap_chaos.workloads import client_host

# Rekey-Timeout (WireGuard paper, section 6.1). The upper end allows for jitter and a late timer.
REPEAT_S = (4.99, 6.5)
INITIATION_BYTES = 148  # section 5.4.2
INITIATION_TYPE = b"\1\0\0\0"
_ALL_PROTOCOLS = 3  # ETH_P_ALL
_ETHERNET = 1  # ARPHRD_ETHER: The packets inside tunnels, such as relayed ones, do not count.
_SO_TIMESTAMP = 29
_TIMEVAL = struct.Struct("ll")
_LOAD_LENGTH = 0x80  # BPF_LD | BPF_W | BPF_LEN
_UDP_BYTES = 8 + INITIATION_BYTES
_HAS_ITS_LENGTH = (
    Instruction(_LOAD_LENGTH),
    Instruction(IF_EQUAL, 20 + _UDP_BYTES, if_true="accept"),  # with the header of IPv4
    Instruction(IF_EQUAL, 40 + _UDP_BYTES, if_false="drop"),  # or of IPv6
    Label("accept"),
    Instruction(RETURN, 40 + _UDP_BYTES),
    Label("drop"),
    Instruction(RETURN, 0),
)


class Initiations:
    """Detects retransmitted WireGuard initiations among the packets that one host sends."""

    def __init__(self) -> None:
        self._sent_at: dict[bytes, float] = {}  # by destination address and both ports

    def is_repetition(self, packet: bytes, at: float) -> bool:
        """Return whether an IP packet, sent at this time, retransmits a WireGuard initiation."""
        header = packet[:-_UDP_BYTES]
        udp = packet[-_UDP_BYTES:]
        destination = header[16:] if len(header) == 20 else header[24:]
        is_control = int.from_bytes(udp[2:4]) == client_host.CONTROL_PORT
        is_hostile = ip_address(destination) == client_host.ADDRESS  # It never answers.
        if udp[8:12] != INITIATION_TYPE or is_control or is_hostile:
            return False
        key = destination + udp[:4]
        gap_s = at - self._sent_at.get(key, -inf)
        self._sent_at[key] = at
        return REPEAT_S[0] <= gap_s <= REPEAT_S[1]


@contextmanager
def counted(lab: Lab, record: Callable[[RepeatedHandshake], None]) -> Iterator[None]:
    """Record the retransmitted handshakes of all agents, gateways and devices during the block."""
    loop = asyncio.get_running_loop()

    def read(name: str, sniffer: socket.socket, initiations: Initiations) -> None:
        with suppress(BlockingIOError):
            while True:
                packet, [(_, _, stamp)], _, (_, _, direction, link, _) = sniffer.recvmsg(256, 64)
                seconds, microseconds = _TIMEVAL.unpack(stamp)
                is_own = direction == socket.PACKET_OUTGOING and link == _ETHERNET
                if is_own and initiations.is_repetition(packet, seconds + microseconds / 1e6):
                    record(RepeatedHandshake(host=name, at=now()))

    hosts = [*lab.agent_names, *(host.name for host in lab.plan.bare)]
    with ExitStack() as stack:
        for name in (*hosts, *(device.name for device in lab.devices)):
            sniffer = stack.enter_context(_open_sniffer(lab.netns(name)))
            loop.add_reader(sniffer, read, name, sniffer, Initiations())
            stack.callback(loop.remove_reader, sniffer)
        yield


def _open_sniffer(netns: str) -> socket.socket:
    sniffer = socket_in(netns, socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(_ALL_PROTOCOLS))
    sniffer.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMP, 1)
    attach_filter(sniffer, _HAS_ITS_LENGTH)
    with suppress(BlockingIOError):
        while True:  # These packets have come before the filter.
            sniffer.recv(1)
    return sniffer

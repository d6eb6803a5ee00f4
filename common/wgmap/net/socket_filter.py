"""Classic BPF filters on sockets (socket(7), linux/filter.h), and binding to an interface."""

import ctypes
import socket
import struct
from collections.abc import Sequence
from typing import TypeAlias

Instruction: TypeAlias = tuple[int, int, int, int]  # code, jump if true, jump if false, value

LOAD_WORD = 0x20  # BPF_LD | BPF_W | BPF_ABS
LOAD_BYTE = 0x30  # BPF_LD | BPF_B | BPF_ABS
SHIFT_RIGHT = 0x74  # BPF_ALU | BPF_RSH | BPF_K
IF_EQUAL = 0x15  # BPF_JMP | BPF_JEQ | BPF_K
IF_AT_LEAST = 0x35  # BPF_JMP | BPF_JGE | BPF_K
IF_ANY_BIT = 0x45  # BPF_JMP | BPF_JSET | BPF_K
RETURN = 0x06  # BPF_RET | BPF_K: the value is the number of bytes to keep
PACKET_MARK = 0xFFFFF014  # SKF_AD_OFF + SKF_AD_MARK
RANDOM_WORD = 0xFFFFF038  # SKF_AD_OFF + SKF_AD_RANDOM
_WHOLE_PACKET = 0xFFFFFFFF
ACCEPT = ((RETURN, 0, 0, _WHOLE_PACKET),)
_PACKET_TYPE = 0xFFFFF004  # SKF_AD_OFF + SKF_AD_PKTTYPE
_ARRIVAL_INTERFACE = 0xFFFFF008  # SKF_AD_OFF + SKF_AD_IFINDEX
_LOOPBACK_INDEX = 1  # in every network namespace
_SO_ATTACH_FILTER = 26
_SO_BINDTOIFINDEX = 62
_INSTRUCTION = struct.Struct("HBBI")  # sock_filter


def encode_program(program: Sequence[Instruction]) -> bytes:
    """Encode a program as an array of ``struct sock_filter``."""
    return b"".join(_INSTRUCTION.pack(*instruction) for instruction in program)


def attach_filter(sock: socket.socket, program: Sequence[Instruction]) -> None:
    """Replace the socket's filter; raises OSError."""
    code = ctypes.create_string_buffer(encode_program(program))
    sock_fprog = struct.pack("HL", len(program), ctypes.addressof(code))
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, sock_fprog)


def require_mark(sock: socket.socket, mark: int) -> None:
    """Restrict a UDP or TCP socket to packets with a firewall mark; raises OSError."""
    _require(sock, PACKET_MARK, mark)


def require_loopback(sock: socket.socket) -> None:
    """Restrict a UDP or TCP socket to packets from this host; raises OSError."""
    _require(sock, _ARRIVAL_INTERFACE, _LOOPBACK_INDEX)


def _require(sock: socket.socket, field: int, value: int) -> None:
    program = [
        (LOAD_WORD, 0, 0, field),
        (IF_EQUAL, 0, 1, value),
        (RETURN, 0, 0, _WHOLE_PACKET),
        (RETURN, 0, 0, 0),
    ]
    attach_filter(sock, program)


def bind_to_interface(
    sock: socket.socket, interface: str, then: Sequence[Instruction] = ACCEPT
) -> None:
    """Restrict a UDP or TCP socket to unicast packets that arrive on an interface; raises OSError.

    Inside our tunnels the source address proves identity. SO_BINDTODEVICE alone does not protect
    it: a packet that a local program sends to one of the interface's addresses counts as arriving
    there, and any user can choose its source (IP_FREEBIND). The filter sees the real device, which
    is loopback, or for a multicast copy the packet type. Accepted connections inherit the filter.

    The BPF program ``then`` filters the packets that these checks accept.
    """
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
    replace_program(sock, then)


def replace_program(sock: socket.socket, then: Sequence[Instruction]) -> None:
    """Replace a socket's filter, but keep the checks of ``bind_to_interface``; raises OSError."""
    index = sock.getsockopt(socket.SOL_SOCKET, _SO_BINDTOIFINDEX)
    if not index:
        attach_filter(sock, then)
        return
    program = [
        (LOAD_WORD, 0, 0, _ARRIVAL_INTERFACE),
        (IF_EQUAL, 0, 2 + len(then), index),
        (LOAD_WORD, 0, 0, _PACKET_TYPE),
        (IF_EQUAL, 0, len(then), socket.PACKET_HOST),
        *then,
        (RETURN, 0, 0, 0),
    ]
    attach_filter(sock, program)

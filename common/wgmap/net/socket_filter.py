"""Classic BPF filters on sockets (socket(7), linux/filter.h), and binding to an interface."""

import ctypes
import socket
import struct
from collections.abc import Sequence
from typing import NamedTuple, TypeAlias


class Instruction(NamedTuple):
    """An instruction of classic BPF. A jump goes to the next one unless it names a ``Label``."""

    code: int
    value: int = 0
    if_true: str | None = None
    if_false: str | None = None


class Label(NamedTuple):
    """Names the instruction that follows it, as the target of jumps."""

    name: str


Program: TypeAlias = Sequence[Instruction | Label]

LOAD_WORD = 0x20  # BPF_LD | BPF_W | BPF_ABS
LOAD_HALF_WORD = 0x28  # BPF_LD | BPF_H | BPF_ABS
LOAD_BYTE = 0x30  # BPF_LD | BPF_B | BPF_ABS
LOAD_WORD_AT_X = 0x40  # BPF_LD | BPF_W | BPF_IND: the offset is relative to the register X
LOAD_HALF_WORD_AT_X = 0x48  # BPF_LD | BPF_H | BPF_IND
LOAD_BYTE_AT_X = 0x50  # BPF_LD | BPF_B | BPF_IND
COPY_TO_X = 0x07  # BPF_MISC | BPF_TAX
SHIFT_RIGHT = 0x74  # BPF_ALU | BPF_RSH | BPF_K
IF_EQUAL = 0x15  # BPF_JMP | BPF_JEQ | BPF_K
IF_EQUAL_TO_X = 0x1D  # BPF_JMP | BPF_JEQ | BPF_X
IF_AT_LEAST = 0x35  # BPF_JMP | BPF_JGE | BPF_K
IF_ANY_BIT = 0x45  # BPF_JMP | BPF_JSET | BPF_K
RETURN = 0x06  # BPF_RET | BPF_K: the value is the number of bytes to keep
PACKET_MARK = 0xFFFFF014  # SKF_AD_OFF + SKF_AD_MARK
HAS_OFFLOADED_VLAN_TAG = 0xFFFFF030  # SKF_AD_OFF + SKF_AD_VLAN_TAG_PRESENT
RANDOM_WORD = 0xFFFFF038  # SKF_AD_OFF + SKF_AD_RANDOM
_WHOLE_PACKET = 0xFFFFFFFF
ACCEPT = (Instruction(RETURN, _WHOLE_PACKET),)
_PACKET_TYPE = 0xFFFFF004  # SKF_AD_OFF + SKF_AD_PKTTYPE
_ARRIVAL_INTERFACE = 0xFFFFF008  # SKF_AD_OFF + SKF_AD_IFINDEX
_LOOPBACK_INDEX = 1  # in every network namespace
_SO_ATTACH_FILTER = 26
_SO_BINDTOIFINDEX = 62
_INSTRUCTION = struct.Struct("HBBI")  # sock_filter: code, jump if true, jump if false, value
INSTRUCTION_BYTES = _INSTRUCTION.size
_MAX_JUMP = 255  # instructions to skip


def encode_program(program: Program) -> bytes:
    """Encode a program as an array of ``struct sock_filter``, and resolve its labels.

    Raises ValueError if a label is unknown, is defined twice or ends the program, or if a jump goes
    backward or skips more than 255 instructions.
    """
    instructions: list[Instruction] = []
    positions: dict[str, int] = {}
    for item in program:
        if isinstance(item, Instruction):
            instructions.append(item)
        elif item.name in positions:
            raise ValueError(f"BPF label {item.name!r} is defined twice")
        else:
            positions[item.name] = len(instructions)
    for label, position in positions.items():
        if position == len(instructions):
            raise ValueError(f"BPF label {label!r} has no instruction after it")
    encoded = []
    for position, (code, value, if_true, if_false) in enumerate(instructions):
        jump_if_true = _distance(position, if_true, positions)
        jump_if_false = _distance(position, if_false, positions)
        encoded.append(_INSTRUCTION.pack(code, jump_if_true, jump_if_false, value))
    return b"".join(encoded)


def as_bytecode(program: Program) -> str:
    """Return a program as the argument ``bytecode`` of tc-bpf(8). Raises ValueError."""
    instructions = list(_INSTRUCTION.iter_unpack(encode_program(program)))
    return ",".join([str(len(instructions)), *(" ".join(map(str, each)) for each in instructions)])


def _distance(position: int, label: str | None, positions: dict[str, int]) -> int:
    """Return the number of instructions that a jump at ``position`` skips to reach a label."""
    if label is None:
        return 0
    jump = f"BPF instruction {position} jumps to label {label!r}"
    if label not in positions:
        raise ValueError(f"{jump}, which is not defined")
    distance = positions[label] - position - 1
    if distance < 0:
        raise ValueError(f"{jump}, but classic BPF cannot jump backward")
    if distance > _MAX_JUMP:
        raise ValueError(f"{jump} over {distance} instructions, but the limit is {_MAX_JUMP}")
    return distance


def attach_filter(sock: socket.socket, program: Program) -> None:
    """Replace the socket's filter; raises OSError."""
    encoded = encode_program(program)
    code = ctypes.create_string_buffer(encoded)
    sock_fprog = struct.pack("HL", len(encoded) // INSTRUCTION_BYTES, ctypes.addressof(code))
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, sock_fprog)


def require_mark(sock: socket.socket, mark: int) -> None:
    """Restrict a UDP or TCP socket to packets with a firewall mark; raises OSError."""
    _require(sock, PACKET_MARK, mark)


def require_loopback(sock: socket.socket) -> None:
    """Restrict a UDP or TCP socket to packets from this host; raises OSError."""
    _require(sock, _ARRIVAL_INTERFACE, _LOOPBACK_INDEX)


def _require(sock: socket.socket, field: int, value: int) -> None:
    program: Program = [
        Instruction(LOAD_WORD, field),
        Instruction(IF_EQUAL, value, if_false="drop"),
        *ACCEPT,
        Label("drop"),
        Instruction(RETURN, 0),
    ]
    attach_filter(sock, program)


def bind_to_interface(sock: socket.socket, interface: str, then: Program = ACCEPT) -> None:
    """Restrict a UDP or TCP socket to unicast packets that arrive on an interface; raises OSError.

    Inside our tunnels the source address proves identity. SO_BINDTODEVICE alone does not protect
    it: a packet that a local program sends to one of the interface's addresses counts as arriving
    there, and any user can choose its source (IP_FREEBIND). The filter sees the real device, which
    is loopback, or for a multicast copy the packet type. Accepted connections inherit the filter.

    The BPF program ``then`` filters the packets that these checks accept.
    """
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
    replace_program(sock, then)


def replace_program(sock: socket.socket, then: Program) -> None:
    """Replace a socket's filter, but keep the checks of ``bind_to_interface``; raises OSError."""
    index = sock.getsockopt(socket.SOL_SOCKET, _SO_BINDTOIFINDEX)
    if not index:
        attach_filter(sock, then)
        return
    program: Program = [
        Instruction(LOAD_WORD, _ARRIVAL_INTERFACE),
        Instruction(IF_EQUAL, index, if_false="not unicast on the interface"),
        Instruction(LOAD_WORD, _PACKET_TYPE),
        Instruction(IF_EQUAL, socket.PACKET_HOST, if_false="not unicast on the interface"),
        *then,
        Label("not unicast on the interface"),
        Instruction(RETURN, 0),
    ]
    attach_filter(sock, program)

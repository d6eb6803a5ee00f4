"""The socket filter that drops a quiet NAT probe whose source is the one that it expects.

Nearly all probes are of that kind, so the responder wakes only for an agent whose NAT has changed.
The program is ``nat_probe.is_unchanged`` in classic BPF, for a raw IPv4 socket. A raw IPv6 socket
gets no IP header, so there the reflector calls that function.
"""

from wgmap.net.rawport import (
    IPV4_SOURCE_OFFSET,
    LOAD_IPV4_HEADER_LENGTH,
    UDP_HEADER_BYTES,
    UDP_SOURCE_PORT_OFFSET,
)
from wgmap.net.socket_filter import (
    ACCEPT,
    COPY_TO_X,
    IF_EQUAL,
    IF_EQUAL_TO_X,
    LOAD_BYTE_AT_X,
    LOAD_HALF_WORD_AT_X,
    LOAD_WORD,
    LOAD_WORD_AT_X,
    RETURN,
    Instruction,
    Label,
    Program,
)
from wgmap.protocol.nat_probe import EXPECTED_ADDRESS_OFFSET, EXPECTED_PORT_OFFSET, PROBE

_XOR = 0xA4  # BPF_ALU | BPF_XOR | BPF_K
_STORE = 0x02  # BPF_ST: to a word of the scratch memory
_RESTORE_TO_X = 0x61  # BPF_LDX | BPF_W | BPF_MEM
# From the start of the UDP header:
_PORT = UDP_HEADER_BYTES + EXPECTED_PORT_OFFSET
_ADDRESS = UDP_HEADER_BYTES + EXPECTED_ADDRESS_OFFSET

DROP_UNCHANGED: Program = (
    LOAD_IPV4_HEADER_LENGTH,
    Instruction(LOAD_BYTE_AT_X, UDP_HEADER_BYTES),
    Instruction(IF_EQUAL, PROBE, if_false="needs an answer"),
    # The expected address begins with ::ffff:0:0/96, inverted.
    Instruction(LOAD_WORD_AT_X, _ADDRESS),
    Instruction(IF_EQUAL, 0xFFFF_FFFF, if_false="needs an answer"),
    Instruction(LOAD_WORD_AT_X, _ADDRESS + 4),
    Instruction(IF_EQUAL, 0xFFFF_FFFF, if_false="needs an answer"),
    Instruction(LOAD_WORD_AT_X, _ADDRESS + 8),
    Instruction(IF_EQUAL, 0xFFFF_0000, if_false="needs an answer"),
    # It ends with the source address.
    Instruction(LOAD_WORD_AT_X, _ADDRESS + 12),
    Instruction(_XOR, 0xFFFF_FFFF),
    Instruction(COPY_TO_X),
    Instruction(LOAD_WORD, IPV4_SOURCE_OFFSET),
    Instruction(IF_EQUAL_TO_X, if_false="needs an answer"),
    # The expected port is the source port. Both loads need X, so the first value waits in memory.
    LOAD_IPV4_HEADER_LENGTH,
    Instruction(LOAD_HALF_WORD_AT_X, _PORT),
    Instruction(_XOR, 0xFFFF),
    Instruction(_STORE),
    Instruction(LOAD_HALF_WORD_AT_X, UDP_SOURCE_PORT_OFFSET),
    Instruction(_RESTORE_TO_X),
    Instruction(IF_EQUAL_TO_X, if_false="needs an answer"),
    Instruction(RETURN, 0),
    Label("needs an answer"),
    *ACCEPT,
)

"""Tables, chains and rules of nftables as netlink messages.

The program nft needs milliseconds for a change, cannot own a table beyond its own exit, and is too
slow for a first packet. An expression is bytes, and a rule is the sum of its expressions. All of
them use register 1. Numbers are those of linux/netfilter/nf_tables.h.
"""

import socket
import struct
from collections.abc import Iterator
from enum import IntEnum
from typing import NamedTuple, TypeAlias

from wgmap.addresses import IPNetwork
from wgmap.net import netlink
from wgmap.net.netlink import NLA_F_NESTED, Netlink, attribute, string_attribute
from wgmap.net.nftsets import Message, PrefixSet, dump

_Value: TypeAlias = "bytes | str | int | dict[int, _Value]"
_REGISTER = 1
_VERDICT_REGISTER = 0
_TABLE_OWNER = 2  # NFT_TABLE_F_OWNER, since Linux 5.13
_OBJECT_COUNTER = 1
_COMMENT = 0  # NFTNL_UDATA_RULE_COMMENT
_ORIGINAL = b"\0"  # IP_CT_DIR_ORIGINAL
_REPLY = b"\1"
_INTERFACE_NAME_BYTES = 16
_TRANSPORT_HEADER = 2  # NFT_PAYLOAD_TRANSPORT_HEADER
_TCP_FLAGS_OFFSET = 13
_SYN = b"\2"
_REJECT_ICMPX = 2
_ICMPX_ADMIN_PROHIBITED = b"\3"
_RULE_CHAIN = 2  # attributes of a rule
_RULE_EXPRESSIONS = 4
_RULE_USERDATA = 7


class _Type(IntEnum):
    NEW_TABLE = 0
    DELETE_TABLE = 2
    NEW_CHAIN = 3
    NEW_RULE = 6
    GET_RULE = 7
    DELETE_RULE = 8
    NEW_OBJECT = 18
    GET_OBJECT = 19


class Hook(IntEnum):
    """The places in the kernel's path of a packet."""

    PREROUTING = 0
    POSTROUTING = 4


class State(IntEnum):
    """The bits of ``ct state``."""

    ESTABLISHED = 2
    RELATED = 4
    NEW = 8


class _Meta(IntEnum):
    INPUT_NAME = 6
    OUTPUT_NAME = 7
    FAMILY = 15
    PROTOCOL = 16


class _Conntrack(IntEnum):
    STATE = 0
    DIRECTION = 1
    SOURCE_PORT = 11
    DESTINATION_PORT = 12
    SOURCE_4 = 19
    DESTINATION_4 = 20
    SOURCE_6 = 21
    DESTINATION_6 = 22


class _Compare(IntEnum):
    EQUAL = 0
    NOT_EQUAL = 1
    AT_MOST = 3
    AT_LEAST = 5


_SOURCES = {4: _Conntrack.SOURCE_4, 6: _Conntrack.SOURCE_6}
_DESTINATIONS = {4: _Conntrack.DESTINATION_4, 6: _Conntrack.DESTINATION_6}
_FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}


def _encode(fields: "dict[int, _Value]") -> bytes:
    """Encode attributes by their types. Numbers have 32 bits, and a dictionary is nested."""
    parts = []
    for kind, value in fields.items():
        if isinstance(value, dict):
            parts.append(attribute(kind | NLA_F_NESTED, _encode(value)))
        elif isinstance(value, str):
            parts.append(string_attribute(kind, value))
        elif isinstance(value, int):
            parts.append(attribute(kind, struct.pack("!i", value)))
        else:
            parts.append(attribute(kind, value))
    return b"".join(parts)


# Expressions. The keys of each dictionary are the attributes NFTA_<EXPRESSION>_*, in their order.


def _expression(name: str, fields: "dict[int, _Value]") -> bytes:
    return _encode({1: {1: name, 2: fields}})


def _compare(data: bytes, operator: _Compare = _Compare.EQUAL) -> bytes:
    return _expression("cmp", {1: _REGISTER, 2: operator, 3: {1: data}})


def _mask(mask: bytes) -> bytes:
    no_xor = bytes(len(mask))
    fields: dict[int, _Value] = {1: _REGISTER, 2: _REGISTER, 3: len(mask)}
    return _expression("bitwise", fields | {4: {1: mask}, 5: {1: no_xor}})


def _meta(key: _Meta) -> bytes:
    return _expression("meta", {1: _REGISTER, 2: key})


def _conntrack(key: _Conntrack) -> bytes:
    return _expression("ct", {1: _REGISTER, 2: key})


def _tuple(key: _Conntrack, direction: bytes) -> bytes:
    return _expression("ct", {1: _REGISTER, 2: key, 3: direction})


def _verdict(code: int, chain: str = "") -> bytes:
    verdict: dict[int, _Value] = {1: code, 2: chain} if chain else {1: code}
    return _expression("immediate", {1: _VERDICT_REGISTER, 2: {2: verdict}})


def _address(keys: dict[int, _Conntrack], direction: bytes, prefix: IPNetwork) -> bytes:
    """Load an address of one direction of the connection, cut to the length of a prefix."""
    # Older kernels read an address of the other family as zeros, instead of ending the rule.
    family = _meta(_Meta.FAMILY) + _compare(bytes((_FAMILIES[prefix.version],)))
    mask = b"" if prefix.prefixlen == prefix.max_prefixlen else _mask(prefix.netmask.packed)
    return family + _tuple(keys[prefix.version], direction) + mask


def _in_range(low: int, high: int) -> bytes:
    if low == high:
        return _compare(low.to_bytes(2))
    at_least = _compare(low.to_bytes(2), _Compare.AT_LEAST)
    return at_least + _compare(high.to_bytes(2), _Compare.AT_MOST)


def _in_set(prefix_set: PrefixSet, direction: bytes) -> bytes:
    lookup = _expression("lookup", {1: prefix_set.name, 2: _REGISTER})
    return _address(_SOURCES, direction, prefix_set.first_prefix) + lookup


DROP = _verdict(0)
ACCEPT = _verdict(1)
PROHIBIT = _expression("reject", {1: _REJECT_ICMPX, 2: _ICMPX_ADMIN_PROHIBITED})
IS_ORIGINAL = _conntrack(_Conntrack.DIRECTION) + _compare(_ORIGINAL)
IS_REPLY = _conntrack(_Conntrack.DIRECTION) + _compare(_REPLY)


def jump(chain: str) -> bytes:
    """Continue in another chain, and return from it."""
    return _verdict(-3, chain)


def goto(chain: str) -> bytes:
    """Continue in another chain, and skip the rest of this one."""
    return _verdict(-4, chain)


def count(counter: str) -> bytes:
    """Add the packet to a named counter."""
    return _expression("objref", {1: _OBJECT_COUNTER, 2: counter})


def on_interface(hook: Hook, name: str) -> bytes:
    """Match the interface on which a packet arrives or leaves."""
    key = _Meta.INPUT_NAME if hook is Hook.PREROUTING else _Meta.OUTPUT_NAME
    return _meta(key) + _compare(name.encode().ljust(_INTERFACE_NAME_BYTES, b"\0"))


def has_state(states: int) -> bytes:
    """Match any of these bits of ``State``."""
    masked = _conntrack(_Conntrack.STATE) + _mask(struct.pack("=I", states))
    return masked + _compare(bytes(4), _Compare.NOT_EQUAL)


def has_protocol(number: int) -> bytes:
    """Match the packet's transport protocol, which follows any IPv6 extension headers."""
    return _meta(_Meta.PROTOCOL) + _compare(bytes((number,)))


def is_tcp_without_syn() -> bytes:
    """Match a TCP segment that cannot open a connection."""
    flags = _expression("payload", {1: _REGISTER, 2: _TRANSPORT_HEADER, 3: _TCP_FLAGS_OFFSET, 4: 1})
    return has_protocol(socket.IPPROTO_TCP) + flags + _mask(_SYN) + _compare(bytes(1))


def opened_to_ports(low: int, high: int) -> bytes:
    """Match the destination port of the connection's first packet."""
    return _tuple(_Conntrack.DESTINATION_PORT, _ORIGINAL) + _in_range(low, high)


def answered_from_ports(low: int, high: int) -> bytes:
    """Match the source port of the connection's replies."""
    return _tuple(_Conntrack.SOURCE_PORT, _REPLY) + _in_range(low, high)


def opened_from(prefix: IPNetwork) -> bytes:
    """Match the source of the connection's first packet."""
    return _address(_SOURCES, _ORIGINAL, prefix) + _compare(prefix.network_address.packed)


def opened_to(prefix: IPNetwork) -> bytes:
    """Match the destination of the connection's first packet, before any NAT."""
    return _address(_DESTINATIONS, _ORIGINAL, prefix) + _compare(prefix.network_address.packed)


def not_opened_to(prefix: IPNetwork) -> bytes:
    """Match any destination of the prefix's family that ``opened_to`` does not."""
    is_other = _compare(prefix.network_address.packed, _Compare.NOT_EQUAL)
    return _address(_DESTINATIONS, _ORIGINAL, prefix) + is_other


def opened_from_set(prefix_set: PrefixSet) -> bytes:
    """Match the source of the connection's first packet against the prefixes in a set."""
    return _in_set(prefix_set, _ORIGINAL)


def answered_from_set(prefix_set: PrefixSet) -> bytes:
    """Match the source of the connection's replies against the prefixes in a set."""
    return _in_set(prefix_set, _REPLY)


# Messages. ``nftsets.commit`` adds the name of their table.


def new_table(*, is_owned: bool = False) -> Message:
    """Create a table if it is missing. An owned one is out of reach of all other sockets."""
    return Message(_Type.NEW_TABLE, _encode({2: _TABLE_OWNER if is_owned else 0}))


def delete_table(*, is_owned: bool = False) -> list[Message]:
    """Delete a table if it exists."""
    return [new_table(is_owned=is_owned), Message(_Type.DELETE_TABLE, b"", flags=0)]


def new_counter(name: str) -> Message:
    """Create a named counter."""
    return Message(_Type.NEW_OBJECT, _encode({2: name, 3: _OBJECT_COUNTER, 4: {}}))


def new_chain(name: str) -> Message:
    """Create a chain that other chains lead to."""
    return Message(_Type.NEW_CHAIN, _encode({3: name}))


def new_base_chain(name: str, hook: Hook, priority: int) -> Message:
    """Create a chain that sees all packets at a hook, and accepts them by default."""
    return Message(_Type.NEW_CHAIN, _encode({3: name, 4: {1: hook, 2: priority}, 7: "filter"}))


def flush_chain(name: str) -> Message:
    """Delete all rules of a chain."""
    return Message(_Type.DELETE_RULE, _encode({_RULE_CHAIN: name}), flags=0)


def new_rule(chain: str, expressions: bytes, comment: str = "") -> Message:
    """Append a rule to a chain. The comment has at most 127 characters."""
    body = _encode({_RULE_CHAIN: chain, _RULE_EXPRESSIONS | NLA_F_NESTED: expressions})
    if comment:
        text = comment.encode() + b"\0"
        body += attribute(_RULE_USERDATA, bytes((_COMMENT, len(text))) + text)
    return Message(_Type.NEW_RULE, body, netlink.NLM_F_CREATE | netlink.NLM_F_APPEND)


# Reading


class ListedRule(NamedTuple):
    """A rule as the kernel has it."""

    chain: str
    expressions: bytes
    comment: str


def list_rules(connection: Netlink, table: str) -> Iterator[ListedRule]:
    """Yield the rules of a table, or none if it is missing. Raises NetworkError."""
    for reply in dump(connection, _Type.GET_RULE, table):
        attributes = netlink.parse_attributes(reply)
        chain, comment = attributes[_RULE_CHAIN], attributes.get(_RULE_USERDATA, b"")[2:]
        yield ListedRule(_text(chain), attributes.get(_RULE_EXPRESSIONS, b""), _text(comment))


def read_counter(connection: Netlink, table: str) -> int:
    """Return the packets in all named counters of a table. Raises NetworkError."""
    counters = map(netlink.parse_attributes, dump(connection, _Type.GET_OBJECT, table))
    values = (netlink.parse_attributes(counter.get(4, b"")) for counter in counters)
    return sum(int.from_bytes(value.get(2, b"")) for value in values)  # NFTA_COUNTER_PACKETS


def _text(value: bytes) -> str:
    return value.partition(b"\0")[0].decode(errors="replace")

"""Tables, chains and rules of nftables as netlink messages.

The program nft needs milliseconds for a change, cannot own a table beyond its own exit, and is too
slow for a first packet. An expression is bytes, and a rule is the sum of its expressions. All of
them begin at register 1. Numbers are those of linux/netfilter/nf_tables.h.
"""

import socket
import struct
from collections.abc import Iterator, Sequence
from enum import Enum, IntEnum
from typing import NamedTuple, TypeAlias

from wgmap.addresses import IPNetwork
from wgmap.net import netlink
from wgmap.net.conntrack import label_mask
from wgmap.net.netlink import NLA_F_NESTED, Netlink, attribute, read_string, string_attribute
from wgmap.net.nftables.nftsets import ADDRESS_BYTES, Family, Message, PrefixSet, dump, get
from wgmap.net.udp import FAMILIES

_Value: TypeAlias = "bytes | str | int | dict[int, _Value]"
Fields: TypeAlias = dict[int, _Value]
REGISTER = 1
VERDICT_REGISTER = 0
_FIRST_WORD_REGISTER = 8  # NFT_REG32_00, the first four bytes of register 1
_TABLE_DORMANT = 1  # NFT_TABLE_F_DORMANT
_TABLE_OWNER = 2  # NFT_TABLE_F_OWNER, since Linux 5.13
_OBJECT_COUNTER = 1
_COMMENT = 0  # NFTNL_UDATA_RULE_COMMENT, and NFTNL_UDATA_CHAIN_COMMENT
_ORIGINAL = b"\0"  # IP_CT_DIR_ORIGINAL
_REPLY = b"\1"
_INTERFACE_NAME_BYTES = 16
_NETWORK_HEADER = 1  # NFT_PAYLOAD_NETWORK_HEADER
_SOURCE_OFFSETS = {4: 12, 6: 8}  # in that header, by IP version
_TRANSPORT_HEADER = 2  # NFT_PAYLOAD_TRANSPORT_HEADER
_TCP_FLAGS_OFFSET = 13
_SYN = b"\2"
_REJECT_TCP_RESET = 1
_REJECT_ICMPX = 2
_ICMPX_ADMIN_PROHIBITED = b"\3"
_FIB_INTERFACE_NAME = 2  # NFT_FIB_RESULT_OIFNAME
_FIB_ADDRESS_TYPE = 3  # NFT_FIB_RESULT_ADDRTYPE
_FIB_BY_SOURCE = 1  # NFTA_FIB_F_SADDR
_FIB_BY_DESTINATION = 2  # NFTA_FIB_F_DADDR
_RECEIVED_HERE = 2, 3, 4  # RTN_LOCAL, RTN_BROADCAST, RTN_ANYCAST
CHAIN_FIELDS = 3, 4, 5, 7, 12  # attributes of a chain: name, hook, policy, type, comment
_RULE_CHAIN = 2  # attributes of a rule
_RULE_EXPRESSIONS = 4
_RULE_USERDATA = 7
JUMP = -3  # NFT_JUMP


class _Type(IntEnum):
    NEW_TABLE = 0
    GET_TABLE = 1
    DELETE_TABLE = 2
    NEW_CHAIN = 3
    GET_CHAIN = 4
    NEW_RULE = 6
    GET_RULE = 7
    DELETE_RULE = 8
    NEW_OBJECT = 18
    GET_OBJECT = 19
    DELETE_OBJECT = 20


class Hook(IntEnum):
    """The netfilter hooks to which a base chain can attach."""

    PREROUTING = 0
    FORWARD = 2
    OUTPUT = 3
    POSTROUTING = 4


class BaseChain(NamedTuple):
    """A chain that sees all packets at a hook, and accepts them by default."""

    hook: Hook
    priority: int
    comment: str  # tells the reader of ``nft list ruleset`` what it does; at most 127 characters

    @property
    def name(self) -> str:
        """The name of the chain, which is that of its hook."""
        return self.hook.name.lower()


class End(Enum):
    """The source or the destination of a connection's original direction, before any NAT."""

    SOURCE = "source"
    DESTINATION = "destination"

    @property
    def other(self) -> "End":
        """The opposite end of the connection: the destination for the source, and vice versa."""
        return End.DESTINATION if self is End.SOURCE else End.SOURCE


class State(IntEnum):
    """The bits of ``ct state``."""

    ESTABLISHED = 2
    RELATED = 4
    NEW = 8


class _Meta(IntEnum):
    PRIORITY = 2
    INPUT_NAME = 6
    OUTPUT_NAME = 7
    FAMILY = 15
    PROTOCOL = 16


class _Conntrack(IntEnum):
    STATE = 0
    DIRECTION = 1
    SOURCE_PORT = 11
    DESTINATION_PORT = 12
    LABELS = 13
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
_ADDRESSES = {End.SOURCE: _SOURCES, End.DESTINATION: _DESTINATIONS}
_PORTS = {End.SOURCE: _Conntrack.SOURCE_PORT, End.DESTINATION: _Conntrack.DESTINATION_PORT}


def encode(fields: Fields) -> bytes:
    """Encode netlink attributes, keyed by type. Numbers have 32 bits; a dictionary is nested."""
    parts = []
    for kind, value in fields.items():
        if isinstance(value, dict):
            parts.append(attribute(kind | NLA_F_NESTED, encode(value)))
        elif isinstance(value, str):
            parts.append(string_attribute(kind, value))
        elif isinstance(value, int):
            parts.append(attribute(kind, struct.pack("!i", value)))
        else:
            parts.append(attribute(kind, value))
    return b"".join(parts)


# Expressions. The keys of each dictionary are the attributes NFTA_<EXPRESSION>_*, in their order.


def expression(name: str, fields: Fields) -> bytes:
    """Encode one expression of a rule."""
    return encode({1: {1: name, 2: fields}})


def _compare(data: bytes, operator: _Compare = _Compare.EQUAL) -> bytes:
    return expression("cmp", {1: REGISTER, 2: operator, 3: {1: data}})


def _mask(mask: bytes) -> bytes:
    no_xor = bytes(len(mask))
    fields: Fields = {1: REGISTER, 2: REGISTER, 3: len(mask)}
    return expression("bitwise", fields | {4: {1: mask}, 5: {1: no_xor}})


def _meta(key: _Meta) -> bytes:
    return expression("meta", {1: REGISTER, 2: key})


def _conntrack(key: _Conntrack) -> bytes:
    return expression("ct", {1: REGISTER, 2: key})


def _tuple(key: _Conntrack, direction: bytes, register: int = REGISTER) -> bytes:
    return expression("ct", {1: register, 2: key, 3: direction})


def _constant(data: bytes) -> bytes:
    return expression("immediate", {1: REGISTER, 2: {1: data}})


def _has_version(version: int) -> bytes:
    # Older kernels read an address of the other family as zeros, instead of ending the rule.
    return _meta(_Meta.FAMILY) + _compare(bytes((FAMILIES[version],)))


def _is_interface(name: str) -> bytes:
    return _compare(name.encode().ljust(_INTERFACE_NAME_BYTES, b"\0"))


def _cut_to(prefix: IPNetwork) -> bytes:
    return b"" if prefix.prefixlen == prefix.max_prefixlen else _mask(prefix.netmask.packed)


def _has_syn(operator: _Compare) -> bytes:
    flags = expression("payload", {1: REGISTER, 2: _TRANSPORT_HEADER, 3: _TCP_FLAGS_OFFSET, 4: 1})
    return has_protocol(socket.IPPROTO_TCP) + flags + _mask(_SYN) + _compare(bytes(1), operator)


def _verdict(code: int, chain: str = "") -> bytes:
    verdict: Fields = {1: code, 2: chain} if chain else {1: code}
    return expression("immediate", {1: VERDICT_REGISTER, 2: {2: verdict}})


def _address(keys: dict[int, _Conntrack], direction: bytes, prefix: IPNetwork) -> bytes:
    """Load an address from a conntrack tuple, masked to the length of a prefix."""
    return _has_version(prefix.version) + _tuple(keys[prefix.version], direction) + _cut_to(prefix)


def in_range(low: int, high: int) -> bytes:
    """Match if the port that the previous expression has loaded lies in a range."""
    if low == high:
        return _compare(low.to_bytes(2))
    at_least = _compare(low.to_bytes(2), _Compare.AT_LEAST)
    return at_least + _compare(high.to_bytes(2), _Compare.AT_MOST)


def _in_set(prefix_set: PrefixSet, direction: bytes) -> bytes:
    lookup = expression("lookup", {1: prefix_set.name, 2: REGISTER})
    return _address(_SOURCES, direction, prefix_set.first_prefix) + lookup


def _is_elsewhere(address: int) -> bytes:
    """Match a packet whose source or destination is not local to this host, by a FIB lookup."""
    address_type = expression("fib", {1: REGISTER, 2: _FIB_ADDRESS_TYPE, 3: address})
    others = (_compare(struct.pack("=I", each), _Compare.NOT_EQUAL) for each in _RECEIVED_HERE)
    return address_type + b"".join(others)


DROP = _verdict(0)
ACCEPT = _verdict(1)
RETURN = _verdict(-5)
PROHIBIT = expression("reject", {1: _REJECT_ICMPX, 2: _ICMPX_ADMIN_PROHIBITED})
RESET = expression("reject", {1: _REJECT_TCP_RESET})  # only for TCP, and not at POSTROUTING
IS_ORIGINAL = _conntrack(_Conntrack.DIRECTION) + _compare(_ORIGINAL)
IS_REPLY = _conntrack(_Conntrack.DIRECTION) + _compare(_REPLY)
FROM_OTHER_HOST = _is_elsewhere(_FIB_BY_SOURCE)
TO_OTHER_HOST = _is_elsewhere(_FIB_BY_DESTINATION)
LOAD_REPLY_SOURCE_PORT = _tuple(_Conntrack.SOURCE_PORT, _REPLY)
LOAD_PRIORITY = _meta(_Meta.PRIORITY)
STORE_PRIORITY = expression("meta", {2: _Meta.PRIORITY, 3: REGISTER})
CLEAR_PRIORITY = _constant(bytes(4)) + STORE_PRIORITY


def jump(chain: str) -> bytes:
    """Continue in another chain, and return from it."""
    return _verdict(JUMP, chain)


def goto(chain: str) -> bytes:
    """Continue in another chain, and skip the rest of this one."""
    return _verdict(-4, chain)


def count(counter: str) -> bytes:
    """Add the packet to a named counter."""
    return expression("objref", {1: _OBJECT_COUNTER, 2: counter})


def on_interface(hook: Hook, name: str) -> bytes:
    """Match the interface on which a packet arrives or leaves."""
    key = _Meta.INPUT_NAME if hook is Hook.PREROUTING else _Meta.OUTPUT_NAME
    return _meta(key) + _is_interface(name)


def has_state(states: int) -> bytes:
    """Match a packet whose conntrack state has any of these bits of ``State``."""
    masked = _conntrack(_Conntrack.STATE) + _mask(struct.pack("=I", states))
    return masked + _compare(bytes(4), _Compare.NOT_EQUAL)


def has_protocol(number: int) -> bytes:
    """Match the packet's transport protocol, which follows any IPv6 extension headers."""
    return _meta(_Meta.PROTOCOL) + _compare(bytes((number,)))


def is_tcp_without_syn() -> bytes:
    """Match a TCP segment that cannot open a connection."""
    return _has_syn(_Compare.EQUAL)


def is_tcp_with_syn() -> bytes:
    """Match the first two segments of TCP's handshake."""
    return _has_syn(_Compare.NOT_EQUAL)


def has_label(label: int, *, is_set: bool = True) -> bytes:
    """Match a connection by one of its conntrack labels, from 0 to 127."""
    operator = _Compare.NOT_EQUAL if is_set else _Compare.EQUAL
    mask = label_mask(label)
    return _conntrack(_Conntrack.LABELS) + _mask(mask) + _compare(bytes(len(mask)), operator)


def set_label(label: int) -> bytes:
    """Set a conntrack label on the packet's connection."""
    return _constant(label_mask(label)) + expression("ct", {2: _Conntrack.LABELS, 4: REGISTER})


def log(group: int, prefix: str) -> bytes:
    """Copy the packet to an NFLOG group (``wgmap.net.nflog``)."""
    return expression("log", {1: group.to_bytes(2), 2: prefix})


def load_source(version: int) -> bytes:
    """Match an IP version, and load the packet's source address."""
    place: Fields = {2: _NETWORK_HEADER, 3: _SOURCE_OFFSETS[version], 4: ADDRESS_BYTES[version]}
    return _has_version(version) + expression("payload", {1: REGISTER} | place)


def load_ends(version: int, ends: Sequence[End]) -> bytes:
    """Match an IP version, and load the connection's original addresses as one lookup key.

    ``ends`` says which addresses, source or destination, and in which order.
    """
    words = ADDRESS_BYTES[version] // 4
    loads = (
        _tuple(_ADDRESSES[end][version], _ORIGINAL, _FIRST_WORD_REGISTER + position * words)
        for position, end in enumerate(ends)
    )
    return _has_version(version) + b"".join(loads)


def load_port(end: End) -> bytes:
    """Load the connection's original source or destination port from conntrack."""
    return _tuple(_PORTS[end], _ORIGINAL)


def sent_from(prefix: IPNetwork) -> bytes:
    """Match the packet's source address."""
    return load_source(prefix.version) + _cut_to(prefix) + _compare(prefix.network_address.packed)


def routed_to(interface: str) -> bytes:
    """Match if the route to the packet's destination leaves through an interface."""
    route = expression("fib", {1: REGISTER, 2: _FIB_INTERFACE_NAME, 3: _FIB_BY_DESTINATION})
    return route + _is_interface(interface)


def end_has_port(end: End, low: int, high: int) -> bytes:
    """Match the connection's original source or destination port."""
    return load_port(end) + in_range(low, high)


def end_is_in(end: End, prefix: IPNetwork) -> bytes:
    """Match if the connection's original source or destination address is in a prefix."""
    return _address(_ADDRESSES[end], _ORIGINAL, prefix) + _compare(prefix.network_address.packed)


def end_is_outside(end: End, prefix: IPNetwork) -> bytes:
    """Match if the connection's original source or destination address is outside a prefix.

    The address must have the prefix's IP version.
    """
    is_other = _compare(prefix.network_address.packed, _Compare.NOT_EQUAL)
    return _address(_ADDRESSES[end], _ORIGINAL, prefix) + is_other


def opened_to_ports(low: int, high: int) -> bytes:
    """Match the destination port of the connection's first packet."""
    return end_has_port(End.DESTINATION, low, high)


def opened_to(prefix: IPNetwork) -> bytes:
    """Match the destination of the connection's first packet, before any NAT."""
    return end_is_in(End.DESTINATION, prefix)


def opened_from_set(prefix_set: PrefixSet) -> bytes:
    """Match the source of the connection's first packet against the prefixes in a set."""
    return _in_set(prefix_set, _ORIGINAL)


def answered_from_set(prefix_set: PrefixSet) -> bytes:
    """Match the source of the connection's replies against the prefixes in a set."""
    return _in_set(prefix_set, _REPLY)


# Messages. ``nftsets.commit`` adds the name of their table.


def new_table(*, is_owned: bool = False) -> Message:
    """Return the netlink message that creates an nftables table if it is missing.

    With ``is_owned``, only the netlink socket that sends the message can change the table.
    """
    return Message(_Type.NEW_TABLE, encode({2: _TABLE_OWNER if is_owned else 0}))


def delete_table(*, is_owned: bool = False) -> list[Message]:
    """Delete a table if it exists."""
    return [new_table(is_owned=is_owned), Message(_Type.DELETE_TABLE, b"", flags=0)]


def delete_counter(name: str) -> Message:
    """Delete a named counter that no rule uses."""
    return Message(_Type.DELETE_OBJECT, encode({2: name, 3: _OBJECT_COUNTER}), flags=0)


def new_counter(name: str) -> Message:
    """Create a named counter."""
    return Message(_Type.NEW_OBJECT, encode({2: name, 3: _OBJECT_COUNTER, 4: {}}))


def new_chain(name: str) -> Message:
    """Create a regular chain, which has no hook and is the target of jumps."""
    return Message(_Type.NEW_CHAIN, encode({3: name}))


def new_base_chain(chain: BaseChain, offset: int) -> Message:
    """Create a base chain. ``offset`` is added to its priority."""
    hook: Fields = {1: chain.hook, 2: chain.priority + offset}
    fields: Fields = {3: chain.name, 4: hook, 7: "filter", 12: _user_data(chain.comment)}
    return Message(_Type.NEW_CHAIN, encode(fields))


def flush_chain(name: str) -> Message:
    """Delete all rules of a chain."""
    return Message(_Type.DELETE_RULE, encode({_RULE_CHAIN: name}), flags=0)


def new_rule(chain: str, expressions: bytes, comment: str = "") -> Message:
    """Append a rule to a chain. The comment has at most 127 characters."""
    body = encode({_RULE_CHAIN: chain, _RULE_EXPRESSIONS | NLA_F_NESTED: expressions})
    if comment:
        body += attribute(_RULE_USERDATA, _user_data(comment))
    return Message(_Type.NEW_RULE, body, netlink.NLM_F_CREATE | netlink.NLM_F_APPEND)


def _user_data(comment: str) -> bytes:
    text = comment.encode() + b"\0"
    return bytes((_COMMENT, len(text))) + text


# Reading


class ListedRule(NamedTuple):
    """An nftables rule as dumped from the kernel."""

    chain: str
    expressions: bytes
    comment: str


def is_dormant(connection: Netlink, table: str, family: Family) -> bool:
    """Return whether a table is switched off. Raises NetworkError, with ENOENT if it is missing."""
    flags = get(connection, _Type.GET_TABLE, table, family=family)[2]  # NFTA_TABLE_FLAGS
    return bool(int.from_bytes(flags) & _TABLE_DORMANT)


def list_rules(
    connection: Netlink, table: str, family: Family = Family.INET
) -> Iterator[ListedRule]:
    """Yield the rules of a table, or none if it is missing. Raises NetworkError."""
    for reply in dump(connection, _Type.GET_RULE, table, family=family):
        attributes = netlink.parse_attributes(reply)
        chain = attributes[_RULE_CHAIN]
        comment = attributes.get(_RULE_USERDATA, b"")[2:]  # after its type and length
        yield ListedRule(
            read_string(chain), attributes.get(_RULE_EXPRESSIONS, b""), read_string(comment)
        )


def list_chains(connection: Netlink, table: str, family: Family) -> Iterator[list[bytes | None]]:
    """Yield the raw netlink attributes CHAIN_FIELDS of each chain in a table.

    The kernel dumps the chains of all tables, so they are filtered here. Raises NetworkError.
    """
    for reply in dump(connection, _Type.GET_CHAIN, table, family=family):
        attributes = netlink.parse_attributes(reply)
        if read_string(attributes[1]) == table:  # NFTA_CHAIN_TABLE
            yield [attributes.get(key) for key in CHAIN_FIELDS]


def read_counter(connection: Netlink, table: str) -> int:
    """Return the sum of the packets in all named counters of a table. Raises NetworkError."""
    counters = map(netlink.parse_attributes, dump(connection, _Type.GET_OBJECT, table))
    values = (netlink.parse_attributes(counter.get(4, b"")) for counter in counters)
    return sum(int.from_bytes(value.get(2, b"")) for value in values)  # NFTA_COUNTER_PACKETS


def read_bytes(connection: Netlink, table: str) -> dict[str, int]:
    """Return the bytes in each named counter of a table. Raises NetworkError."""
    return {
        read_string(netlink.nested(reply, 2)): int.from_bytes(netlink.nested(reply, 4, 1))
        for reply in dump(connection, _Type.GET_OBJECT, table)
    }

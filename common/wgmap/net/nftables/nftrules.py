"""Tables, chains and rules of nftables as netlink messages.

The program nft needs milliseconds for a change, cannot own a table beyond its own exit, and is too
slow for a first packet. An expression is bytes, and a rule is the sum of its expressions. All of
them begin at register 1. ``wgmap.net.netfilter`` names the kernel's numbers.
"""

import socket
import struct
import sys
from collections.abc import Iterator, Sequence
from enum import Enum, IntEnum
from typing import NamedTuple, TypeAlias

from wgmap.addresses import IPNetwork
from wgmap.net import netfilter as nf
from wgmap.net import netlink
from wgmap.net.conntrack import label_mask
from wgmap.net.netlink import NLA_F_NESTED, Netlink, attribute, read_string, string_attribute
from wgmap.net.nftables.nftsets import ADDRESS_BYTES, Family, Message, PrefixSet, dump, get
from wgmap.net.udp import FAMILIES

_Value: TypeAlias = "bytes | str | int | dict[int, _Value]"
Fields: TypeAlias = dict[int, _Value]
REGISTER = nf.Register.REG_1
VERDICT_REGISTER = nf.Register.REG_VERDICT
_COMMENT = 0  # NFTNL_UDATA_RULE_COMMENT, and NFTNL_UDATA_CHAIN_COMMENT
_ORIGINAL = b"\0"  # IP_CT_DIR_ORIGINAL
_REPLY = b"\1"
_INTERFACE_NAME_BYTES = 16
_SOURCE_OFFSETS = {4: 12, 6: 8}  # in the IP header, by its version
_TCP_FLAGS_OFFSET = 13
_SYN = b"\2"
_ADMIN_PROHIBITED = bytes((nf.RejectCode.ADMIN_PROHIBITED,))
_RECEIVED_HERE = 2, 3, 4  # RTN_LOCAL, RTN_BROADCAST, RTN_ANYCAST
CHAIN_FIELDS = nf.Chain.NAME, nf.Chain.HOOK, nf.Chain.POLICY, nf.Chain.TYPE, nf.Chain.USERDATA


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


class Content(NamedTuple):
    """The messages that fill an empty table. No packet meets it until it has its ``hooks``."""

    body: Sequence[Message]  # counters, sets, and the regular chains with their rules
    hooks: Sequence[Message]  # the base chains with their rules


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


_SOURCES = {4: nf.CtKey.SRC_IP, 6: nf.CtKey.SRC_IP6}
_DESTINATIONS = {4: nf.CtKey.DST_IP, 6: nf.CtKey.DST_IP6}
_ADDRESSES = {End.SOURCE: _SOURCES, End.DESTINATION: _DESTINATIONS}
_PORTS = {End.SOURCE: nf.CtKey.PROTO_SRC, End.DESTINATION: nf.CtKey.PROTO_DST}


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


# Expressions


def expression(name: str, fields: Fields) -> bytes:
    """Encode one expression of a rule."""
    return encode({nf.List.ELEM: {nf.Expr.NAME: name, nf.Expr.DATA: fields}})


def _compare(data: bytes, operator: nf.CmpOp = nf.CmpOp.EQ) -> bytes:
    value: Fields = {nf.Data.VALUE: data}
    return expression("cmp", {nf.Cmp.SREG: REGISTER, nf.Cmp.OP: operator, nf.Cmp.DATA: value})


def _mask(mask: bytes) -> bytes:
    no_xor = bytes(len(mask))
    fields: Fields = {
        nf.Bitwise.SREG: REGISTER,
        nf.Bitwise.DREG: REGISTER,
        nf.Bitwise.LEN: len(mask),
        nf.Bitwise.MASK: {nf.Data.VALUE: mask},
        nf.Bitwise.XOR: {nf.Data.VALUE: no_xor},
    }
    return expression("bitwise", fields)


def _meta(key: nf.MetaKey) -> bytes:
    return expression("meta", {nf.Meta.DREG: REGISTER, nf.Meta.KEY: key})


def _conntrack(key: nf.CtKey) -> bytes:
    return expression("ct", {nf.Ct.DREG: REGISTER, nf.Ct.KEY: key})


def _tuple(key: nf.CtKey, direction: bytes, register: int = REGISTER) -> bytes:
    return expression("ct", {nf.Ct.DREG: register, nf.Ct.KEY: key, nf.Ct.DIRECTION: direction})


def _constant(data: bytes) -> bytes:
    value: Fields = {nf.Data.VALUE: data}
    return expression("immediate", {nf.Immediate.DREG: REGISTER, nf.Immediate.DATA: value})


def _payload(base: nf.PayloadBase, offset: int, length: int) -> bytes:
    fields: Fields = {
        nf.Payload.DREG: REGISTER,
        nf.Payload.BASE: base,
        nf.Payload.OFFSET: offset,
        nf.Payload.LEN: length,
    }
    return expression("payload", fields)


def _fib(result: nf.FibResult, address: nf.FibFlag) -> bytes:
    return expression("fib", {nf.Fib.DREG: REGISTER, nf.Fib.RESULT: result, nf.Fib.FLAGS: address})


def _has_version(version: int) -> bytes:
    # Older kernels read an address of the other family as zeros, instead of ending the rule.
    return _meta(nf.MetaKey.NFPROTO) + _compare(bytes((FAMILIES[version],)))


def _is_interface(name: str) -> bytes:
    return _compare(name.encode().ljust(_INTERFACE_NAME_BYTES, b"\0"))


def _cut_to(prefix: IPNetwork) -> bytes:
    return b"" if prefix.prefixlen == prefix.max_prefixlen else _mask(prefix.netmask.packed)


def _has_syn(operator: nf.CmpOp) -> bytes:
    flags = _payload(nf.PayloadBase.TRANSPORT_HEADER, _TCP_FLAGS_OFFSET, length=1)
    return has_protocol(socket.IPPROTO_TCP) + flags + _mask(_SYN) + _compare(bytes(1), operator)


def _verdict(code: nf.Decision | nf.VerdictCode, chain: str = "") -> bytes:
    verdict: Fields = {nf.Verdict.CODE: code}
    if chain:
        verdict[nf.Verdict.CHAIN] = chain
    data: Fields = {nf.Data.VERDICT: verdict}
    return expression("immediate", {nf.Immediate.DREG: VERDICT_REGISTER, nf.Immediate.DATA: data})


def _address(keys: dict[int, nf.CtKey], direction: bytes, prefix: IPNetwork) -> bytes:
    """Load an address from a conntrack tuple, masked to the length of a prefix."""
    return _has_version(prefix.version) + _tuple(keys[prefix.version], direction) + _cut_to(prefix)


def in_range(low: int, high: int) -> bytes:
    """Match if the port that the previous expression has loaded lies in a range."""
    if low == high:
        return _compare(low.to_bytes(2))
    at_least = _compare(low.to_bytes(2), nf.CmpOp.GTE)
    return at_least + _compare(high.to_bytes(2), nf.CmpOp.LTE)


def _in_set(prefix_set: PrefixSet, direction: bytes) -> bytes:
    lookup = expression("lookup", {nf.Lookup.SET: prefix_set.name, nf.Lookup.SREG: REGISTER})
    return _address(_SOURCES, direction, prefix_set.first_prefix) + lookup


def _is_elsewhere(address: nf.FibFlag) -> bytes:
    """Match a packet whose source or destination is not local to this host, by a FIB lookup."""
    address_type = _fib(nf.FibResult.ADDRTYPE, address)
    others = (_compare(struct.pack("=I", each), nf.CmpOp.NEQ) for each in _RECEIVED_HERE)
    return address_type + b"".join(others)


DROP = _verdict(nf.Decision.DROP)
ACCEPT = _verdict(nf.Decision.ACCEPT)
RETURN = _verdict(nf.VerdictCode.RETURN)
PROHIBIT = expression(
    "reject", {nf.Reject.TYPE: nf.RejectType.ICMPX_UNREACH, nf.Reject.ICMP_CODE: _ADMIN_PROHIBITED}
)
# A reset is only for TCP, and not possible at POSTROUTING.
RESET = expression("reject", {nf.Reject.TYPE: nf.RejectType.TCP_RST})
IS_ORIGINAL = _conntrack(nf.CtKey.DIRECTION) + _compare(_ORIGINAL)
IS_REPLY = _conntrack(nf.CtKey.DIRECTION) + _compare(_REPLY)
FROM_OTHER_HOST = _is_elsewhere(nf.FibFlag.SADDR)
TO_OTHER_HOST = _is_elsewhere(nf.FibFlag.DADDR)
LOAD_REPLY_SOURCE_PORT = _tuple(nf.CtKey.PROTO_SRC, _REPLY)
LOAD_PRIORITY = _meta(nf.MetaKey.PRIORITY)
STORE_PRIORITY = expression("meta", {nf.Meta.KEY: nf.MetaKey.PRIORITY, nf.Meta.SREG: REGISTER})
CLEAR_PRIORITY = _constant(bytes(4)) + STORE_PRIORITY


def jump(chain: str) -> bytes:
    """Continue in another chain, and return from it."""
    return _verdict(nf.VerdictCode.JUMP, chain)


def goto(chain: str) -> bytes:
    """Continue in another chain, and skip the rest of this one."""
    return _verdict(nf.VerdictCode.GOTO, chain)


def count(counter: str) -> bytes:
    """Add the packet to a named counter."""
    fields: Fields = {nf.Objref.IMM_TYPE: nf.ObjType.COUNTER, nf.Objref.IMM_NAME: counter}
    return expression("objref", fields)


def on_interface(hook: Hook, name: str) -> bytes:
    """Match the interface on which a packet arrives or leaves."""
    key = nf.MetaKey.IIFNAME if hook is Hook.PREROUTING else nf.MetaKey.OIFNAME
    return _meta(key) + _is_interface(name)


def has_state(states: int) -> bytes:
    """Match a packet whose conntrack state has any of these bits of ``State``."""
    masked = _conntrack(nf.CtKey.STATE) + _mask(struct.pack("=I", states))
    return masked + _compare(bytes(4), nf.CmpOp.NEQ)


def has_protocol(number: int) -> bytes:
    """Match the packet's transport protocol, which follows any IPv6 extension headers."""
    return _meta(nf.MetaKey.L4PROTO) + _compare(bytes((number,)))


def has_mark(mark: int) -> bytes:
    """Match the packet's whole firewall mark."""
    return _meta(nf.MetaKey.MARK) + _compare(mark.to_bytes(4, sys.byteorder))


def is_tcp_without_syn() -> bytes:
    """Match a TCP segment that cannot open a connection."""
    return _has_syn(nf.CmpOp.EQ)


def is_tcp_with_syn() -> bytes:
    """Match the first two segments of TCP's handshake."""
    return _has_syn(nf.CmpOp.NEQ)


def has_label(label: int, *, is_set: bool = True) -> bytes:
    """Match a connection by one of its conntrack labels, from 0 to 127."""
    operator = nf.CmpOp.NEQ if is_set else nf.CmpOp.EQ
    mask = label_mask(label)
    return _conntrack(nf.CtKey.LABELS) + _mask(mask) + _compare(bytes(len(mask)), operator)


def set_label(label: int) -> bytes:
    """Set a conntrack label on the packet's connection."""
    store = expression("ct", {nf.Ct.KEY: nf.CtKey.LABELS, nf.Ct.SREG: REGISTER})
    return _constant(label_mask(label)) + store


def log(group: int, prefix: str) -> bytes:
    """Copy the packet to an NFLOG group (``wgmap.net.nflog``)."""
    return expression("log", {nf.Log.GROUP: group.to_bytes(2), nf.Log.PREFIX: prefix})


def load_source(version: int) -> bytes:
    """Match an IP version, and load the packet's source address."""
    source = _payload(
        nf.PayloadBase.NETWORK_HEADER, _SOURCE_OFFSETS[version], ADDRESS_BYTES[version]
    )
    return _has_version(version) + source


def load_ends(version: int, ends: Sequence[End]) -> bytes:
    """Match an IP version, and load the connection's original addresses as one lookup key.

    ``ends`` says which addresses, source or destination, and in which order.
    """
    words = ADDRESS_BYTES[version] // 4
    loads = (
        _tuple(_ADDRESSES[end][version], _ORIGINAL, nf.Register.REG32_00 + position * words)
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
    route = _fib(nf.FibResult.OIFNAME, nf.FibFlag.DADDR)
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
    is_other = _compare(prefix.network_address.packed, nf.CmpOp.NEQ)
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
    flags = nf.TableFlag.OWNER if is_owned else 0
    return Message(nf.Msg.NEWTABLE, encode({nf.Table.FLAGS: flags}))


def delete_table(*, is_owned: bool = False) -> list[Message]:
    """Delete a table if it exists."""
    return [new_table(is_owned=is_owned), Message(nf.Msg.DELTABLE, b"", flags=0)]


def delete_counter(name: str) -> Message:
    """Delete a named counter that no rule uses."""
    fields: Fields = {nf.Obj.NAME: name, nf.Obj.TYPE: nf.ObjType.COUNTER}
    return Message(nf.Msg.DELOBJ, encode(fields), flags=0)


def new_counter(name: str) -> Message:
    """Create a named counter."""
    fields: Fields = {nf.Obj.NAME: name, nf.Obj.TYPE: nf.ObjType.COUNTER, nf.Obj.DATA: {}}
    return Message(nf.Msg.NEWOBJ, encode(fields))


def new_chain(name: str) -> Message:
    """Create a regular chain, which has no hook and is the target of jumps."""
    return Message(nf.Msg.NEWCHAIN, encode({nf.Chain.NAME: name}))


def new_base_chain(chain: BaseChain, offset: int) -> Message:
    """Create a base chain. ``offset`` is added to its priority."""
    hook: Fields = {
        nf.ChainHook.HOOKNUM: chain.hook,
        nf.ChainHook.PRIORITY: chain.priority + offset,
    }
    fields: Fields = {
        nf.Chain.NAME: chain.name,
        nf.Chain.HOOK: hook,
        nf.Chain.TYPE: "filter",
        nf.Chain.USERDATA: _user_data(chain.comment),
    }
    return Message(nf.Msg.NEWCHAIN, encode(fields))


def flush_chain(name: str) -> Message:
    """Delete all rules of a chain."""
    return Message(nf.Msg.DELRULE, encode({nf.Rule.CHAIN: name}), flags=0)


def insert_rule(chain: str, expressions: bytes) -> Message:
    """Put a rule in front of all others of a chain."""
    return new_rule(chain, expressions)._replace(flags=netlink.NLM_F_CREATE)


def new_rule(chain: str, expressions: bytes, comment: str = "") -> Message:
    """Append a rule to a chain. The comment has at most 127 characters."""
    body = encode({nf.Rule.CHAIN: chain, nf.Rule.EXPRESSIONS | NLA_F_NESTED: expressions})
    if comment:
        body += attribute(nf.Rule.USERDATA, _user_data(comment))
    return Message(nf.Msg.NEWRULE, body, netlink.NLM_F_CREATE | netlink.NLM_F_APPEND)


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
    flags = get(connection, nf.Msg.GETTABLE, table, family=family)[nf.Table.FLAGS]
    return bool(int.from_bytes(flags) & nf.TableFlag.DORMANT)


def list_rules(
    connection: Netlink, table: str, family: Family = Family.INET, *, only_chain: str = ""
) -> Iterator[ListedRule]:
    """Yield the rules of a table or one chain, or none if it is missing. Raises NetworkError."""
    selector = encode({nf.Rule.CHAIN: only_chain}) if only_chain else b""
    for reply in dump(connection, nf.Msg.GETRULE, table, selector, family):
        attributes = netlink.parse_attributes(reply)
        chain = attributes[nf.Rule.CHAIN]
        comment = attributes.get(nf.Rule.USERDATA, b"")[2:]  # after its type and length
        yield ListedRule(
            read_string(chain), attributes.get(nf.Rule.EXPRESSIONS, b""), read_string(comment)
        )


def list_rule_handles(connection: Netlink, table: str, family: Family) -> set[tuple[bytes, bytes]]:
    """Return the table's handle with each rule's. A rule that is written anew gets another pair.

    Raises NetworkError, with ENOENT if the table is missing.
    """
    of_table = get(connection, nf.Msg.GETTABLE, table, family=family)[nf.Table.HANDLE]
    rules = map(netlink.parse_attributes, dump(connection, nf.Msg.GETRULE, table, family=family))
    return {(of_table, rule[nf.Rule.HANDLE]) for rule in rules}


def list_chains(connection: Netlink, table: str, family: Family) -> Iterator[list[bytes | None]]:
    """Yield the raw netlink attributes CHAIN_FIELDS of each chain in a table.

    The kernel dumps the chains of all tables, so they are filtered here. Raises NetworkError.
    """
    for reply in dump(connection, nf.Msg.GETCHAIN, table, family=family):
        attributes = netlink.parse_attributes(reply)
        if read_string(attributes[nf.Chain.TABLE]) == table:
            yield [attributes.get(key) for key in CHAIN_FIELDS]


def read_counter(connection: Netlink, table: str) -> int:
    """Return the sum of the packets in all named counters of a table. Raises NetworkError."""
    counters = dump(connection, nf.Msg.GETOBJ, table)
    packets = (netlink.nested(counter, nf.Obj.DATA, nf.Counter.PACKETS) for counter in counters)
    return sum(map(int.from_bytes, packets))


def read_bytes(connection: Netlink, table: str) -> dict[str, int]:
    """Return the bytes in each named counter of a table. Raises NetworkError."""
    counted = {}
    for counter in dump(connection, nf.Msg.GETOBJ, table):
        attributes = netlink.parse_attributes(counter)
        counted[read_string(attributes[nf.Obj.NAME])] = _bytes_of(attributes)
    return counted


def read_bytes_of(connection: Netlink, table: str, name: str) -> int:
    """Return the bytes in one named counter. Raises NetworkError, with ENOENT if it is missing."""
    selector = encode({nf.Obj.NAME: name, nf.Obj.TYPE: nf.ObjType.COUNTER})
    return _bytes_of(get(connection, nf.Msg.GETOBJ, table, selector))


def _bytes_of(counter: netlink.Attributes) -> int:
    return int.from_bytes(netlink.nested(counter.get(nf.Obj.DATA, b""), nf.Counter.BYTES))

"""Maps, meters and sets of endpoints or ports in nftables, as netlink messages and expressions.

Each expression here takes the key that the one before it has loaded. The keys of the dictionaries
are the attributes NFTA_SET_*, NFTA_SET_ELEM_* and NFTA_<EXPRESSION>_* of nf_tables.h.
"""

import struct
import sys
import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from wgmap.addresses import Endpoint
from wgmap.net import netlink
from wgmap.net.netlink import NLA_F_NESTED, Netlink
from wgmap.net.nftables.nftrules import (
    JUMP,
    LOAD_PRIORITY,
    REGISTER,
    STORE_PRIORITY,
    VERDICT_REGISTER,
    Fields,
    encode,
    expression,
    in_range,
)
from wgmap.net.nftables.nftsets import (
    ADDRESS_BYTES,
    DELETE_ELEMENTS,
    GET_ELEMENTS,
    KEY_TYPES,
    NEW_ELEMENTS,
    NEW_SET,
    Message,
    commit,
    dump,
    list_keys,
)

MAX_ELEMENTS = 500  # in one message, whose attribute has at most 64 KiB
_IS_CONSTANT = 0x02  # flags of a set
_IS_MAP = 0x08
_HAS_TIMEOUT = 0x10
_IS_DYNAMIC = 0x20
_PORT_TYPE = 13  # nft's number for inet_service
_PORT_BYTES = 2
_PRIORITY_TYPE = 23  # nft's number for classid
_VERDICT_TYPE = (0xFFFFFF00).to_bytes(4)
_TYPE_BITS = 6  # for each part of a concatenated type
_NUMBER_BYTES = 4
_PORT = struct.Struct("!H2x")  # Each part of a key is padded to four bytes.
# Notes for nft (NFTNL_UDATA_SET_*BYTEORDER), which would otherwise print numbers reversed.
_KEY_IN_HOST_ORDER = struct.pack("=BBI", 0, 4, 1)
_DATA_IN_HOST_ORDER = struct.pack("=BBI", 1, 4, 1)
_UPDATE = 1  # NFT_DYNSET_OP_UPDATE
_OVER = 1  # NFT_LIMIT_F_INV
_ELEMENTS = 3  # NFTA_SET_ELEM_LIST_ELEMENTS


class CountedElement(NamedTuple):
    """An element of an nftables map from addresses to a number, with its packet counter."""

    key: bytes
    number: int
    packets: int  # that have matched it


class AddressMap(NamedTuple):
    """An nftables map from one IP address, or a concatenation of several, to a number.

    The number travels in the packet's priority, since nft cannot print a lookup whose result is
    looked up again.
    """

    name: str
    version: int
    addresses: int  # in a key
    has_counters: bool = True  # one in each element

    def create(self) -> Message:
        """Return the netlink message that creates the nftables map."""
        key_type = 0
        for _ in range(self.addresses):
            key_type = key_type << _TYPE_BITS | KEY_TYPES[self.version]
        key_bytes = self.addresses * ADDRESS_BYTES[self.version]
        types: Fields = {4: key_type, 5: key_bytes, 6: _PRIORITY_TYPE, 7: _NUMBER_BYTES}
        options: Fields = {3: _IS_MAP, 13: _DATA_IN_HOST_ORDER}
        if self.has_counters:
            options[17] = {1: "counter"}
        return _new_set(self.name, options | types)

    def look_up(self) -> bytes:
        """Return nftables expressions that set the packet's ``meta priority`` from this map.

        The key is the address or addresses that the previous expression has loaded.
        """
        return expression("lookup", {1: self.name, 2: REGISTER, 3: REGISTER}) + STORE_PRIORITY

    def add(self, numbers: Mapping[bytes, int]) -> Iterator[Message]:
        """Return the messages that add map elements. An existing key must keep its number."""
        elements: list[Fields] = [
            {1: {1: key}, 2: {1: _pack(number)}} for key, number in numbers.items()
        ]
        return _change_elements(NEW_ELEMENTS, self.name, elements)

    def delete(self, keys: Sequence[bytes]) -> Iterator[Message]:
        """Return the messages that delete map elements, which must exist."""
        return _change_elements(DELETE_ELEMENTS, self.name, [{1: {1: key}} for key in keys])

    def read(self, connection: Netlink, table: str) -> Iterator[CountedElement]:
        """Yield the map's elements. Raises NetworkError, with ENOENT if the map is missing."""
        for reply in dump(connection, GET_ELEMENTS, table, encode({2: self.name})):
            for _, element in netlink.iter_attributes(netlink.nested(reply, _ELEMENTS)):
                number = int.from_bytes(netlink.nested(element, 2, 1), sys.byteorder)
                packets = int.from_bytes(netlink.nested(element, 7, 2, 2))
                yield CountedElement(netlink.nested(element, 1, 1), number, packets)


class EndpointSet(NamedTuple):
    """A set of addresses with UDP ports, for rules that the program nft writes."""

    name: str
    version: int

    @property
    def declaration(self) -> str:
        """The definition of the set, in nft's syntax."""
        return f"set {self.name} {{ type ipv{self.version}_addr . inet_service; }}"

    def replace(self, connection: Netlink, table: str, endpoints: Collection[Endpoint]) -> None:
        """Replace the set's elements with the endpoints of its IP version. Raises NetworkError."""
        wanted = {
            address.packed + _PORT.pack(port)
            for address, port in endpoints
            if address.version == self.version
        }
        found = set(list_keys(connection, table, self.name))
        for kind, keys in (DELETE_ELEMENTS, found - wanted), (NEW_ELEMENTS, wanted - found):
            for message in _change_elements(kind, self.name, [{1: {1: key}} for key in keys]):
                commit(connection, {table: [message]})


class PortRange(NamedTuple):
    """The ports from ``low`` to ``high``, including both."""

    low: int
    high: int


_ALL_PORTS = PortRange(0, 65_535)
_MAX_LISTED_PORTS = 8  # of a range whose ports become elements of a set


def merge_ranges(ranges: Iterable[PortRange]) -> tuple[PortRange, ...]:
    """Return the same ports as sorted ranges that neither overlap nor touch."""
    merged: list[PortRange] = []
    for each in sorted(ranges):
        if merged and each.low <= merged[-1].high + 1:
            merged[-1] = PortRange(merged[-1].low, max(merged[-1].high, each.high))
        else:
            merged.append(each)
    return tuple(merged)


class PortSet(NamedTuple):
    """Some ports, as a constant set that no program can change, and a few wide ranges.

    Each wide range needs a rule of its own, because interval sets are not safe (see ``syntax``).
    So does a lone range, because each set makes a table's changes slower.
    """

    name: str
    ranges: tuple[PortRange, ...]  # from ``merge_ranges``

    @property
    def _in_set(self) -> list[PortRange]:
        narrow = [each for each in self.ranges if each.high - each.low < _MAX_LISTED_PORTS]
        return narrow if len(narrow) > 1 else []

    def create(self) -> Iterator[Message]:
        """Return the messages that create and fill the nftables set, if one is needed."""
        if ports := [port for low, high in self._in_set for port in range(low, high + 1)]:
            yield _new_set(self.name, {3: _IS_CONSTANT, 4: _PORT_TYPE, 5: _PORT_BYTES})
            keys: list[Fields] = [{1: {1: port.to_bytes(_PORT_BYTES)}} for port in ports]
            yield from _change_elements(NEW_ELEMENTS, self.name, keys)

    def matches(self, load_port: bytes) -> list[bytes]:
        """Return alternatives that together match the ports, each with the load of the port.

        The set of all ports also matches protocols without ports.
        """
        if self.ranges == (_ALL_PORTS,):
            return [b""]
        in_set = set(self._in_set)
        tests = [expression("lookup", {1: self.name, 2: REGISTER})] if in_set else []
        tests += [in_range(*each) for each in self.ranges if each not in in_set]
        return [load_port + test for test in tests]


class ChainMap(NamedTuple):
    """A verdict map from the numbers of an ``AddressMap`` to chains."""

    name: str

    def create(self) -> Message:
        """Return the netlink message that creates the nftables map."""
        types: Fields = {4: _PRIORITY_TYPE, 5: _NUMBER_BYTES, 6: _VERDICT_TYPE}
        options: Fields = {3: _IS_MAP, 13: _KEY_IN_HOST_ORDER}
        return _new_set(self.name, options | types)

    def jump(self) -> bytes:
        """Return nftables expressions that jump to the chain mapped to ``meta priority``."""
        lookup = expression("lookup", {1: self.name, 2: REGISTER, 3: VERDICT_REGISTER})
        return LOAD_PRIORITY + lookup

    def add(self, number: int, chain: str) -> Iterator[Message]:
        """Return the netlink message that maps a number to a chain."""
        element: Fields = {1: {1: _pack(number)}, 2: {2: {1: JUMP, 2: chain}}}
        return _change_elements(NEW_ELEMENTS, self.name, [element])


class Meter(NamedTuple):
    """An nftables set with a token bucket per address. Addresses beyond ``size`` have no limit."""

    name: str
    version: int
    size: int
    timeout_s: int  # after which an unused bucket expires

    def create(self) -> Message:
        """Return the netlink message that creates the dynamic set for the token buckets."""
        key: Fields = {4: KEY_TYPES[self.version], 5: ADDRESS_BYTES[self.version]}
        limits: Fields = {9: {1: self.size}, 11: (1000 * self.timeout_s).to_bytes(8)}
        return _new_set(self.name, {3: _HAS_TIMEOUT | _IS_DYNAMIC} | key | limits)

    def is_over(self, packets_per_s: int, burst: int) -> bytes:
        """Return the expression that matches packets above the loaded address's rate limit."""
        second = (1).to_bytes(8)
        limit: Fields = {1: packets_per_s.to_bytes(8), 2: second, 3: burst, 5: _OVER}
        fields: Fields = {1: self.name, 3: _UPDATE, 4: REGISTER, 7: {1: "limit", 2: limit}}
        return expression("dynset", fields)


def _pack(number: int) -> bytes:
    return number.to_bytes(_NUMBER_BYTES, sys.byteorder)


def _new_set(name: str, fields: Fields) -> Message:
    # The kernel demands an ID, although our rules refer to sets by name.
    identifier = zlib.crc32(name.encode()).to_bytes(4)
    return Message(NEW_SET, encode({2: name, 10: identifier}) + encode(fields))


def _change_elements(kind: int, name: str, elements: Sequence[Fields]) -> Iterator[Message]:
    for start in range(0, len(elements), MAX_ELEMENTS):
        batch = elements[start : start + MAX_ELEMENTS]
        encoded = b"".join(encode({1: element}) for element in batch)
        yield Message(kind, encode({2: name, _ELEMENTS | NLA_F_NESTED: encoded}))

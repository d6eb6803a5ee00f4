"""Maps, meters and sets of endpoints or ports in nftables, as netlink messages and expressions.

Each expression here takes the key that the one before it has loaded.
"""

import struct
import sys
import zlib
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from ipaddress import ip_network
from math import inf
from typing import NamedTuple

from wgmap.addresses import Endpoint, IPNetwork
from wgmap.net import netfilter as nf
from wgmap.net.netlink import NLA_F_NESTED, Netlink, nested, parse_attributes, read_string
from wgmap.net.nftables.nftrules import (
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
    KEY_TYPES,
    Message,
    PrefixSet,
    commit,
    list_elements,
    list_keys,
)

MAX_ELEMENTS = 500  # in one message, whose attribute has at most 64 KiB
_PORT_TYPE = 13  # nft's number for inet_service
_PORT_BYTES = 2
_INTERFACE_TYPE = 41  # nft's number for ifname
_INTERFACE_BYTES = 16
_PRIORITY_TYPE = 23  # nft's number for classid
_VERDICT_TYPE = (0xFFFFFF00).to_bytes(4)  # NFT_DATA_VERDICT
_TYPE_BITS = 6  # for each part of a concatenated type
_NUMBER_BYTES = 4
_MIN_TIMEOUT_S = 0.01  # The kernel rounds down to its tick, which is no longer.
_PORT = struct.Struct("!H2x")  # Each part of a key is padded to four bytes.
# Notes for nft (NFTNL_UDATA_SET_*BYTEORDER), which would otherwise print numbers reversed.
_KEY_IN_HOST_ORDER = struct.pack("=BBI", 0, 4, 1)
_DATA_IN_HOST_ORDER = struct.pack("=BBI", 1, 4, 1)


class CountedElement(NamedTuple):
    """An element of an nftables map from addresses to a number, with its packet counter."""

    key: bytes
    number: int
    packets: int  # that have matched it


class StaticElement(NamedTuple):
    """An element of a named nftables set or map, in the kernel's encoding."""

    set: str
    key: bytes
    value: bytes | str = b""  # of a map; a string is the name of a counter

    def add(self) -> Message:
        """Return the netlink message that adds the element."""
        fields = _element(self.key)
        if isinstance(self.value, str):
            fields[nf.SetElem.OBJREF] = self.value
        elif self.value:
            fields[nf.SetElem.DATA] = {nf.Data.VALUE: self.value}
        return next(_change_elements(nf.Msg.NEWSETELEM, self.set, [fields]))

    def delete(self) -> Message:
        """Return the netlink message that deletes the element, which must exist."""
        return next(_change_elements(nf.Msg.DELSETELEM, self.set, [_element(self.key)]))


def list_static(connection: Netlink, table: str, name: str) -> Iterator[StaticElement]:
    """Yield the elements of a set or map. Raises NetworkError, with ENOENT if it is missing."""
    for element in list_elements(connection, table, name):
        attributes = parse_attributes(element)
        key = nested(attributes.get(nf.SetElem.KEY, b""), nf.Data.VALUE)
        if counter := attributes.get(nf.SetElem.OBJREF):
            yield StaticElement(name, key, read_string(counter))
        else:
            value = nested(attributes.get(nf.SetElem.DATA, b""), nf.Data.VALUE)
            yield StaticElement(name, key, value)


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
        types: Fields = {
            nf.Set.KEY_TYPE: key_type,
            nf.Set.KEY_LEN: key_bytes,
            nf.Set.DATA_TYPE: _PRIORITY_TYPE,
            nf.Set.DATA_LEN: _NUMBER_BYTES,
        }
        options: Fields = {nf.Set.FLAGS: nf.SetFlag.MAP, nf.Set.USERDATA: _DATA_IN_HOST_ORDER}
        if self.has_counters:
            options[nf.Set.EXPR] = {nf.Expr.NAME: "counter"}
        return _new_set(self.name, options | types)

    def look_up(self) -> bytes:
        """Return nftables expressions that set the packet's ``meta priority`` from this map.

        The key is the address or addresses that the previous expression has loaded.
        """
        return _look_up(self.name, result=REGISTER) + STORE_PRIORITY

    def add(self, numbers: Mapping[bytes, int]) -> Iterator[Message]:
        """Return the messages that add map elements. An existing key must keep its number."""
        elements = [
            _map_element(key, {nf.Data.VALUE: _pack(number)}) for key, number in numbers.items()
        ]
        return _change_elements(nf.Msg.NEWSETELEM, self.name, elements)

    def delete(self, keys: Sequence[bytes]) -> Iterator[Message]:
        """Return the messages that delete map elements, which must exist."""
        return _change_elements(nf.Msg.DELSETELEM, self.name, [_element(key) for key in keys])

    def read(self, connection: Netlink, table: str) -> Iterator[CountedElement]:
        """Yield the map's elements. Raises NetworkError, with ENOENT if the map is missing."""
        for element in list_elements(connection, table, self.name):
            key = nested(element, nf.SetElem.KEY, nf.Data.VALUE)
            value = nested(element, nf.SetElem.DATA, nf.Data.VALUE)
            number = int.from_bytes(value, sys.byteorder)
            packets = nested(element, nf.SetElem.EXPR, nf.Expr.DATA, nf.Counter.PACKETS)
            yield CountedElement(key, number, int.from_bytes(packets))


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
        changes = (nf.Msg.DELSETELEM, found - wanted), (nf.Msg.NEWSETELEM, wanted - found)
        for kind, keys in changes:
            for message in _change_elements(kind, self.name, [_element(key) for key in keys]):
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
            fields: Fields = {
                nf.Set.FLAGS: nf.SetFlag.CONSTANT,
                nf.Set.KEY_TYPE: _PORT_TYPE,
                nf.Set.KEY_LEN: _PORT_BYTES,
            }
            yield _new_set(self.name, fields)
            keys = [_element(port.to_bytes(_PORT_BYTES)) for port in ports]
            yield from _change_elements(nf.Msg.NEWSETELEM, self.name, keys)

    def matches(self, load_port: bytes) -> list[bytes]:
        """Return alternatives that together match the ports, each with the load of the port.

        The set of all ports also matches protocols without ports.
        """
        if self.ranges == (_ALL_PORTS,):
            return [b""]
        in_set = set(self._in_set)
        lookup: Fields = {nf.Lookup.SET: self.name, nf.Lookup.SREG: REGISTER}
        tests = [expression("lookup", lookup)] if in_set else []
        tests += [in_range(*each) for each in self.ranges if each not in in_set]
        return [load_port + test for test in tests]


class ChainMap(NamedTuple):
    """A verdict map from the numbers of an ``AddressMap`` to chains."""

    name: str

    def create(self) -> Message:
        """Return the netlink message that creates the nftables map."""
        types: Fields = {
            nf.Set.KEY_TYPE: _PRIORITY_TYPE,
            nf.Set.KEY_LEN: _NUMBER_BYTES,
            nf.Set.DATA_TYPE: _VERDICT_TYPE,
        }
        options: Fields = {nf.Set.FLAGS: nf.SetFlag.MAP, nf.Set.USERDATA: _KEY_IN_HOST_ORDER}
        return _new_set(self.name, options | types)

    def jump(self) -> bytes:
        """Return nftables expressions that jump to the chain mapped to ``meta priority``."""
        return LOAD_PRIORITY + _look_up(self.name, result=VERDICT_REGISTER)

    def add(self, number: int, chain: str) -> Iterator[Message]:
        """Return the netlink message that maps a number to a chain."""
        verdict: Fields = {nf.Verdict.CODE: nf.VerdictCode.JUMP, nf.Verdict.CHAIN: chain}
        element = _map_element(_pack(number), {nf.Data.VERDICT: verdict})
        return _change_elements(nf.Msg.NEWSETELEM, self.name, [element])


class Meter(NamedTuple):
    """An nftables set with a token bucket per address. Addresses beyond ``size`` have no limit."""

    name: str
    version: int
    size: int
    timeout_s: int  # after which an unused bucket expires

    def create(self) -> Message:
        """Return the netlink message that creates the dynamic set for the token buckets."""
        fields: Fields = {
            nf.Set.FLAGS: nf.SetFlag.TIMEOUT | nf.SetFlag.EVAL,
            nf.Set.KEY_TYPE: KEY_TYPES[self.version],
            nf.Set.KEY_LEN: ADDRESS_BYTES[self.version],
            nf.Set.DESC: {nf.SetDesc.SIZE: self.size},
            nf.Set.TIMEOUT: (1000 * self.timeout_s).to_bytes(8),
        }
        return _new_set(self.name, fields)

    def is_over(self, packets_per_s: int, burst: int) -> bytes:
        """Return the expression that matches packets above the loaded address's rate limit."""
        second = (1).to_bytes(8)
        limit: Fields = {
            nf.Limit.RATE: packets_per_s.to_bytes(8),
            nf.Limit.UNIT: second,
            nf.Limit.BURST: burst,
            nf.Limit.FLAGS: nf.LimitFlag.INV,
        }
        fields: Fields = {
            nf.Dynset.SET_NAME: self.name,
            nf.Dynset.OP: nf.DynsetOp.UPDATE,
            nf.Dynset.SREG_KEY: REGISTER,
            nf.Dynset.EXPR: {nf.Expr.NAME: "limit", nf.Expr.DATA: limit},
        }
        return expression("dynset", fields)


class TimedInterfaces(NamedTuple):
    """An nftables set of interface names, each of which the kernel removes after its timeout."""

    name: str

    @property
    def declaration(self) -> str:
        """The definition of the set, in nft's syntax."""
        return f"set {self.name} {{ type ifname; flags timeout; }}\n"

    def replace(self, timeouts_s: Mapping[str, float]) -> Iterator[Message]:
        """Yield the messages that create the set if it is missing, and replace its elements.

        An interface without any time left is omitted: the kernel takes a timeout of 0 for none.
        """
        fields: Fields = {
            nf.Set.FLAGS: nf.SetFlag.TIMEOUT,
            nf.Set.KEY_TYPE: _INTERFACE_TYPE,
            nf.Set.KEY_LEN: _INTERFACE_BYTES,
            nf.Set.USERDATA: _KEY_IN_HOST_ORDER,
        }
        yield _new_set(self.name, fields)
        yield Message(nf.Msg.DELSETELEM, encode({nf.SetElemList.SET: self.name}), flags=0)
        elements = [
            _element(name.encode().ljust(_INTERFACE_BYTES, b"\0")) | _timeout(timeout_s)
            for name, timeout_s in timeouts_s.items()
            if timeout_s >= _MIN_TIMEOUT_S
        ]
        yield from _change_elements(nf.Msg.NEWSETELEM, self.name, elements)

    def read(self, connection: Netlink, table: str) -> dict[str, float]:
        """Return the seconds that each element has left, or infinity if it has no timeout.

        Raises NetworkError, with ENOENT if the set is missing.
        """
        timed = _list_timed(connection, table, self.name)
        return {key.rstrip(b"\0").decode(errors="replace"): left_s for key, left_s in timed}


class TimedPrefixes(NamedTuple):
    """An nftables set of prefixes, each of which the kernel removes after its timeout."""

    prefixes: PrefixSet

    @property
    def declaration(self) -> str:
        """The definition of the set, in nft's syntax."""
        kind = f"ipv{self.prefixes.version}_addr"
        return f"set {self.prefixes.name} {{ type {kind}; flags timeout; }}\n"

    def change(self, timeouts_s: Mapping[IPNetwork, float]) -> Iterator[Message]:
        """Yield the messages that create the set if it is missing, and set these timeouts.

        A prefix without any time left is deleted.
        """
        name = self.prefixes.name
        fields: Fields = {
            nf.Set.FLAGS: nf.SetFlag.TIMEOUT,
            nf.Set.KEY_TYPE: KEY_TYPES[self.prefixes.version],
            nf.Set.KEY_LEN: ADDRESS_BYTES[self.prefixes.version],
        }
        yield _new_set(name, fields)
        keys = {prefix: _element(prefix.network_address.packed) for prefix in timeouts_s}
        # Older kernels change no timeout, and deleting a missing element aborts the transaction.
        for kind in nf.Msg.NEWSETELEM, nf.Msg.DELSETELEM:
            yield from _change_elements(kind, name, list(keys.values()))
        elements = [
            keys[prefix] | _timeout(timeout_s)
            for prefix, timeout_s in timeouts_s.items()
            if timeout_s >= _MIN_TIMEOUT_S
        ]
        yield from _change_elements(nf.Msg.NEWSETELEM, name, elements)

    def read(self, connection: Netlink, table: str) -> dict[IPNetwork, float]:
        """Return the seconds that each prefix has left. Raises NetworkError."""
        timed = _list_timed(connection, table, self.prefixes.name)
        length = self.prefixes.prefixlen
        return {ip_network((key, length), strict=False): left_s for key, left_s in timed}


def _timeout(timeout_s: float) -> Fields:
    return {nf.SetElem.TIMEOUT: int(1000 * timeout_s).to_bytes(8)}


def _list_timed(connection: Netlink, table: str, name: str) -> Iterator[tuple[bytes, float]]:
    """Yield each key of a set with the seconds that it has left, or infinity without a timeout."""
    for element in list_elements(connection, table, name):
        key = nested(element, nf.SetElem.KEY, nf.Data.VALUE)
        left_ms = nested(element, nf.SetElem.EXPIRATION)
        yield key, int.from_bytes(left_ms) / 1000 if left_ms else inf


def _pack(number: int) -> bytes:
    return number.to_bytes(_NUMBER_BYTES, sys.byteorder)


def _look_up(map_name: str, result: nf.Register) -> bytes:
    fields: Fields = {nf.Lookup.SET: map_name, nf.Lookup.SREG: REGISTER, nf.Lookup.DREG: result}
    return expression("lookup", fields)


def _element(key: bytes) -> Fields:
    return {nf.SetElem.KEY: {nf.Data.VALUE: key}}


def _map_element(key: bytes, data: Fields) -> Fields:
    return {nf.SetElem.KEY: {nf.Data.VALUE: key}, nf.SetElem.DATA: data}


def _new_set(name: str, fields: Fields) -> Message:
    # The kernel demands an ID, although our rules refer to sets by name.
    identifier = zlib.crc32(name.encode()).to_bytes(4)
    names: Fields = {nf.Set.NAME: name, nf.Set.ID: identifier}
    return Message(nf.Msg.NEWSET, encode(names | fields))


def _change_elements(kind: nf.Msg, name: str, elements: Sequence[Fields]) -> Iterator[Message]:
    for start in range(0, len(elements), MAX_ELEMENTS):
        batch = elements[start : start + MAX_ELEMENTS]
        encoded = b"".join(encode({nf.List.ELEM: element}) for element in batch)
        fields: Fields = {nf.SetElemList.SET: name, nf.SetElemList.ELEMENTS | NLA_F_NESTED: encoded}
        yield Message(kind, encode(fields))

"""Which records answer for a peer, and for addresses without a mapping.

Records are bytes, written from rows: the codec would take ten times as long. All have the A bit;
``join`` takes it from them where an answer is not authoritative.
"""

import struct
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable
from functools import cache, lru_cache, partial
from ipaddress import IPv6Address
from typing import NamedTuple

from msgspec.structs import replace

from wgmap.addresses import prefix_from_bytes, relay_address
from wgmap.lisp.messages import WIREGUARD_KEY_ALGORITHM, Action, Eid, Record
from wgmap.lisp.records import (
    AFI_LCAF,
    AUTHORITATIVE,
    DEFAULT_PORT,
    NOT_EARLY,
    PARTIAL,
    REACHABLE,
    TYPE_AFI_LIST,
    TYPE_INSTANCE_ID,
    TYPE_NAT_TRAVERSAL,
    TYPE_SECURITY_KEY,
    encode_extension,
    encode_record,
)
from wgmap.wg.keys import KEY_BYTES, PublicKey
from wgmap_cluster.responder.tables import Space, Tables
from wgmap_cluster.state import rows
from wgmap_cluster.state.prefixes import covers, host, is_host
from wgmap_cluster.state.rows import Mapping, Place, Revocation, Server

MAX_RECORDS = 128  # of one peer in one answer
MAX_PIECES = 64  # of one mapping, without those of other peers inside it
MAX_STEPS = 384  # prefixes that are examined to find the pieces of all mappings of one peer
MAX_FENCES = 4  # mappings of an address's owner that are compared to widen a negative answer
# A peer's further records have only their first locator: agents take its endpoints from the first
# record. So all records fit into 28 KB, whatever the peer has registered.
FULL_RECORDS = 4
MAX_KEPT = 1 << 14  # peers whose records are kept; 10 MB
UNKNOWN_TTL_MINUTES = 1
OUTSIDE_TTL_MINUTES = 15
SERVERS_TTL_MINUTES = 60
RELAY_PRIORITY = 254  # the last that is used (RFC 9301, section 5.4)

# The layouts are drawn in ``wgmap.lisp.records``.
_AFI = {0: b"\0\0", 4: b"\0\1", 16: b"\0\2"}  # by the size of an address
_A_BYTE = 6  # of a record
_P_BYTE = 7
_head = struct.Struct("!IBBBBH").pack
_lcaf = partial(struct.Struct("!H2xBxH").pack, AFI_LCAF)  # takes type and length
_plain_locator = struct.Struct("!BBBBH").pack
_KEY_HEAD = struct.pack("!BBBBH", 1, 0, WIREGUARD_KEY_ALGORITHM, 0, KEY_BYTES)
_LCAF_BYTES = 8


class PeerRecords(NamedTuple):
    """The records of one peer."""

    records: list[bytes]
    left_out: list[Place]  # mappings of which only the largest pieces are among them


class Answers:
    """Writes records from the tables, and keeps those of the peers that were looked up last."""

    def __init__(self, tables: Tables, relay: PublicKey | None) -> None:
        """``relay``: see ``limits.Settings``."""
        self._tables, self._relay = tables, relay
        self._peers: OrderedDict[int, PeerRecords] = OrderedDict()

    def forget(self, peer: int) -> None:
        """Write the records of a peer again: it changed, or what lies inside its prefixes."""
        self._peers.pop(peer, None)

    def of_peer(self, peer: int) -> PeerRecords:
        """Return all records of a peer, without the prefixes of others inside its own."""
        if (known := self._peers.get(peer)) is not None:
            return known
        pieces, left_out = self._pieces(self._tables.mappings_of(peer))
        records = [self.write(piece, position) for position, piece in enumerate(pieces)]
        found = PeerRecords(records, left_out)
        if len(pieces) == 1 and is_host(pieces[0].prefix):
            return found  # in a large network, keeping these costs more than it saves
        if len(self._peers) >= MAX_KEPT:
            self._peers.popitem(last=False)
        self._peers[peer] = found
        return found

    def _pieces(self, mappings: Collection[Mapping]) -> tuple[list[Mapping], list[Place]]:
        """Cut other peers' prefixes out of mappings; also return those that did not fit whole."""
        pieces = []
        with_holes = []
        for mapping in mappings:
            if is_host(mapping.prefix) or self._space(mapping).pieces(mapping, 1, 1)[0]:
                pieces.append(mapping)
            else:
                with_holes.append(mapping)
        left_out = []
        for mapping in with_holes:
            room = min(MAX_PIECES, MAX_RECORDS - len(pieces))
            steps = MAX_STEPS // len(with_holes)
            prefixes, are_all = self._space(mapping).pieces(mapping, room, steps)
            pieces += [replace(mapping, prefix=prefix) for prefix in prefixes]
            if not are_all:
                left_out.append(mapping.key)
        return pieces, left_out

    def _space(self, mapping: Mapping) -> Space:
        return self._tables.space(mapping.instance, len(mapping.prefix) - 1)

    def for_lookup(self, mapping: Mapping, place: Place) -> list[bytes]:
        """Return the records of a mapping's peer, one of which holds the host at ``place``."""
        records, left_out = self.of_peer(mapping.peer)
        if not left_out:
            return records
        if mapping.key in left_out:
            part = self.part(mapping, place)
            if not any(self.write(part, position) in records for position in (0, FULL_RECORDS)):
                records = [*records, self.write(part, len(records))]
        return as_partial(records)

    def write(self, mapping: Mapping, position: int = 0) -> bytes:
        """Write a mapping for agents, as the record at ``position`` among those of its peer.

        The relay's address is added where a NAT may be in the way.
        """
        peer = self._tables.peers[mapping.peer]
        if self._relay and mapping.data_key:
            mapping = relayed(mapping, peer.control_address, self._relay)
        if position >= FULL_RECORDS:
            mapping = replace(mapping, locators=mapping.locators[:1])
        return record_bytes(mapping, peer_id=peer.id)

    def withdrawal(self, last: Mapping) -> bytes:
        """Write the record for a peer that has no mapping left: its last one, with TTL 0."""
        peer = self._tables.peers[last.peer]
        return record_bytes(replace(last, locators=(), ttl_minutes=0), peer_id=peer.id)

    def part(self, mapping: Mapping, place: Place) -> Mapping:
        """Return the largest part of a mapping around a host that holds no other peer's."""
        prefix = self._space(mapping).free(place[1][1:], mapping.prefix[0], mapping.peer)
        return replace(mapping, prefix=prefix)

    def negative(self, place: Place) -> bytes:
        """Return the record of a host without a mapping, as wide as it is true."""
        instance, asked = place
        address, tables = asked[1:], self._tables
        overlay = tables.overlay(instance)
        inside = [wide[0] for wide in overlay if covers(wide, asked)]
        fences = [] if inside else [*overlay, tables.cluster.control_prefix]
        (_, enrolled), owner = tables.owner(place)
        mappings = tables.mappings_of(owner)
        if len(mappings) > MAX_FENCES:
            fences.append(asked)
        elif owner:
            fences += [enrolled, *(mapping.prefix for mapping in mappings)]
        length = max([*inside, *(_apart(fence, address) for fence in fences)])
        prefix = tables.space(instance, len(address)).free(address, length)
        # Without an overlay nothing is outside.
        return negative(instance, prefix, may_come=bool(inside or not overlay))

    def servers(self, instance: int) -> list[Mapping]:
        """Return the server set: each control address with its key and underlay endpoint."""
        return [_server(instance, row) for row in self._tables.servers.values()]


def _apart(fence: bytes, address: bytes) -> int:
    """Return the length at which a prefix around an address is all inside a fence, or all outside.

    0 where they are of different families.
    """
    if len(fence) != len(address) + 1:
        return 0
    differing = int.from_bytes(fence[1:]) ^ int.from_bytes(address)
    return min(fence[0], 8 * len(address) + 1 - differing.bit_length())


def record_bytes(mapping: Mapping, *, early: bool = True, peer_id: int = 0) -> bytes:
    """Write a mapping; ``early`` and ``peer_id``: see ``Record``."""
    prefix, locators = mapping.prefix, mapping.locators
    eid = _AFI[len(prefix) - 1] + prefix[1:]
    if mapping.instance:
        eid = mapping.instance.to_bytes(4) + eid
        eid = _lcaf(TYPE_INSTANCE_ID, len(eid)) + eid
    flags = 0 if early else NOT_EARLY
    count = len(locators) + bool(peer_id)
    data = _head(mapping.ttl_minutes, count, prefix[0], AUTHORITATIVE, flags, mapping.version)
    data += eid
    for at in locators:
        data += _keyed(at, mapping.data_key) if mapping.data_key else _plain(at)
    return data + encode_extension(peer_id) if peer_id else data


def _plain(at: rows.Locator) -> bytes:
    head = _plain_locator(at.priority, at.weight, 255, 0, REACHABLE)
    return head + _AFI[len(at.address)] + at.address


def _keyed(at: rows.Locator, key: bytes) -> bytes:
    address, private = at.address, at.private_address
    pack, lists, afi, inside, keyed = _layout(len(address), len(private))
    nat = at.port, afi, address, inside, private
    return pack(at.priority, at.weight, lists, *nat, keyed, key, afi, address)


@cache
def _layout(size: int, private: int) -> tuple[Callable[..., bytes], bytes, bytes, bytes, bytes]:
    """Lay out an AFI list of an LCAF 7, which has the port, and an LCAF 11, which has the key."""
    nat, key = 10 + size + private, len(_KEY_HEAD) + KEY_BYTES + 2 + size
    lists = bytes((255, 0, 0, REACHABLE)) + _lcaf(TYPE_AFI_LIST, 2 * _LCAF_BYTES + nat + key)
    lists += _lcaf(TYPE_NAT_TRAVERSAL, nat)
    layout = struct.Struct(f"!BB20s2xH2s{size}s2x2s{private}s14s{KEY_BYTES}s2s{size}s")
    return layout.pack, lists, _AFI[size], _AFI[private], _lcaf(TYPE_SECURITY_KEY, key) + _KEY_HEAD


def join(records: Iterable[bytes], *, authoritative: bool) -> bytes:
    """Join records, with the A bit or without it."""
    if not authoritative:
        records = [
            one[:_A_BYTE] + bytes((one[_A_BYTE] & ~AUTHORITATIVE,)) + one[_A_BYTE + 1 :]
            for one in records
        ]
    return b"".join(records)


def as_partial(records: list[bytes]) -> list[bytes]:
    """Return the records of a peer with the P bit: pieces that an agent got earlier stay valid."""
    first = bytearray(records[0])
    first[_P_BYTE] |= PARTIAL
    return [bytes(first), *records[1:]]


def plain(mapping: Mapping) -> Mapping:
    """Return a mapping without its key, which a plain LISP client cannot read."""
    return replace(mapping, data_key=b"")


def relayed(mapping: Mapping, control: bytes, server: PublicKey) -> Mapping:
    """Add a peer's relay address at a server as the last locator, if the peer may need it.

    It does behind a NAT, and if it registered its ``control`` address: with its data port.
    Answers about other hosts stay as short as they are.
    """
    hidden = [at for at in mapping.locators if at.private_address or at.address == control]
    if mapping.locators and not hidden:
        return mapping
    ports = [at.port for at in hidden if at.address == control]
    direct = [at for at in mapping.locators if at.address != control]
    address = relay_address(server, IPv6Address(control), mapping.instance).packed
    relay = rows.Locator(address, ports[0] if ports else DEFAULT_PORT, RELAY_PRIORITY, 100)
    return replace(mapping, locators=(*direct, relay))


def _server(instance: int, row: Server) -> Mapping:
    """Return a map server as a mapping of its control address."""
    at = rows.Locator(row.underlay, row.control_port, 1, 100)
    where = host(row.control_address)
    return Mapping(instance, where, 0, row.control_key, (at,), SERVERS_TTL_MINUTES, 0)


@lru_cache(maxsize=4096)
def negative(instance: int, prefix: bytes, *, may_come: bool) -> bytes:
    """Write that a prefix has no mapping; ``may_come``: it lies in an overlay."""
    ttl_minutes = UNKNOWN_TTL_MINUTES if may_come else OUTSIDE_TTL_MINUTES
    action = Action.SEND_MAP_REQUEST if may_come else Action.NATIVELY_FORWARD
    eid = Eid(prefix_from_bytes(prefix), instance)
    return encode_record(Record(eid, (), ttl_minutes, action, authoritative=True))


@lru_cache(maxsize=1024)
def revocation(row: Revocation) -> bytes:
    """Write the record that makes agents drop a revoked peer, and never accept it again."""
    prefix = row.prefixes[0] if row.prefixes else host(bytes(4))  # a record needs an EID
    eid = Eid(prefix_from_bytes(prefix), row.instance)
    action = Action.AUTHENTICATION_FAILURE
    return encode_record(Record(eid, (), 0, action, authoritative=True, peer_id=row.peer_id))

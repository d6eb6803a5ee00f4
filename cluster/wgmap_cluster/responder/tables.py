"""The responder's copy of the replicated tables, with the longest match of its lookups."""

from collections import deque
from collections.abc import Collection, Iterable, Iterator
from itertools import chain, islice
from socket import AF_INET, AF_INET6, inet_ntop, inet_pton

import pytricia
from sortedcontainers import SortedList

from wgmap_cluster.state.prefixes import around, is_host
from wgmap_cluster.state.rows import Mapping, Peer, Place, tombstone
from wgmap_cluster.state.state import State

MAX_SCAN = 256  # neighbours that are looked at; the next one counts as another peer's
_LAST = b"\xff"  # behind an address: after all its lengths
_FAMILY = {4: AF_INET, 16: AF_INET6}


class Space:
    """The prefixes of one instance and address family: longest match, and the room between them.

    Nearly all mappings are of hosts, which the tables find by an exact match: only wider prefixes
    are in the trie. The room depends on enrolled prefixes alone, so no registration changes the
    records of another peer. A sorted key is an address and then a length: a prefix comes before
    all that are inside it.
    """

    __slots__ = ("_bits", "_order", "_owners", "_wide")

    def __init__(self, size: int, owners: dict[bytes, int]) -> None:
        """``size``: of an address in bytes. ``owners``: the peer of each enrolled prefix."""
        self._owners = owners
        self._bits = 8 * size
        self._order = SortedList()
        self._wide = pytricia.PyTricia(self._bits, _FAMILY[size], True)

    def __len__(self) -> int:
        return len(self._order) + len(self._wide)

    def index_enrolled(self, prefix: bytes) -> None:
        """Update the order after a prefix was added to ``owners`` or removed from there."""
        self._order.discard(_key(prefix))
        if prefix in self._owners:
            self._order.add(_key(prefix))

    def put(self, mapping: Mapping) -> None:
        """Add or replace a mapping that is wider than a host."""
        self._wide.insert(mapping.prefix[1:], mapping.prefix[0], mapping)

    def remove(self, prefix: bytes) -> None:
        """Remove a mapping that is wider than a host."""
        self._wide.delete((prefix[1:], prefix[0]))

    def match(self, address: bytes) -> Mapping | None:
        """Return the mapping with the longest prefix that holds an address, but for a host's."""
        found: Mapping | None = self._wide.get(address)
        return found

    def free(self, address: bytes, length: int, peer: int = 0) -> bytes:
        """Return the largest prefix around an address that holds no other peer's enrolled prefix.

        It has ``length`` at least. No prefix of another peer that holds the address may be longer.
        """
        value, whole = int.from_bytes(address), around(address, length)
        before = self._order.irange(_key(whole), address, (False, False), reverse=True)
        after = self._order.irange(address + _LAST, self._end(whole))
        for keys in (before, after):
            for near in islice(self._foreign(keys, peer), 1):
                differing = int.from_bytes(near[1:]) ^ value
                length = max(length, self._bits + 1 - differing.bit_length())
        return around(address, length)

    def pieces(self, mapping: Mapping, most: int, steps: int) -> tuple[list[bytes], bool]:
        """Return the largest parts of a mapping without any other peer's, and if these are all.

        At most ``most`` parts are returned, and at most ``steps`` prefixes examined.
        """
        found: list[bytes] = []
        parts = deque([mapping.prefix])
        for _ in range(steps):
            if not parts or len(found) >= most:
                break
            part = parts.popleft()
            inside = self._order.irange(_key(part), self._end(part))
            foreign = next(self._foreign(inside, mapping.peer), None)
            if foreign is None:
                found.append(part)
            elif foreign != part:
                half = 1 << self._bits - part[0] - 1
                length, first = bytes((part[0] + 1,)), int.from_bytes(part[1:])
                parts += (length + one.to_bytes(self._bits // 8) for one in (first, first + half))
        return found, not parts

    def _foreign(self, keys: Iterable[bytes], peer: int) -> Iterator[bytes]:
        """Yield the prefixes of other peers; the one after MAX_SCAN counts as such."""
        for count, key in enumerate(keys):
            prefix = key[-1:] + key[:-1]
            if count == MAX_SCAN or self._owners[prefix] != peer:
                yield prefix

    def _end(self, prefix: bytes) -> bytes:
        """Return what comes in order after all keys inside a prefix."""
        last = int.from_bytes(prefix[1:]) | (1 << self._bits - prefix[0]) - 1
        return last.to_bytes(self._bits // 8) + _LAST


def _key(prefix: bytes) -> bytes:
    return prefix[1:] + prefix[:1]


class Tables(State):
    """The tables as of ``index``."""

    def __init__(self) -> None:
        """Start empty."""
        super().__init__()
        self.index = 0
        self._spaces: dict[tuple[int, int], Space] = {}  # by instance and size of an address
        # Names with capitals, written without: the numbers of their peers.
        self._lowered: dict[str, tuple[int, ...]] = {}

    def _index_peer(self, peer: Peer | None, by: int) -> None:
        super()._index_peer(peer, by)
        if peer is None:
            return
        for prefix in peer.spec.prefixes:
            self.space(peer.instance, len(prefix) - 1).index_enrolled(prefix)
        if (name := peer.name.lower()) == peer.name:
            return
        numbers = tuple(one for one in self._lowered.pop(name, ()) if one != peer.number)
        if numbers := (*numbers, *([peer.number] if by > 0 else ())):
            self._lowered[name] = numbers

    def _index_mapping(self, place: Place, old: Mapping | None, new: Mapping | None) -> None:
        super()._index_mapping(place, old, new)
        if is_host(place[1]):
            return
        if new is not None:
            self.space(new.instance, len(new.prefix) - 1).put(new)
        elif old is not None:
            self.space(old.instance, len(old.prefix) - 1).remove(old.prefix)

    def space(self, instance: int, size: int) -> Space:
        """Return the prefixes of an instance with addresses of so many bytes."""
        space = self._spaces.get((instance, size))
        if space is None:
            owners = self._owners.setdefault(instance, {})
            space = self._spaces[instance, size] = Space(size, owners)
        return space

    def peer_at(self, address: str) -> Peer | None:
        """Return the peer with this control address, unless it is revoked."""
        peer = self.peers.get(self.addresses.get(_packed(address), 0))
        return None if peer is None or peer.revoked else peer

    def named(self, name: str, instance: int) -> Peer | None:
        """Return the peer that has a name in DNS, where capitals do not count (RFC 4343).

        Of several it is the one that was enrolled first: nobody takes a name by other capitals.
        """
        name = name.lower()
        numbers = {*self._lowered.get(name, ()), self.names.get(name, 0)}
        peers = (self.peers[one] for one in sorted(numbers) if one)
        return next((one for one in peers if one.instance == instance and not one.revoked), None)

    def invitation_at(self, address: str) -> str | None:
        """Return the invitation that has a tunnel with this control address."""
        return self.invited.get(_packed(address))

    def mappings_of(self, peer: int) -> Collection[Mapping]:
        """Return the mappings of a peer."""
        return self.held.get(peer, {}).values()

    def takes_keys(self, peer: Peer) -> bool:
        """Say whether a peer understands locators with keys (type 11).

        It does where it registered one, or nothing yet and is an agent.
        """
        for mapping in self.mappings_of(peer.number):
            return bool(mapping.data_key)
        return bool(peer.control_key) and not peer.spec.lisp_key

    def find(self, place: Place) -> Mapping | None:
        """Return the mapping that serves a host."""
        found = self.mappings.get(place)
        if found is not None:
            return found
        instance, prefix = place
        found = self.space(instance, len(prefix) - 1).match(prefix[1:])
        return found if found and self.serves(found, place) else None

    def around(self, place: Place) -> list[Mapping]:
        """Return the mappings around a prefix, the narrowest first."""
        wider = (
            self.mappings.get(one) for one in self._mapping_lengths.covering(place) if one != place
        )
        return [one for one in wider if one is not None]

    def dismantle(self, count: int) -> bool:
        """Let go of so many rows; False where none is left. All at once would stop every answer."""
        rows = list(islice(chain.from_iterable(table.values() for table in self.tables), count))
        for row in rows:
            self.put(tombstone(row))
        return bool(rows)


def _packed(address: str) -> bytes:
    return inet_pton(AF_INET6 if ":" in address else AF_INET, address)


def address_of(peer: Peer) -> str:
    """Return a peer's control address, as the kernel writes source addresses."""
    return inet_ntop(_FAMILY[len(peer.control_address)], peer.control_address)

"""The replicated tables with the indexes that follow from them: the same in every process.

Everything is changed through ``put``, row by row, so that indexes and tables cannot disagree.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Iterator
from itertools import islice
from typing import Any, NamedTuple

from msgspec.structs import force_setattr
from sortedcontainers import SortedDict

from wgmap_cluster.state.prefixes import MESH_BITS, around
from wgmap_cluster.state.rows import (
    NO_VERSION,
    TABLES,
    Allocation,
    Audit,
    Cluster,
    Instance,
    Invitation,
    Mapping,
    Peer,
    Place,
    Registration,
    Revocation,
    Row,
    Server,
    Tombstone,
    VersionFloor,
    newest,
    table_of,
)


class Lengths:
    """Which prefix lengths a table has: a longest match tries only those, a handful in practice."""

    def __init__(self) -> None:
        """Start without any prefix."""
        self._counts: dict[tuple[int, int], Counter[int]] = defaultdict(Counter)
        self._longest_first: dict[tuple[int, int], tuple[int, ...]] = {}

    def count(self, place: Place, by: int) -> None:
        """Count one more prefix, or (-1) one less."""
        space, length = (place[0], len(place[1])), place[1][0]
        counts = self._counts[space]
        before, counts[length] = counts[length], counts[length] + by
        if not (before and counts[length]):
            self._longest_first[space] = tuple(sorted(+counts, reverse=True))

    def covering(self, place: Place) -> Iterator[Place]:
        """Yield the places of all lengths in use around a prefix, itself first."""
        instance, prefix = place
        for length in self._longest_first.get((instance, len(prefix)), ()):
            if length == prefix[0]:
                yield place
            elif length < prefix[0]:
                yield instance, around(prefix[1:], length)


class Counts(NamedTuple):
    """Sizes, for status and metrics; ``peers`` without the revoked ones."""

    peers: int
    revoked: int
    mappings: int
    servers: int


class State:
    """Tables and indexes; read the dictionaries, change them only through ``put``."""

    def __init__(self) -> None:
        """Start empty."""
        self.cluster = Cluster()
        self.servers: dict[str, Server] = {}
        self.peers: dict[int, Peer] = {}
        self.registrations: dict[int, Registration] = {}
        self.mappings: dict[Place, Mapping] = {}
        self.past: dict[Place, VersionFloor] = {}
        self.audit: dict[int, Audit] = {}
        # By number: a copy gets new ones before it has all that are older.
        self._revocations = SortedDict()
        self.revocations: dict[int, Revocation] = self._revocations
        self.instances: dict[int, Instance] = {}
        self.invitations: dict[str, Invitation] = {}
        self.allocations: dict[int, Allocation] = {}
        self.tables: tuple[dict[Any, Any], ...] = (  # as in TABLES
            *({}, self.servers, self.peers, self.registrations, self.mappings),
            *(self.past, self.audit, self.revocations, self.instances),
            *(self.invitations, self.allocations),
        )
        self.names: dict[str, int] = {}  # of peers, revoked or not: their numbers
        self.keys: dict[bytes, int] = {}  # by control key
        self.addresses: dict[bytes, int] = {}  # by control address
        self.invited: dict[bytes, str] = {}  # by control address: of which invitation
        self.data_keys: dict[bytes, int] = {}  # by the data key that a peer registered last
        self.held: dict[int, dict[Place, Mapping]] = {}  # by peer: what it has registered
        self.members: Counter[int] = Counter()  # of instances: peers that are not revoked
        self.sizes: Counter[int] = Counter()  # of instances: mappings
        self._numbers: list[int] = []  # of all peers; it only grows, so all walks share it
        self._owners: dict[int, dict[bytes, int]] = {}  # by instance, then by prefix
        self._owned, self._mapped, self._passed = Lengths(), Lengths(), Lengths()

    def put(self, row: Row) -> None:
        """Set or remove one row, and keep the indexes."""
        old: Any
        new: Any = None
        key: Any
        if type(row) is Tombstone:
            kind, key = TABLES[row.table], row.place
            old = self.tables[row.table].pop(key, None)
        else:
            if type(row) is Mapping:
                self._share(row)
            kind, key, new = type(row), row.key, row
            table = self.tables[table_of(kind)]
            old, table[key] = table.get(key), row
        if kind is Registration:
            self._index_data_key(key, old.data_key if old else b"", new.data_key if new else b"")
        elif kind is Mapping:
            self._index_mapping(key, old, new)
        elif kind is Peer:
            self._numbers += () if old else (key,)
            self._index_peer(old, -1)
            self._index_peer(new, 1)
        elif kind is Cluster:
            self.cluster = new or Cluster()
        elif kind is Invitation:
            self._index_invitation(old, new)
        elif kind is VersionFloor and (old is None) != (new is None):
            self._passed.count(key, 1 if new else -1)

    def _share(self, row: Mapping) -> None:
        """Reuse equal values of the peer's other rows: each decoded row has its own copies."""
        if (peer := self.peers.get(row.peer)) is not None:
            force_setattr(row, "peer", peer.number)
            enrolled = peer.spec.prefixes
            if row.prefix in enrolled:
                force_setattr(row, "prefix", enrolled[enrolled.index(row.prefix)])
        for other in islice(self.held.get(row.peer, {}).values(), 1):
            if row.data_key == other.data_key:
                force_setattr(row, "data_key", other.data_key)
            if row.locators == other.locators:
                force_setattr(row, "locators", other.locators)

    def _index_data_key(self, peer: int, before: bytes, after: bytes) -> None:
        if before != after:
            self.data_keys.pop(before, None)
            if after:
                self.data_keys[after] = peer

    def _index_invitation(self, old: Invitation | None, new: Invitation | None) -> None:
        for address in old.addresses if old else ():
            del self.invited[address]
        if new is not None:
            self.invited |= dict.fromkeys(new.addresses, new.id)

    def _index_peer(self, peer: Peer | None, by: int) -> None:
        if peer is None:
            return
        indexes: tuple[tuple[dict[Any, int], str | bytes], ...] = (
            (self.names, peer.name),
            (self.addresses, peer.control_address),
            (self.keys, peer.control_key),
        )
        for index, key in indexes:
            if by < 0:
                index.pop(key, None)
            elif key:
                index[key] = peer.number
        if peer.revoked:
            return
        self.members[peer.instance] += by
        owners = self._owners.setdefault(peer.instance, {})
        for prefix in peer.spec.prefixes:
            self._owned.count((peer.instance, prefix), by)
            if by < 0:
                owners.pop(prefix, None)
            else:
                owners[prefix] = peer.number

    def _index_mapping(self, place: Place, old: Mapping | None, new: Mapping | None) -> None:
        if old is not None and (new is None or new.peer != old.peer):
            held = self.held[old.peer]
            del held[place]
            if not held:
                del self.held[old.peer]
        if new is not None:
            self.held.setdefault(new.peer, {})[place] = new
        if (old is None) != (new is None):
            by = -1 if new is None else 1
            self.sizes[place[0]] += by
            self._mapped.count(place, by)

    def walk(self, kinds: Collection[type[Row]], most: int) -> Iterator[tuple[Row, ...]]:
        """Yield the rows of some tables, ``most`` in a piece, each as it is when its piece comes.

        Rows that are added meanwhile may be left out: whoever needs them takes the changes as well.
        """
        places = (place for peer in self._numbers for place in list(self.held.get(peer, ())))
        # A copy of the keys of these tables would cost megabytes for each reader that is stuck.
        large = {Peer: self._numbers, Registration: self._numbers, Mapping: places}
        if self.cluster.restoring:  # a restore adds peers last: their numbers miss rows until then
            large = {}
        for kind, table in zip(TABLES, self.tables, strict=True):
            keys: Iterator[Any] = iter(large.get(kind) or list(table) if kind in kinds else ())
            while piece := list(islice(keys, most)):
                if rows := tuple(table[key] for key in piece if key in table):
                    yield rows

    # What is there.

    def peer(self, name: str) -> Peer | None:
        """Return the peer of a name, revoked or not."""
        number = self.names.get(name)
        return None if number is None else self.peers[number]

    def overlay(self, instance: int) -> tuple[bytes, ...]:
        """Return the prefixes of an instance's overlay."""
        own = self.instances.get(instance)
        return (own.overlay if own else ()) or self.cluster.overlay

    def reserved(self) -> Iterator[bytes]:
        """Yield the prefixes that nobody may enrol: control, and around mesh addresses."""
        if self.cluster.control_prefix:
            yield self.cluster.control_prefix
        for server in self.servers.values():
            yield around(server.mesh_address, MESH_BITS[len(server.mesh_address)])

    def owners(self, place: Place) -> Iterator[tuple[Place, int]]:
        """Yield the enrolled prefixes that hold a prefix, the longest first, and their peers."""
        for wide in self._owned.covering(place):
            if (peer := self._owners[place[0]].get(wide[1])) is not None:
                yield wide, peer

    def owner(self, place: Place) -> tuple[Place, int]:
        """Return the longest enrolled prefix that holds a prefix, and the peer that so owns it.

        Itself and 0, which is nobody's number, where there is none.
        """
        exact = self._owners.get(place[0], {}).get(place[1])
        return (place, exact) if exact else next(self.owners(place), (place, 0))

    def match(self, place: Place) -> Mapping | None:
        """Return the most specific mapping that holds a prefix, if it serves that prefix."""
        found = (self.mappings.get(wide) for wide in self._mapped.covering(place))
        mapping = next(filter(None, found), None)
        return mapping if mapping and self.serves(mapping, place) else None

    def serves(self, mapping: Mapping, place: Place) -> bool:
        """Say whether a mapping applies to a prefix inside it.

        It does not apply to prefixes that are enrolled for other peers, even while those peers
        have no mapping: their packets must be dropped rather than go to somebody else.
        """
        return all(
            owner == mapping.peer
            for (_, enrolled), owner in self.owners(place)
            if enrolled[0] > mapping.prefix[0]
        )

    def last_version(self, place: Place) -> int:
        """Return the newest version that a mapping of a prefix may have had before."""
        version = NO_VERSION
        for wide in self._passed.covering(place):
            if wide in self.past:
                version = newest(version, self.past[wide].version)
        # Never compared with the others: the floor may be half the circle away from them.
        return version or self.cluster.version_floor

    def revoked_since(self, number: int, most: int) -> Iterator[Revocation]:
        """Yield the first ``most`` revocations after a number, the oldest first.

        Numbers have gaps: a restore continues far above those of its backup.
        """
        newer = self._revocations.irange(minimum=number, inclusive=(False, True))
        return (self.revocations[each] for each in islice(newer, most))

    def counts(self) -> Counts:
        """Return sizes."""
        revoked = len(self.peers) - sum(self.members.values())
        return Counts(len(self.peers) - revoked, revoked, len(self.mappings), len(self.servers))

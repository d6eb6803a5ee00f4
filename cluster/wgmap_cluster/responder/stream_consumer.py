"""Applies the replica's change stream to the responder's tables.

The responder answers from its own copy of the state. The replica keeps that copy current through
the *change stream* (``stream.messages``), which also brings the lease. The stream carries changed
rows, or a snapshot of all rows if the responder is new or too far behind.

Both yield ``Effects``, a summary of what has changed for agents, from which ``notifier`` decides
whom to notify. For a snapshot they are found by comparing the old tables with the new ones.
Gateways are only told to poll the ``ChangeFeed``, a list of the recently changed prefixes, which is
filled here too. Start reading at ``StreamConsumer.apply``.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice

from wgmap.identifiers import PeerNumber, TenantId
from wgmap.protocol.trust import fence_in
from wgmap.wg.keys import PublicKey
from wgmap_cluster.responder.answers import Answers
from wgmap_cluster.responder.change_feed import ChangeFeed
from wgmap_cluster.responder.tables import Tables
from wgmap_cluster.responder.verdicts import Verdicts
from wgmap_cluster.state import quota
from wgmap_cluster.state.prefixes import is_host
from wgmap_cluster.state.rows import (
    Mapping,
    Peer,
    Place,
    Policy,
    Proof,
    Revocation,
    Row,
    Server,
    SigningKey,
    Tenant,
    Tombstone,
    table_of,
)
from wgmap_cluster.stream.messages import Frame
from wgmap_cluster.stream.shards import ALL_TENANTS, Shard

SERVER_SET = PeerNumber(0)  # the subject that stands for the map servers; no peer has this number
CHUNK_SIZE = 200  # subjects that are compared, or rows that are freed, in one step of about 2 ms


@dataclass(slots=True)
class Effects:
    """The consequences of a batch of changes for agents that know the previous state.

    Dictionaries with None values serve as ordered sets.
    """

    changed: dict[PeerNumber, None] = field(default_factory=dict)  # subjects whose records changed
    withdrawn: list[Mapping] = field(default_factory=list)  # mappings that their peers lost
    added: list[Mapping] = field(default_factory=list)
    revocations: dict[int, Revocation] = field(default_factory=dict)  # new ones, by number
    removed_peers: dict[PeerNumber, None] = field(
        default_factory=dict
    )  # inactive, deleted or moved
    # Peers, and whole tenants, whose agents may have an outdated assignment now.
    reassigned_peers: dict[PeerNumber, None] = field(default_factory=dict)
    reassigned_tenants: set[TenantId] = field(default_factory=set)
    # Peers, and whole tenants, whose policy verdicts may have changed.
    rechecked_peers: set[PeerNumber] = field(default_factory=set)
    rechecked_tenants: set[TenantId] = field(default_factory=set)
    changed_feeds: set[TenantId] = field(default_factory=set)  # whose gateways must poll


def _collect_effects(tables: Tables, row: Row, effects: Effects) -> None:  # noqa: C901  # a case for each table
    """Add to ``effects`` what agents must be told about a changed row, before it is applied."""
    deleted = tables.tables[row.table].get(row.place) if isinstance(row, Tombstone) else None
    match deleted or row:
        case Mapping() as mapping:
            _collect_mapping_effects(tables, mapping.key, None if deleted else mapping, effects)
        case Proof(number) if not deleted:
            # A signed host's signature of its data key. Its records carry that proof, but a new one
            # changes no ``Mapping`` row, so the case above would not notice it.
            effects.changed[number] = None
        case Server() | SigningKey():
            effects.changed[SERVER_SET] = None
        case Revocation(number) as revocation if number not in tables.revocations:
            effects.revocations[number] = revocation
        case Peer() as peer:
            _collect_peer_effects(tables, peer.number, None if deleted else peer, effects)
        case Tenant(number) as tenant if not deleted:
            old = tables.tenant(number)
            assigned = tenant.name, tenant.overlay, tenant.domain
            if old and (old.name, old.overlay, old.domain) != assigned:
                effects.reassigned_tenants.add(number)
            if tables.is_suspended(number) != tenant.suspended:
                effects.reassigned_tenants.add(number)
        case Policy(number):
            effects.rechecked_tenants.add(number)
            if deleted or number not in tables.policies:
                effects.reassigned_tenants.add(number)
        case _:
            pass


def _collect_mapping_effects(
    tables: Tables, place: Place, new: Mapping | None, effects: Effects
) -> None:
    old = tables.mappings.get(place)
    if old == new:
        return
    effects.changed |= {mapping.peer: None for mapping in (old, new) if mapping is not None}
    if old is not None and new is not None and old.peer == new.peer:
        return
    if old is not None:
        effects.withdrawn.append(old)
    if new is not None:
        effects.added.append(new)


def _collect_peer_effects(
    tables: Tables, number: PeerNumber, new: Peer | None, effects: Effects
) -> None:
    old = tables.peers.get(number)
    # Any change of the row may change the peer's assignment. Only an agent that has sent a status
    # report is a candidate; ``outbox`` compares that report with the assignment before it sends.
    if new is not None and new.report is not None:
        effects.reassigned_peers[number] = None
    effects.reassigned_peers |= dict.fromkeys(tables.groups.members(number))
    if new is None or not new.is_active or (old and old.tenant != new.tenant):
        effects.removed_peers[number] = None
    elif old and _name_and_role(tables, old) != _name_and_role(tables, new):
        effects.changed[number] = None
    if old and _gives_exit(old) != _gives_exit(new):
        effects.changed |= dict.fromkeys(tables.groups.members(number))
    if old and new and new.tenant in tables.policies and old.spec != new.spec:
        effects.rechecked_peers.add(number)
        if old.spec.prefixes != new.spec.prefixes:  # Its own addresses may be others now.
            effects.changed[number] = None
    # An enrolled prefix is cut out of other peers' wider mappings (a *hole*, see ``answers``), so
    # their records change with it.
    for place in sorted(_enrolled_prefixes(old) ^ _enrolled_prefixes(new)):
        effects.changed |= {mapping.peer: None for mapping in tables.covering_mappings(place)}


def _affected_groups(tables: Tables, old: object, new: object) -> Iterator[Peer]:
    """Yield the groups whose grants under a policy may change with a change of a peer's row."""
    versions = [peer for peer in (old, new) if isinstance(peer, Peer) and not peer.revoked]
    if len(versions) == 2 and _given_rights(versions[0]) == _given_rights(versions[1]):
        return
    for peer in versions:
        if peer.tenant not in tables.policies:
            continue
        if peer.spec.as_group is not None:
            yield peer
        elif peer.spec.is_device and peer.spec.group in tables.peers:
            # Other hosts see a group's devices as one peer, the *pool*, which has all their tags
            # (``policy.groups``). So only the first and the last device with a tag change that set.
            counts = tables.groups.device_tags(peer.spec.group)
            critical_count = 1 if peer is old else 0
            if any(counts.get(tag, 0) == critical_count for tag in peer.spec.tags):
                yield tables.peers[peer.spec.group]


def _given_rights(peer: Peer) -> object:
    """Return the fields of a group's or a device's row on which the members' grants depend.

    These are the spec, with its tags and prefixes, and for a group also whether it is active.
    """
    return peer.spec, peer.spec.is_device or peer.is_active


def _name_and_role(tables: Tables, peer: Peer | None) -> tuple[str, bool, str] | None:
    """Return a peer's name, whether it is an exit node, and its fence; None without a peer."""
    if peer is None:
        return None
    certificate = peer.spec.certificate
    return peer.name, tables.is_exit(peer), fence_in(certificate) if certificate else ""


def _gives_exit(group: Peer | None) -> bool:
    return group is not None and group.is_active and group.spec.is_exit


def _enrolled_prefixes(peer: Peer | None) -> set[Place]:
    if peer is None or peer.revoked or peer.spec.is_device:
        return set()
    return {(peer.tenant, prefix) for prefix in peer.spec.prefixes}


def _compare_tables(old: Tables, new: Tables, subjects: list[PeerNumber]) -> Effects:
    """Diff old tables against a snapshot, and return what to tell subscribers of ``subjects``."""
    effects = Effects()
    for subject in subjects:
        if subject == SERVER_SET:
            if old.servers != new.servers or old.last_cluster_key() != new.last_cluster_key():
                effects.changed[subject] = None
            continue
        before = old.peer_mappings.get(subject, {})
        after = new.peer_mappings.get(subject, {})
        may_have_other_holes = not all(is_host(prefix) for _, prefix in after)
        settings = {_name_and_role(tables, tables.peers.get(subject)) for tables in (old, new)}
        has_other_proof = old.proof(subject) != new.proof(subject)
        if before != after or may_have_other_holes or has_other_proof or len(settings - {None}) > 1:
            effects.changed[subject] = None
        effects.withdrawn += [mapping for place, mapping in before.items() if place not in after]
    if old.index:  # In the first snapshot, all revocations are history rather than news.
        numbers = sorted(new.revocations.keys() - old.revocations.keys())
        effects.revocations |= {number: new.revocations[number] for number in numbers}
        for revocation in effects.revocations.values():
            old.put(revocation)  # The next chunk must not report it again.
    return effects


class StreamConsumer:
    """A consistent copy of the replicated state, and the lease that makes it authoritative.

    A snapshot is loaded into separate tables. The current tables stay in use, unchanged, until it
    is complete. They are then *retired*: compared with the new tables and freed, in small steps.
    ``apply`` only swaps the tables. Its caller, ``Service``, passes the old ones to ``retire``,
    because it knows which peers have subscribers.
    """

    def __init__(self, relay: PublicKey | None, shard: Shard = ALL_TENANTS) -> None:
        """Start with empty tables. ``relay`` is this server's control key if it relays, or None."""
        self._relay = relay
        self.shard = shard
        self.tables = Tables(shard)
        self.answers = Answers(self.tables, relay)
        self.verdicts = Verdicts(self.tables)
        self.change_feed = ChangeFeed(self.tables)
        self.lease_until = 0.0
        self.unix_offset_s = 0.0  # as in the last lease
        self.has_tables = False  # True after the first complete snapshot
        self.is_attached = False  # True while the replica is connected
        self.is_removed = False  # True while this server is known to be no member of the cluster
        self._loading: Tables | None = None  # the snapshot that is being received
        self._retired: list[Iterator[Effects]] = []

    def is_authoritative(self, now: float) -> bool:
        """Return whether the lease is valid, so that answers may have the A bit."""
        return now < self.lease_until

    @property
    def is_up_to_date(self) -> bool:
        """Whether ``tables`` has every row that the replica sent: no snapshot is being loaded."""
        return self._loading is None

    @property
    def has_retired(self) -> bool:
        """Whether tables that a snapshot has replaced still have to be compared and freed."""
        return bool(self._retired)

    def on_replica_detached(self) -> None:
        """Discard an incomplete snapshot."""
        self.is_attached = False
        if self._loading is not None:
            self.retire(self._loading)
            self._loading = None

    def scale(self, tenant: TenantId) -> float:
        """Return the factor by which a tenant's quotas exceed the default."""
        return quota.scale(self.tables, tenant)

    def tenants_of(self, frame: Frame) -> Counter[TenantId]:
        """Count the peer, mapping and policy rows in a batch of changes by tenant, to bill CPU.

        The rows of a snapshot are not counted.
        """
        if frame.begins or self._loading is not None:
            return Counter()
        tables = self.tables.tables
        rows = (
            tables[row.table].get(row.place) if isinstance(row, Tombstone) else row
            for row in frame.rows
        )
        return Counter(row.tenant for row in rows if isinstance(row, Peer | Mapping | Policy))

    def apply(self, frame: Frame) -> Effects:
        """Apply a batch of rows from the replica, and return what agents must be notified of.

        The result is empty for the rows of a snapshot.
        """
        if frame.begins:  # the first frame of a snapshot
            if self._loading is not None:
                self.retire(self._loading)
            self._loading = Tables(self.shard)
        effects = Effects()
        tables = self._loading or self.tables
        for row in frame.rows:
            if self._loading is None:
                _collect_effects(tables, row, effects)
                if isinstance(row, Peer):  # Its records have its ID, even if no mapping changes.
                    self.answers.invalidate(row.number)
                if tables.policies or self.change_feed:
                    self._invalidate_rights(frame.index, row, effects)
            tables.put(row)
        tables.index = frame.index
        effects.changed_feeds = self.change_feed.take_changed_tenants()
        for peer in effects.changed:
            self.answers.invalidate(peer)
        if SERVER_SET in effects.changed:
            self.answers.invalidate_servers()
        if frame.ends:  # the last frame of a snapshot
            self.tables = tables
            self.answers = Answers(tables, self._relay)
            self.verdicts = Verdicts(tables)
            self.change_feed = ChangeFeed(tables)
            self.has_tables = True
            self._loading = None
        return effects

    def _invalidate_rights(self, index: int, row: Row, effects: Effects) -> None:
        """Drop the cached verdicts that depend on the row that ``row`` replaces or deletes."""
        table = row.table if isinstance(row, Tombstone) else table_of(type(row))
        old = self.tables.tables[table].get(row.key)
        new = None if isinstance(row, Tombstone) else row
        self.change_feed.record(index, old, new)
        match old or new:
            case Peer() as peer:
                self.verdicts.invalidate_peer(peer.tenant, peer.number)
                for group in _affected_groups(self.tables, old, new):
                    for number in (group.number, *self.tables.groups.members(group.number)):
                        self.verdicts.invalidate_peer(group.tenant, number)
                        effects.rechecked_peers.add(number)
            case Policy(tenant):
                self.verdicts.invalidate_tenant(tenant)
            case _:
                pass

    def retire(self, tables: Tables, subjects: Iterable[PeerNumber] = ()) -> None:
        """Schedule unused tables to be freed in steps, after a diff against the current ones.

        The diff covers ``subjects``, the peers whose subscribers may need a notification.
        """
        self._retired.append(self._compare_and_free(tables, iter(subjects)))

    def _compare_and_free(self, old: Tables, subjects: Iterator[PeerNumber]) -> Iterator[Effects]:
        """Diff tables that a snapshot replaced against the current ones, and free them, in steps.

        With 100,000 peers, doing either at once would delay lookups for too long.
        """
        while chunk := list(islice(subjects, CHUNK_SIZE)):
            yield _compare_tables(old, self.tables, chunk)
        while old.free_rows(CHUNK_SIZE):
            yield Effects()

    def step_retired(self) -> list[Effects]:
        """Diff or free one more chunk of each set of tables that a snapshot has replaced.

        Returns the differences of which agents must be notified. They may include later changes.
        """
        steps = [(task, next(task, None)) for task in self._retired]
        self._retired = [task for task, effects in steps if effects is not None]
        return [effects for _, effects in steps if effects is not None]

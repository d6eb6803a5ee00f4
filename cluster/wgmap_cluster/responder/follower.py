"""The responder's tables as the replica feeds them, and what their changes mean for agents."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import islice

from wgmap.wg.keys import PublicKey
from wgmap_cluster.responder.answers import Answers
from wgmap_cluster.responder.tables import Tables
from wgmap_cluster.state.prefixes import is_host
from wgmap_cluster.state.rows import Mapping, Peer, Place, Revocation, Row, Server, Tombstone
from wgmap_cluster.stream.messages import Frame

SERVER_SET = 0  # the subject that is no peer: the map servers themselves
PIECE = 200  # subjects that are compared in one go, or rows that are let go of: about 2 ms


@dataclass(slots=True)
class Effects:
    """What a batch of changes means for the agents that know the former state."""

    touched: dict[int, None] = field(default_factory=dict)  # subjects that changed
    withdrawn: list[Mapping] = field(default_factory=list)  # that their peer has no more
    appeared: list[Mapping] = field(default_factory=list)
    revoked: dict[int, Revocation] = field(default_factory=dict)  # by number
    gone: dict[int, None] = field(default_factory=dict)  # agents no longer enrolled


def observe(tables: Tables, row: Row, effects: Effects) -> None:
    """Note what a change means before it is applied."""
    old = tables.tables[row.table].get(row.place) if isinstance(row, Tombstone) else None
    match old or row:
        case Mapping() as mapping:
            _mapping(tables, mapping.key, None if old else mapping, effects)
        case Server():
            effects.touched[SERVER_SET] = None
        case Revocation(number) as revocation if number not in tables.revocations:
            effects.revoked[number] = revocation
        case Peer() as peer:
            _peer(tables, peer.number, None if old else peer, effects)
        case _:
            pass


def _mapping(tables: Tables, place: Place, new: Mapping | None, effects: Effects) -> None:
    old = tables.mappings.get(place)
    if old == new:
        return
    effects.touched |= {mapping.peer: None for mapping in (old, new) if mapping is not None}
    if old is not None and new is not None and old.peer == new.peer:
        return
    if old is not None:
        effects.withdrawn.append(old)
    if new is not None:
        effects.appeared.append(new)


def _peer(tables: Tables, number: int, new: Peer | None, effects: Effects) -> None:
    if new is None or new.revoked:
        effects.gone[number] = None
    # Enrolled prefixes are cut out of the mappings around them.
    for place in _enrolled(tables.peers.get(number)) ^ _enrolled(new):
        effects.touched |= {mapping.peer: None for mapping in tables.around(place)}


def _enrolled(peer: Peer | None) -> set[Place]:
    if peer is None or peer.revoked:
        return set()
    return {(peer.instance, prefix) for prefix in peer.spec.prefixes}


def compare(former: Tables, present: Tables, subjects: list[int]) -> Effects:
    """Say what a switch of tables means for the subjects that some agent was notified of."""
    effects = Effects()
    for subject in subjects:
        if subject == SERVER_SET:
            if former.servers != present.servers:
                effects.touched[subject] = None
            continue
        before, after = former.held.get(subject, {}), present.held.get(subject, {})
        may_have_other_holes = not all(is_host(prefix) for _, prefix in after)
        if before != after or may_have_other_holes:
            effects.touched[subject] = None
        effects.withdrawn += [before[place] for place in before.keys() - after.keys()]
    if former.index:  # an empty table had no peers: what was revoked long ago is not new
        new = sorted(present.revocations.keys() - former.revocations.keys())
        effects.revoked |= {number: present.revocations[number] for number in new}
        former.revocations |= effects.revoked  # the next subjects are compared without them
    return effects


class Follower:
    """A copy of the state, never half of one and half of another.

    While all rows come again the present tables stay in use, as they were then.
    """

    def __init__(self, relay: PublicKey | None) -> None:
        """``relay``: see ``limits.Settings``."""
        self._relay = relay
        self.tables = Tables()
        self.answers = Answers(self.tables, relay)
        self.lease_until = 0.0
        self.has_tables = False  # whether all rows ever came
        self.is_attached = False  # to a replica
        self._next: Tables | None = None  # that all rows are coming for
        self._retired: list[Iterator[Effects]] = []

    def is_authoritative(self, now: float) -> bool:
        """Say whether answers are authoritative."""
        return now < self.lease_until

    @property
    def is_whole(self) -> bool:
        """Whether the tables have all that the replica sent."""
        return self._next is None

    @property
    def has_retired(self) -> bool:
        """Whether dismantle() has something to do."""
        return bool(self._retired)

    def detached(self) -> None:
        """Forget tables that did not come to their end: the replica is gone."""
        self.is_attached = False
        if self._next is not None:
            self.retire(self._next)
            self._next = None

    def take(self, frame: Frame) -> Effects:
        """Put rows in; returns what they mean, as long as they change the present tables."""
        if frame.begins:
            if self._next is not None:
                self.retire(self._next)
            self._next = Tables()
        effects, tables = Effects(), self._next or self.tables
        for row in frame.rows:
            if self._next is None:
                observe(tables, row, effects)
            tables.put(row)
        tables.index = frame.index
        for peer in effects.touched:
            self.answers.forget(peer)
        if frame.ends:
            self.tables, self._next, self.has_tables = tables, None, True
            self.answers = Answers(tables, self._relay)
        return effects

    def retire(self, tables: Tables, subjects: Iterable[int] = ()) -> None:
        """Have tables dismantled; ``subjects``: what some agent was notified of from them."""
        self._retired.append(self._dismantle(tables, iter(subjects)))

    def _dismantle(self, former: Tables, subjects: Iterator[int]) -> Iterator[Effects]:
        """Compare former tables with the present ones, then let go of their rows.

        With a hundred thousand peers either takes longer at once than an answer may wait.
        """
        while piece := list(islice(subjects, PIECE)):
            yield compare(former, self.tables, piece)
        while former.dismantle(PIECE):
            yield Effects()

    def dismantle(self) -> list[Effects]:
        """Do a piece of each retired table: so they are removed as fast as they come.

        Returns what the switch to the present ones means. A change since then may be in it as well.
        """
        pieces = [(one, next(one, None)) for one in self._retired]
        self._retired = [one for one, effects in pieces if effects is not None]
        return [effects for _, effects in pieces if effects is not None]

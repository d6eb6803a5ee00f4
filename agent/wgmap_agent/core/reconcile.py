"""Reconciliation: the changes that take the host from its actual to its desired state.

Links, addresses, routes and peers are all entries of one ``State``. An entry that another program
removed, that was never created, or that could not be applied is the same case: a difference
(docs/adr/0013-reconcile.md).
"""

from collections import abc, defaultdict
from collections.abc import Iterable, Iterator

from wgmap.wg.interface import InterfaceState, PeerState
from wgmap.wg.keys import PublicKey
from wgmap_agent.core.problems import Problems
from wgmap_agent.core.schedule import MAX_DOUBLINGS, BoundedDict, Timers
from wgmap_agent.core.types import (
    SET_KINDS,
    Interface,
    InterfaceEntry,
    Kind,
    PeerEntry,
    State,
    StateChange,
    StateKey,
)

RETRY_S = 0.2  # before a failed change is tried again
MAX_IMMEDIATE_REPAIRS = 3  # of one entry in a row; further repairs back off exponentially
MAX_BACKOFF_S = 60.0
# The nftables tables protect the host, so a fight with another program gets only a brief pause.
TABLE_KINDS = frozenset((Kind.FIREWALL, *SET_KINDS))
TABLE_PAUSE_S = 0.05
STABLE_S = 10.0  # An entry that needed no repair for this long starts its count again.
MAX_REPAIRED_ENTRIES = 4096  # whose repairs are counted
# How problems describe an entry. The arguments are the parts of its name.
DESCRIPTIONS = {
    Kind.WIREGUARD: "the key and port of the {0} interface",
    Kind.LINK: "the state and MTU of the {0} interface",
    Kind.ADDRESS: "the address {1} of the {0} interface",
    Kind.REDIRECT: "the tc filter of the {0} interface",
    Kind.RULE: "the policy rule with priority {0.priority}",
    Kind.FIREWALL: "the nftables table {0}",
    Kind.PEER: "the WireGuard peer {1} of the {0} interface",
    Kind.ROUTE: "the route to {0}",
    Kind.OWNER: "the nftables element for the owner of {0}",
    Kind.UP: "the nftables element for the tunnel to {0}",
    Kind.BLOCKED: "the nftables element that blocks {0}",
}
CONFLICT_CAUSE = "another program changes it again and again"
CONFLICT_FIX = "find that program (with `ip monitor` or `nft monitor`) and have it leave this alone"
FAILURE_FIX = "the agent tries again; remove the cause"
_RANKS = {kind: rank for rank, kind in enumerate(Kind, 1)}


class Reconciler:
    """Tracks the actual state of the kernel and the interfaces, and computes changes to it.

    A change counts as applied as soon as it is returned, until a reading or a failure disproves it.
    """

    def __init__(self, timers: Timers, problems: Problems) -> None:
        self._timers = timers
        self._problems = problems
        self._actual = State()  # The value None means that the entry is absent.
        # The number of an entry's repairs in a row, and the time of the last. Failures count apart,
        # or a single one after a fight would get the longest backoff.
        self._repairs = BoundedDict[tuple[StateKey, bool], tuple[int, float]](MAX_REPAIRED_ENTRIES)
        # The entries to compare next; None means all. A set's order would differ between runs.
        self._dirty: dict[StateKey, None] | None = None
        self._changed_at = 0.0
        self._desired_peers: set[StateKey] = set()
        # The peers of each interface in its last dump. A peer is None if its entry has changed
        # since.
        self._dumped = defaultdict[Interface, dict[PublicKey, PeerState | None]](dict)

    # Inputs

    def start(self, state: State, dumps: abc.Mapping[Interface, InterfaceState]) -> None:
        """Record the initial state of the kernel, and a dump of each interface."""
        self._actual = dict(state)
        for interface, dump in dumps.items():
            self._actual.update(_entries(interface, dump, dump.peers.values()))
            self._dumped[interface] = dict.fromkeys(dump.peers)

    def on_kernel_state(self, now: float, state: State, kinds: frozenset[Kind]) -> None:
        """Process a dump of the kernel's network state, complete for the given ``kinds``."""
        missing = [entry for entry in self._actual if entry[0] in kinds and entry not in state]
        for entry in (*missing, *state):
            self._observe(now, entry, state.get(entry))
        self._dirty = None

    def on_interface_dump(
        self, now: float, asked: float, interface: Interface, state: InterfaceState
    ) -> None:
        """Compare a dump of a WireGuard interface with the expected state, and schedule repairs.

        A dump that was requested (``asked``) before our last change is ignored.
        """
        if asked < self._changed_at:
            return
        former_peers = self._dumped[interface]
        self._dumped[interface] = dict(state.peers)
        # An unchanged peer is the same object as in the last dump, which saves most comparisons.
        changed = [peer for key, peer in state.peers.items() if former_peers.get(key) is not peer]
        for entry, value in _entries(interface, state, changed):
            expected = self._actual.get(entry)
            if not (isinstance(expected, PeerEntry) and isinstance(value, PeerEntry)):
                self._observe(now, entry, value)
            elif expected.prefixes != value.prefixes and {*expected.prefixes} != {*value.prefixes}:
                self._repair(now, entry, expected._replace(prefixes=value.prefixes))
            elif expected.keepalive_s != value.keepalive_s:
                self._repair(now, entry, expected._replace(keepalive_s=value.keepalive_s))
            elif expected.preshared_key != value.preshared_key:
                self._repair(now, entry, expected._replace(preshared_key=value.preshared_key))
            elif interface is Interface.DATA and expected.endpoint != value.endpoint:
                self._actual[entry] = expected._replace(endpoint=value.endpoint)  # It has roamed.
        missing = [key for key in former_peers if key not in state.peers]
        for key in missing:
            self._observe(now, (Kind.PEER, (interface, key)), None)

    def on_change_failed(self, now: float, change: StateChange, error: str) -> None:
        """Process the host's failure to apply a change. ``error`` is shown to the operator."""
        # These are replaced in one transaction, so the old value is still there.
        is_atomic = change.kind in (Kind.FIREWALL, Kind.OWNER)
        remaining = change.old if change.new is None or is_atomic else None
        self._repair(now, (change.kind, change.name), remaining, error)

    # Outputs

    def changes(
        self, now: float, desired: abc.Mapping[StateKey, object], touched: Iterable[StateKey]
    ) -> list[StateChange]:
        """Return the changes that are due, in the order in which they must be applied.

        ``touched`` has the entries whose desired value may have changed since the last call.
        """
        if self._dirty is None:
            self._actual = {
                entry: value for entry, value in self._actual.items() if value is not None
            }
            entries = dict.fromkeys((*self._actual, *desired))
        else:
            entries = self._dirty | dict.fromkeys(touched)
        self._dirty = {}
        changes = [change for entry in entries for change in self.change(entry, desired.get(entry))]
        if changes:
            self._changed_at = now
        return sorted(changes, key=_apply_order)

    def change(self, entry: StateKey, new: object) -> list[StateChange]:
        """Return the change that sets one item of kernel state, such as a route, to a value.

        There is none if the item has that value already, or waits for a retry (backoff).
        """
        if entry[0] is Kind.PEER:
            self._follow_peer(entry, is_desired=new is not None)
        old = self._actual.get(entry)
        if old == new or self._timers.is_set(self._mark_dirty, entry):
            return []
        self._record(entry, new)
        return [StateChange(*entry, old, new)]

    def has(self, entry: StateKey, value: object) -> bool:
        """Return whether a kernel entry has this value, once the changes so far are applied."""
        return self._actual.get(entry) == value

    # Repairs

    def _follow_peer(self, entry: StateKey, *, is_desired: bool) -> None:
        """Track whether a WireGuard peer is wanted; cancel its retry delay when it no longer is.

        The removal of a revoked peer must not wait for the backoff of an earlier failure.
        """
        if is_desired:
            self._desired_peers.add(entry)
        elif entry in self._desired_peers:
            self._desired_peers.remove(entry)
            self._timers.cancel(self._mark_dirty, entry)

    def _record(self, entry: StateKey, value: object) -> None:
        self._actual[entry] = value
        if entry[0] is Kind.PEER:
            interface, key = entry[1]
            self._dumped[interface][key] = None

    def _observe(self, now: float, entry: StateKey, value: object) -> None:
        if self._actual.get(entry) != value:
            self._repair(now, entry, value)

    def _repair(self, now: float, entry: StateKey, value: object, error: str = "") -> None:
        """Schedule the repair of kernel state with an unexpected value; report it if it recurs."""
        self._record(entry, value)
        has_failed = bool(error)
        count, repaired_at = self._repairs.get((entry, has_failed), (0, now))
        count = 1 if now - repaired_at > STABLE_S else count + 1
        wait_s = RETRY_S if error else 0.0
        if count > MAX_IMMEDIATE_REPAIRS:
            wait_s = min(MAX_BACKOFF_S, 2.0 ** min(count - MAX_IMMEDIATE_REPAIRS, MAX_DOUBLINGS))
            if entry[0] in TABLE_KINDS and not has_failed:
                wait_s = TABLE_PAUSE_S
        self._repairs[entry, has_failed] = (count, now + wait_s)
        if count >= MAX_IMMEDIATE_REPAIRS:
            text = f"{_describe(entry)}: {error or CONFLICT_CAUSE}"
            fix = FAILURE_FIX if error else CONFLICT_FIX
            self._problems.add(now, entry, text, fix, wait_s + STABLE_S)
        if wait_s:
            self._timers.call_at(now + wait_s, self._mark_dirty, entry)
        else:
            self._mark_dirty(now, entry)

    def _mark_dirty(self, _now: float, entry: StateKey) -> None:
        if self._dirty is not None:
            self._dirty[entry] = None


def _apply_order(change: StateChange) -> int:
    """Return a change's sort key: removals first, in reverse ``Kind`` order, then the others."""
    rank = _RANKS[change.kind]
    return -rank if change.new is None else rank


def _describe(entry: StateKey) -> str:
    kind, name = entry
    parts = name if isinstance(name, tuple) else (name,)
    return DESCRIPTIONS[kind].format(*parts)


def _entries(
    interface: Interface, dump: InterfaceState, peers: Iterable[PeerState]
) -> Iterator[tuple[StateKey, object]]:
    """Yield the state entries of a WireGuard interface (absent without a key) and its peers."""
    key = dump.public_key
    settings = InterfaceEntry(key, dump.listen_port, dump.fwmark) if key else None
    yield (Kind.WIREGUARD, interface), settings
    for peer in peers:
        value = PeerEntry(
            peer.endpoint, peer.allowed_ips, peer.keepalive_s, preshared_key=peer.preshared_key
        )
        yield (Kind.PEER, (interface, peer.key)), value

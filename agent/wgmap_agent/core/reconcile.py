"""The kernel is compared, never commanded.

Links, addresses, routes and peers are all entries of one ``State``. What others removed, what was
never there and what could not be applied are the same thing: a difference.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from collections.abc import Mapping as Dict
from typing import Any

from wgmap.wg.device import DeviceState, PeerState
from wgmap.wg.keys import PublicKey
from wgmap_agent.core.problems import Problems
from wgmap_agent.core.schedule import Recent, Schedule
from wgmap_agent.core.types import (
    DeviceEntry,
    Entry,
    Interface,
    Kind,
    PeerEntry,
    State,
    StateChange,
)

FAILED_S = 0.2  # then a change that failed is tried again
REPAIRS, QUIET_S, MOST_S = 3, 10.0, 60.0  # repairs at once, then ever longer waits
# What things are called in problems, by their names in a ``State``.
CALLED = {
    Kind.DEVICE: "the key and port of the {0} interface",
    Kind.LINK: "the state and MTU of the {0} interface",
    Kind.ADDRESS: "the address {1} of the {0} interface",
    Kind.RULE: "the policy rule with priority {0.priority}",
    Kind.FIREWALL: "the nftables table {0}",
    Kind.PEER: "the WireGuard peer {1} of the {0} interface",
    Kind.ROUTE: "the route to {0}",
}
OTHERS = "another program changes it again and again"
LEAVE_IT = "find that program (with `ip monitor` or `nft monitor`) and have it leave this alone"
AGAIN = "the agent tries again; remove the cause"


class Reconciler:
    """What the kernel and the devices have, as far as is known."""

    def __init__(self, due: Schedule[tuple[Any, ...]], problems: Problems) -> None:
        self._due, self._problems = due, problems
        self._state = State()  # None: it is not there
        self._repairs = Recent[Entry, tuple[int, float]](4096)  # how many at a time, and the last
        self._compared: set[Entry] | None = None  # at the next time; None: everything
        self._changed_at = 0.0
        # The peers of each device at its last dump; None: the belief has changed since.
        self._dumped = defaultdict[Interface, dict[PublicKey, PeerState | None]](dict)

    def start(self, found: State, devices: Dict[Interface, DeviceState]) -> None:
        """Begin with what is there."""
        self._state = dict(found)
        for interface, device in devices.items():
            self._state.update(_entries(interface, device, device.peers.values()))
            self._dumped[interface] = dict.fromkeys(device.peers)

    def on_kernel_state(self, now: float, found: State, kinds: frozenset[Kind]) -> None:
        """Correct what is believed by what was found, for the kinds that were read."""
        gone = [entry for entry in self._state if entry[0] in kinds and entry not in found]
        for entry in (*gone, *found):
            self._correct(now, entry, found.get(entry))
        self._compared = None

    def on_device_dump(
        self, now: float, asked: float, device: Interface, state: DeviceState
    ) -> None:
        """Take in which peers a device has, unless some were changed since it was asked."""
        if asked < self._changed_at:
            return
        # Of thousands of peers nearly all are the very objects of the last dump, and need no look.
        former, self._dumped[device] = self._dumped[device], dict(state.peers)
        new = [peer for key, peer in state.peers.items() if former.get(key) is not peer]
        for entry, value in _entries(device, state, new):
            known = self._state.get(entry)
            if not (isinstance(known, PeerEntry) and isinstance(value, PeerEntry)):
                self._correct(now, entry, value)
            elif known.prefixes != value.prefixes and {*known.prefixes} != {*value.prefixes}:
                self._differs(now, entry, known._replace(prefixes=value.prefixes))
            elif known.keepalive_s != value.keepalive_s:
                self._differs(now, entry, known._replace(keepalive_s=value.keepalive_s))
            elif device is Interface.DATA and known.endpoint != value.endpoint:
                self._state[entry] = known._replace(endpoint=value.endpoint)  # it has roamed
        for key in [key for key in former if key not in state.peers]:
            self._correct(now, (Kind.PEER, (device, key)), None)

    def _believe(self, entry: Entry, value: object) -> None:
        self._state[entry] = value
        if entry[0] is Kind.PEER:
            device, key = entry[1]
            self._dumped[device][key] = None

    def _correct(self, now: float, entry: Entry, found: object) -> None:
        if self._state.get(entry) != found:
            self._differs(now, entry, found)

    def failed(self, now: float, change: StateChange, error: str) -> None:
        """Take in that a change could not be applied."""
        # A table is replaced in one transaction: the old one has stayed.
        is_there = change.old if change.new is None or change.kind is Kind.FIREWALL else None
        self._differs(now, (change.kind, change.name), is_there, error)

    def _differs(self, now: float, entry: Entry, value: object, error: str = "") -> None:
        self._believe(entry, value)
        times, at = self._repairs.get(entry, (0, now))
        times = 1 if now - at > QUIET_S else times + 1
        wait = FAILED_S if error else 0.0
        if times > REPAIRS:
            wait = min(MOST_S, 2.0 ** min(times - REPAIRS, 20))
        self._repairs[entry] = times, now + wait
        if times >= REPAIRS:
            (kind, name), fix = entry, AGAIN if error else LEAVE_IT
            what = CALLED[kind].format(*(name if isinstance(name, tuple) else (name,)))
            self._problems.add(now, entry, f"{what}: {error or OTHERS}", fix, wait + QUIET_S)
        if wait:
            self._due.set((self._compare, entry), now + wait)
        else:
            self._compare(now, entry)

    def changes(
        self, now: float, desired: Dict[Entry, object], touched: Iterable[Entry]
    ) -> list[StateChange]:
        """Return what has to go, the last kind first, and what has to come, the first one first."""
        if self._compared is None:  # the host was read
            self._state = {entry: one for entry, one in self._state.items() if one is not None}
            compared = self._state.keys() | desired.keys()
        else:
            compared = self._compared.union(touched)
        self._compared = set()
        changes = [one for entry in compared for one in self.change(entry, desired.get(entry))]
        if changes:
            self._changed_at = now
        ranks = {kind: rank for rank, kind in enumerate(Kind, 1)}
        return sorted(changes, key=lambda one: ranks[one.kind] * (-1 if one.new is None else 1))

    def change(self, entry: Entry, new: object) -> list[StateChange]:
        """Return what it takes to have one entry as desired: one change, or none."""
        old = self._state.get(entry)
        if old == new or (self._compare, entry) in self._due:
            return []
        self._believe(entry, new)
        return [StateChange(*entry, old, new)]

    def _compare(self, _: float, entry: Entry) -> None:
        if self._compared is not None:
            self._compared.add(entry)


def _entries(
    interface: Interface, device: DeviceState, peers: Iterable[PeerState]
) -> Iterator[tuple[Entry, object]]:
    """Yield a device and these peers as entries of a state; one without a key counts as missing."""
    own = device.public_key and DeviceEntry(device.public_key, device.listen_port, device.fwmark)
    yield (Kind.DEVICE, interface), own
    for peer in peers:
        value = PeerEntry(peer.endpoint, peer.allowed_ips, peer.keepalive_s)
        yield (Kind.PEER, (interface, peer.key)), value

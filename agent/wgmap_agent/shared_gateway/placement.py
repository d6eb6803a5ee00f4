"""Says which worker runs the tenant of a slot, and as which users. It does no I/O.

Both follow from the slot, so there is no table of assignments. With 25 tenants per worker, slot
107 is in the worker "100-124". A tenant that is signed or has a hand-off has the worker "107" to
itself.

A worker's user namespace has the user 0 for its main thread, and two users for each slot. On the
machine they are, counted from ``first_uid``::

         0 to    999   none
     1,000 to 15,999   three for each slot, for workers with several slots
    16,000 to 30,999   three for each slot, for workers with one

The offsets are fixed, because a worker's user namespace outlives an upgrade.
"""

from collections.abc import Iterable
from typing import NamedTuple

from wgmap.protocol.shared_gateways import LOW_SLOTS, SLOTS

# A killed worker restarts its agents on one core, so its return takes time in proportion to them.
# But each worker also costs the memory of a Python process.
DEFAULT_TENANTS_PER_WORKER = 25
MAX_TENANTS_PER_WORKER = 100
_IDS_PER_SLOT = 3


class Worker(NamedTuple):
    """The identity of a worker: the first and the last of the slots that it may serve."""

    first: int
    last: int

    @classmethod
    def parse(cls, name: str) -> "Worker":
        """Return the worker that has a ``name``. Raises ValueError."""
        first, _, last = name.partition("-")
        return cls(int(first), int(last or first))

    @property
    def name(self) -> str:
        """The name of its directory, and the instance of its unit: "100-124" or "107"."""
        return f"{self.first}-{self.last}" if self.last > self.first else str(self.first)

    @property
    def slots(self) -> range:
        """The slots that it may serve. Some may be empty, or have a worker of their own."""
        return range(self.first, self.last + 1)

    def machine_ids(self, first_uid: int) -> range:
        """Return the user and group IDs on the machine, indexed by those in its user namespace."""
        block = self.first if self.last > self.first else SLOTS + self.first
        start = first_uid + LOW_SLOTS + _IDS_PER_SLOT * block
        return range(start, start + 1 + 2 * len(self.slots))

    def agent_id(self, slot: int) -> int:
        """Return the ID, in the user namespace, of a tenant's agent and its wireguard-go."""
        return 1 + 2 * self.slots.index(slot)

    def resolver_id(self, slot: int) -> int:
        """Return the ID, in the user namespace, of a tenant's dnsmasq."""
        return self.agent_id(slot) + 1


def choose_worker_size(setting: int | None, installed: Iterable[Worker]) -> int:
    """Return a machine's tenants per worker: its setting, or else the size of its shared workers.

    Another size means new namespaces, which interrupts their tenants. Only the operator may ask for
    that, so the default applies only to a machine without shared workers, as after a boot.
    """
    shared = (len(worker.slots) for worker in installed if len(worker.slots) > 1)
    return setting or max(shared, default=DEFAULT_TENANTS_PER_WORKER)


def worker_of(slot: int, tenants_per_worker: int, *, is_alone: bool) -> Worker:
    """Return the worker that must run the tenant in a slot."""
    size = 1 if is_alone else tenants_per_worker
    first = slot - slot % size
    return Worker(first, min(first + size, SLOTS) - 1)

"""The state of a device that has a deadline: whether it is open, and until when (ADR 55).

Such a device is a WireGuard peer also while it is locked, so that it can resolve the name of its
owner's page. The kernel keeps its other packets back (``lock_rules``). Nothing here does I/O.
"""

from dataclasses import dataclass
from math import inf
from typing import Self, TypeAlias

from wgmap.addresses import IPAddress, IPNetwork
from wgmap.protocol.devices import Deadline, is_same_place

CLOSED = -inf
# The time until which each prefix is open, or CLOSED. None: It has no deadline any more.
LockChanges: TypeAlias = dict[IPNetwork, float | None]


@dataclass(slots=True)
class Lock:
    """A device's deadline, where it was last seen, and what the kernel was told."""

    deadline: Deadline
    source: IPAddress | None = None
    open_until: float = CLOSED
    # The address to which an old initiation came from elsewhere. WireGuard forgets a device's
    # newest timestamp when its sessions are replaced, and accepts such a one until it is reminded.
    replayed_to: IPAddress | None = None
    is_reminded: bool = False
    is_adopted: bool = False  # A copy may have made a session while no agent was running.

    @classmethod
    def adopted(cls, until: float, source: IPAddress | None) -> Self:
        """Return the lock that the kernel has. It holds where it is, until a server says more."""
        deadline = Deadline(until, source.packed if source else bytes(4))
        return cls(deadline, source, until, is_adopted=True)

    def is_open(self, now: float) -> bool:
        """Return whether the kernel passes the device's packets."""
        return now < self.open_until

    def is_for(self, address: bytes) -> bool:
        """Return whether the device is bound to the place of an address."""
        return bool(self.deadline.address) and is_same_place(address, self.deadline.address)

    def admits(self, source: IPAddress | None) -> bool:
        """Return whether the device may work from an address."""
        return not self.deadline.address or (source is not None and self.is_for(source.packed))

    def due_until(self, now: float) -> float:
        """Return the value that ``open_until`` should have."""
        return self.deadline.at if now < self.deadline.at and self.admits(self.source) else CLOSED

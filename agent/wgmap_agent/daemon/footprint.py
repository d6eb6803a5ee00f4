"""Estimates a service's memory from the sizes of its tables, since threads share one heap.

The prices are upper ones, measured with IPv6 addresses, and include the kernel's part.
"""

from typing import NamedTuple

PAIR_BYTES = 3 << 10  # with its elements in both copies of the filter
TUNNEL_BYTES = 12 << 10  # with its entry among the known peers, and in the state file
PREFIX_BYTES = 2 << 10  # of a peer or a device, with its route and its elements of sets
DEVICE_BYTES = 24 << 10  # with the largest certificate, and the longest grants for the Internet


class Footprint(NamedTuple):
    """The sizes of the tables that a tenant can fill for a long time. Queues are not among them."""

    tunnels: int = 0
    devices: int = 0
    prefixes: int = 0  # of those tunnels and devices
    pairs: int = 0
    grant_bytes: int = 0  # from ``GrantMemory``

    @property
    def bytes(self) -> int:
        """The memory of these tables."""
        return (
            self.tunnels * TUNNEL_BYTES
            + self.devices * DEVICE_BYTES
            + self.prefixes * PREFIX_BYTES
            + self.pairs * PAIR_BYTES
            + self.grant_bytes
        )

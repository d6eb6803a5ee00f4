"""Estimates the memory that grants take, in the agent and in the kernel's filter.

A policy of modest size can give each peer, or each pair of addresses, another text of hundreds of
grants. Each distinct text becomes a chain of the filter, so a tenant could fill the memory that it
shares with the other tenants of a worker. ``Hosting.max_grant_bytes`` is the quota against that.
"""

from collections import Counter

# The kernel's memory, in both copies of a filter. A grant took 1.4 KB in a gateway's filter, and
# that of a host has twice as many chains.
GRANT_BYTES = 3 << 10
CHAIN_BYTES = 4 * GRANT_BYTES  # without its grants
PORT_SET_BYTES = 64 << 10  # Linux keeps a set of ports as a bitmap, however few it has.


def chain_bytes(text: str) -> int:
    """Return the kernel's memory for the chain of a text of grants, as an upper estimate."""
    words = text.split()
    # Grants that differ only in their ports share a set: "tcp/22,to=X" and "tcp/80,to=X".
    scopes = Counter((word.partition("/")[0], word.partition(",")[2]) for word in words)
    port_sets = sum(count > 1 for count in scopes.values())
    return CHAIN_BYTES + GRANT_BYTES * len(words) + PORT_SET_BYTES * port_sets


class GrantMemory:
    """Sums the memory of the texts that a table has. Equal texts share one chain.

    Attributes:
        bytes: The sum.
    """

    def __init__(self, copies: int = 1) -> None:
        """Begin with no text. The agent holds ``copies`` of each text that is added."""
        self.bytes = 0
        self._copies = copies
        self._uses = Counter[str]()

    def add(self, text: str) -> None:
        """Count one more use of a text."""
        if text not in self._uses:
            self.bytes += chain_bytes(text)
        self._uses[text] += 1
        self.bytes += self._copies * len(text)

    def remove(self, text: str) -> None:
        """Count one use less of a text that was added."""
        self.bytes -= self._copies * len(text)
        self._uses[text] -= 1
        if not self._uses[text]:
            del self._uses[text]
            self.bytes -= chain_bytes(text)

"""Divides the tenants among the responders of one server (ADR 43).

A *shard* is the part of the tenants that one responder serves. No message of a host concerns two
tenants, so the responders share no subscription, outbox or rate limit. Each has all tables,
because keys and control addresses are unique across tenants.
"""

from typing import NamedTuple

from wgmap.identifiers import TenantId


class Shard(NamedTuple):
    """The tenants whose number, divided by ``total``, leaves the remainder ``number``.

    Attributes:
        number: The responder's number. The first, 0, reads the sockets and has the default tenant.
        total: The number of responders of the server.
    """

    number: int = 0
    total: int = 1

    @property
    def name(self) -> str:
        """The name of the responder's process, in logs, metrics and the file of process IDs."""
        return f"responder-{self.number}" if self.number else "responder"

    def has(self, tenant: TenantId) -> bool:
        """Return whether a tenant belongs to this shard."""
        return tenant % self.total == self.number


def all_shards(total: int) -> list[Shard]:
    """Return the shards of a server with ``total`` responders, in order."""
    return [Shard(number, total) for number in range(total)]


ALL_TENANTS = Shard()  # the shard of a server's only responder

"""Rate-limits each tenant's writes to the log, and so its use of replica CPU and etcd's quota.

The admin process has one ``LogShare`` for the tenants' tokens and the responder another for their
hosts, so neither can starve the other. Each server grants an equal part, and needs to ask no other.

In an hour, both together admit 62 MB of a tenant with the default limits. The snapshots that this
causes on etcd can triple that, and its queries (``admin.responders``) add 31 MB. The sum is about a
tenth of etcd's default quota. Entries that lose a race, renewals and presence are not charged, and
can add about as much again.
"""

from collections.abc import Collection
from math import ceil

import msgspec

from wgmap.identifiers import DEFAULT_TENANT, TenantId
from wgmap.limits.token_bucket import Rate, RateLimiter
from wgmap_cluster.state.commands import Command
from wgmap_cluster.state.quota import scale
from wgmap_cluster.state.rows import Audit, Invitation, Peer, Registration, Row
from wgmap_cluster.state.state import State

# In bytes, at all servers together. The rate grows with the tenant's limit of bytes.
TENANT_RATE = Rate(per_s=7000.0, burst=6_000_000)
ENTRY_COST = 250  # the bytes that etcd stores for an entry, beside its rows
ROW_COST = 16  # for the time that a changed row takes in each process of every server
EVENT_COST = 100  # of a registration's event, beyond the prefixes that ROW_COST covers
DELETION_COST = 2 * ENTRY_COST  # The servers themselves delete an ephemeral peer.


def cost_of(command: Command, rows: Collection[Row]) -> int:
    """Return the bytes of its log rate limit that a tenant pays for a command and its rows.

    A command that is larger than its rows is charged its own size, because it may be forwarded.
    """
    return ENTRY_COST + max(len(msgspec.msgpack.encode(command)), sum(map(_cost_of_row, rows)))


def _cost_of_row(row: Row) -> int:
    """Return the cost in bytes of a row, and of the further rows that it causes in the log."""
    cost = ROW_COST + len(msgspec.msgpack.encode(row))
    match row:
        case Audit() | Invitation():
            return 2 * cost  # An event repeats the first, and the expiry the second.
        case Registration():
            return cost + EVENT_COST
        case Peer() if row.spec.ephemeral:
            return 2 * cost + DELETION_COST
        case _:
            return cost


class LogShare:
    """Token buckets that limit the log writes of each tenant except the default one.

    Half of each tenant's rate is reserved for urgent commands.
    """

    def __init__(self) -> None:
        per_s, burst = TENANT_RATE
        self._whole = RateLimiter(TENANT_RATE)
        self._unreserved = RateLimiter(Rate(per_s=per_s / 2, burst=burst // 2))
        self._max_charge = burst // 4  # so that the largest command passes in the largest cluster

    def take(
        self, state: State, number: TenantId, cost: int, now: float, *, is_urgent: bool
    ) -> float:
        """Charge a tenant for log bytes and return 0, or return the seconds that it must wait."""
        if state.tenant(number) is None or number == DEFAULT_TENANT:
            return 0.0
        charge = min(
            ceil(cost * max(1, len(state.servers)) / scale(state, number)), self._max_charge
        )
        accounts = [self._whole] if is_urgent else [self._whole, self._unreserved]
        if wait_s := max(account.wait_s(number, now, charge) for account in accounts):
            return wait_s
        for account in accounts:
            account.charge(number, now, charge)
        return 0.0

"""The check of every command that a host causes, before the responder proposes it.

A command passes if it would change the tables, and fits into its tenant's share of the log
(``stream.log_share``). Any other is dropped; a host repeats its message until it sees the effect.
"""

from collections import Counter
from collections.abc import Hashable

from wgmap.limits.token_bucket import RateLimiter
from wgmap_cluster.responder.follower import Follower
from wgmap_cluster.state.commands import Command, Register
from wgmap_cluster.state.rules import decide
from wgmap_cluster.stream.log_share import LogShare, price_of

# Bytes per second and burst. A tenant spends its share no faster than this, which limits its
# proposals in flight, behind which others wait. The burst is about 150 typical registrations.
TENANT_PACE = (96_000.0, 96_000)
# Within this rate a sender may use its tenant's reserve, so one host cannot shut out the others.
MODEST_SENDER = (30.0, 48_000)


class LogGate:
    """Decides which commands of hosts are proposed. The default tenant has no limit."""

    def __init__(self, follower: Follower, counters: Counter[str]) -> None:
        self._follower = follower
        self._counters = counters
        self._share = LogShare()
        self._pace = RateLimiter(*TENANT_PACE)
        self._senders = RateLimiter(*MODEST_SENDER)

    def admits(self, command: Command, tenant: int, sender: Hashable, now: float) -> bool:
        """Return whether to propose a command, and charge for it. Raises commands.RefusedError."""
        tables = self._follower.tables
        rows = decide(tables, command).rows
        if not rows:
            return False
        price = price_of(command, rows)
        if isinstance(command, Register) and tenant:
            # If a change through another server comes first, this one rewrites every mapping.
            mappings = tables.mappings_of(tables.addresses[command.control_address])
            price = max(price, price_of(command, mappings))
        return self.pays(price, tenant, sender, now)

    def pays(self, price: int, tenant: int, sender: Hashable, now: float) -> bool:
        """Charge a price to a peer or an invitation and to its tenant, or return False."""
        if not tenant:
            return True
        tables = self._follower.tables
        is_modest = not self._senders.wait_s(sender, now, price)
        is_too_fast = self._pace.debt_s(tenant, now)
        if is_too_fast or self._share.take(tables, tenant, price, now, is_urgent=is_modest):
            self._counters["rejected.log_share"] += 1
            return False
        self._pace.charge(tenant, now, price)
        self._senders.charge(sender, now, price)
        return True

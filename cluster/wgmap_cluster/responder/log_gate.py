"""Admission control for the commands that hosts cause, before they are proposed to the log.

A command is admitted if it would change the tables, and fits into its tenant's share of the log
(``stream.log_share``). Any other is dropped; a host retransmits until it sees the effect.
"""

from collections import Counter
from collections.abc import Hashable

from wgmap.limits.token_bucket import Rate, RateLimiter
from wgmap_cluster.responder.stream_consumer import StreamConsumer
from wgmap_cluster.state.commands import Command, Register
from wgmap_cluster.state.rules import decide
from wgmap_cluster.stream.log_share import LogShare, cost_of

# Bytes per second and burst. A tenant spends its share no faster than this, which limits its
# proposals in flight, behind which others wait. The burst is about 150 typical registrations.
TENANT_PACE = Rate(per_s=96_000.0, burst=96_000)
# Within this rate a sender may use its tenant's reserve, so one host cannot shut out the others.
MODEST_SENDER = Rate(per_s=30.0, burst=48_000)


class LogGate:
    """Rate-limits the log writes that hosts cause, by tenant. The default tenant has no limit."""

    def __init__(self, consumer: StreamConsumer, counters: Counter[str]) -> None:
        self._consumer = consumer
        self._counters = counters
        self._share = LogShare()
        self._pace = RateLimiter(TENANT_PACE)
        self._senders = RateLimiter(MODEST_SENDER)

    def admits(self, command: Command, tenant: int, sender: Hashable, now: float) -> bool:
        """Return whether a host's command changes anything and fits the rate limit for the log.

        If so, its cost is charged. Raises commands.RefusedError if the command would be refused.
        """
        tables = self._consumer.tables
        rows = decide(tables, command).rows
        if not rows:
            return False
        cost = cost_of(command, rows)
        if isinstance(command, Register) and tenant:
            # If a change through another server comes first, this one rewrites every mapping.
            mappings = tables.mappings_of(tables.addresses[command.control_address])
            cost = max(cost, cost_of(command, mappings))
        return self.try_charge(cost, tenant, sender, now)

    def try_charge(self, cost: int, tenant: int, sender: Hashable, now: float) -> bool:
        """Charge log bytes to a sender and its tenant, or return False if that exceeds a limit."""
        if not tenant:
            return True
        tables = self._consumer.tables
        is_modest = not self._senders.wait_s(sender, now, cost)
        is_too_fast = self._pace.debt_s(tenant, now)
        if is_too_fast or self._share.take(tables, tenant, cost, now, is_urgent=is_modest):
            self._counters["rejected.log_share"] += 1
            return False
        self._pace.charge(tenant, now, cost)
        self._senders.charge(sender, now, cost)
        return True

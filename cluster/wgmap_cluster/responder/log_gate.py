"""Admission control for the commands that hosts cause, before they are proposed to the log.

**The problem.** Hosts write to the log when they join, register, report, or claim a group. All
tenants have the same log, and every server must store and apply each entry. So one tenant's hosts
must not fill it or delay the others' commands, and one host must not use up its tenant's quota.

**The idea.** A command that would change no row is dropped. Any other has a cost in bytes
(``stream.log_share.cost_of``), which is counted in four token buckets:

=========  =======  ================================  ==========================================
bucket     of each  limits                            when it is empty
=========  =======  ================================  ==========================================
share      tenant   its bytes over minutes and hours  commands are dropped
its half   tenant   all but modest senders            only commands of modest senders pass
pace       tenant   its bytes within a second         commands are dropped
sender     host     nothing by itself                 the host is no longer *modest*
=========  =======  ================================  ==========================================

``LogShare`` has the first two. The other half of the share, which only modest senders may use, is
the *reserve*. The share allows a burst of megabytes, so that a whole fleet can register at once;
the *pace* spreads that burst out, so that other tenants' commands do not queue behind it. A host
that is still joining is counted by its invitation.

Dropping is safe, because a host retransmits until it sees the effect. The default tenant has no
limit.

**An example.** With three servers and the default quotas, each server gives a tenant a share of
2,333 bytes a second, with a burst of 2 MB. The host 10.66.0.1 registers another endpoint 50 times a
second, at a cost of 600 bytes each. That is within the pace.

1. After 80 registrations its own bucket is empty, so it is no longer modest.
2. After about 36 s it has used up the unreserved half of the share. From then on two of its
   registrations pass in a second.
3. The host 10.66.0.2 of the same tenant moves, and registers once. It is modest, so its command
   is paid from the reserve, and passes at once.
"""

from collections import Counter
from collections.abc import Hashable

from wgmap.identifiers import DEFAULT_TENANT, TenantId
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

    def admits(self, command: Command, tenant: TenantId, sender: Hashable, now: float) -> bool:
        """Return whether a host's command changes anything and fits the rate limit for the log.

        If so, its cost is charged. Raises commands.RefusedError if the command would be refused.
        """
        tables = self._consumer.tables
        rows = decide(tables, command).rows
        if not rows:
            return False
        cost = cost_of(command, rows)
        if isinstance(command, Register) and tenant != DEFAULT_TENANT:
            # If a change through another server comes first, this one rewrites every mapping.
            mappings = tables.mappings_of(tables.addresses[command.control_address])
            cost = max(cost, cost_of(command, mappings))
        return self.try_charge(cost, tenant, sender, now)

    def try_charge(self, cost: int, tenant: TenantId, sender: Hashable, now: float) -> bool:
        """Charge log bytes to a sender and its tenant, or return False if that exceeds a limit."""
        if tenant == DEFAULT_TENANT:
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

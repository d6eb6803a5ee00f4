"""Rate limits: each peer's budget at a responder, and the cost of each kind of work.

The unit of work is one typical lookup, or one packet sent. A peer pays for the work that it causes.
Work whose amount another peer can influence is charged to a separate account, so that nobody can
spend the budget that a peer needs for its own lookups and registrations. The benchmark of a hostile
peer checks the costs. All peers of a tenant together are limited by ``shares``.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from wgmap.addresses import IPAddress
from wgmap.limits.token_bucket import Rate, RateLimiter, Unlimited
from wgmap.wg.keys import PublicKey
from wgmap_cluster.responder.actions import RejectedError
from wgmap_cluster.responder.shares import TenantTime
from wgmap_cluster.runtime.rate_limit import TENANT_SHARE, CpuBudget, cpu_rate
from wgmap_cluster.state.rows import Peer
from wgmap_cluster.stream.shards import ALL_TENANTS, Shard

# The extra cost, in typical registrations, of a change with a prefix that is wider than a host.
# The prefix has to be split around other peers' prefixes again, which takes up to 5 ms.
WIDE_PREFIX_COST = 16
MAX_REQUEST_BYTES = 1500  # of a Map-Request; 32 IPv6 records with an instance ID take 1,024
MAX_JOIN_BYTES = 1024  # of a join request; that of a server has up to 620
MAX_REPORT_BYTES = 1024  # of an agent's report, which has up to 700
# In typical registrations. A report may be written to the log, and its answer has up to 8 packets.
REPORT_COST = 4
# Under a policy, a peer may use more than this only while its tenant keeps half of its burst for
# its other peers.
PEER_POLICY_CPU = cpu_rate(share=0.025, burst_s=0.025)
# About twice the time of a typical lookup. The cost of a request covers this much.
PREPAID_S = 0.00025


@dataclass(frozen=True, slots=True)
class Settings:
    """The responder's local settings. All other state comes from the replica.

    Attributes:
        address: The address on which the responder serves LISP.
        refresh_timeout_s: The time from a refresh's read barrier to its answer. It must not exceed
            the staleness bound.
        requests: The rate of four accounts of ``Budget``: ``requests``, ``notifications``,
            ``acks`` and ``large_answers``. None means no limit.
        registers: The rate of ``Budget.registers``. None means no limit.
        fan_out: The rate of ``Budget.fan_out``. None means no limit.
        tenant_time: A tenant's fraction of a CPU for its requests, and again for its
            notifications.
        joins: Join requests through one tunnel of an invitation.
        per_pair: Notifications about one initiator to one destination, weighted by size. This
            rate and the next two protect the notified agents rather than the responder.
        per_destination: Notifications about all initiators to one destination.
        changes_per_subject: Published changes of one subject, weighted by size. Further changes
            are coalesced.
        notification_batch: Notifications of changes and retransmissions that are sent before
            the socket is read again.
        relay: This server's control key, from which relay addresses are derived. None if the
            server does not relay.
        shard: The tenants that this responder serves.
        offline_after_s: The time without a hint after which a device is offline.
    """

    address: IPAddress
    refresh_timeout_s: float = 1.0
    requests: Rate | None = Rate(per_s=3000.0, burst=6000)
    registers: Rate | None = Rate(per_s=50.0, burst=1000)
    fan_out: Rate | None = Rate(per_s=400.0, burst=30_000)
    tenant_time: float = 1 / TENANT_SHARE
    joins: Rate = Rate(per_s=10.0, burst=20)
    per_pair: Rate = Rate(per_s=50.0, burst=400)
    per_destination: Rate = Rate(per_s=500.0, burst=1000)
    changes_per_subject: Rate = Rate(per_s=5.0, burst=20)
    notification_batch: int = 4
    relay: PublicKey | None = None
    shard: Shard = ALL_TENANTS
    offline_after_s: float = 120.0


class Budget:
    """The rate limiters (*accounts*) of all peers and tenants, by peer number or by tenant.

    Attributes:
        requests: The peer's lookups, checks, DNS queries, heartbeats, queries about devices, and
            datagrams of unknown types.
        notifications: The notifications that its lookups cause. While this account is empty,
            lookups are answered, but their destinations are not notified.
        registers: Its Map-Registers and reports, in typical registrations. Each may reach the log.
        acks: Its Map-Notify-Acks and its catch-up on revocations. Other peers determine their
            number and size. While this account is empty, acknowledgements are dropped, and the
            notifications are retransmitted at their originators' cost.
        large_answers: The packets after the first one of each answer to it. The peer that was
            looked up determines their number. While this account is empty, small answers are
            still sent.
        fan_out: Notifications of its changes to its subscribers. Retransmissions are free, because
            the subscribers cause them. While this account is empty, its next change is delayed.
        request_time: A tenant's time for all its datagrams, and for applying its changed rows.
            While this account is empty, its datagrams wait in the backlog.
        notification_time: A tenant's time for publishing changes, revocations and rechecks, and for
            retransmissions. It is separate so that no flood of requests delays a revocation.
    """

    def __init__(self, settings: Settings) -> None:
        self.requests = _make_account(settings.requests)
        self.notifications = _make_account(settings.requests)
        self.registers = _make_account(settings.registers)
        self.acks = _make_account(settings.requests)
        self.large_answers = _make_account(settings.requests)
        self.fan_out = _make_account(settings.fan_out)
        self.request_time = TenantTime(settings.tenant_time)
        self.notification_time = TenantTime(settings.tenant_time)
        self._peer_time = CpuBudget(PEER_POLICY_CPU)

    @contextmanager
    def policy_time(self, peer: Peer, now: float) -> Iterator[None]:
        """Charge a peer the CPU time of a policy evaluation, to protect its tenant's other peers.

        Raises RejectedError while the peer is over its budget and its tenant is low on CPU time.
        """
        is_in_debt = self._peer_time.debt_s(peer.number, now)
        if is_in_debt and self.request_time.is_low(peer.tenant, now):
            raise RejectedError("policy_limited")
        with self._peer_time.measure(peer.number, now, PREPAID_S):
            yield

    def check_time_slice(self) -> None:
        """Raise RejectedError if a tenant's request has used up its time slice."""
        if self.request_time.is_slice_over:
            raise RejectedError("policy_limited")


def _make_account(rate: Rate | None) -> RateLimiter:
    return Unlimited() if rate is None else RateLimiter(rate)


def notification_cost(record_count: int) -> int:
    """Return the cost of a notification for its recipient, in typical notifications."""
    return 1 + record_count // 4


def change_cost(mapping_count: int) -> int:
    """Return the work that a peer's change causes each subscriber, in typical changes.

    For every prefix, an agent may have to replace a route and an element of an nftables set.
    """
    return 1 + mapping_count // 16


def decoding_cost(size: int, record_count: int) -> int:
    """Return the cost of a Map-Request of ``size`` bytes that needs the general codec.

    Work on a datagram cannot be interrupted, so the delay that it causes others grows with the
    square of its duration (the Pollaczek-Khinchine formula). The cost grows likewise.
    """
    duration = 3 + record_count + size // 32  # in lookups, as measured for the worst layouts
    return duration * duration


def check_cost(peer_count: int) -> int:
    """Return the cost of a check beyond that of its packet, if all its peers were new."""
    return peer_count // 4


def register_cost(data: bytes, mapping_count: int) -> int:
    """Return the cost of a Map-Register in typical registrations, without parsing it.

    ``mapping_count`` is the number of mappings that the sender has now. Even a short message may
    withdraw all of them, or get all of them in its answer.
    """
    record_count = data[3] if len(data) > 3 else 0  # RFC 9301, section 5.6
    excess = len(data) // 512 + max(record_count, mapping_count) // 4  # 0 for a typical host
    return 1 + 4 * excess  # Long work delays others disproportionately: see decoding_cost().


def catch_up_cost(size: int) -> int:
    """Return the cost of finding and encoding ``size`` bytes of revocations."""
    return 16 + size // 16

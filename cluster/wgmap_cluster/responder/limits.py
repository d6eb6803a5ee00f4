"""A peer's share of a responder: its budget, and the price of each kind of work.

The unit of work is one usual lookup, or one packet that is sent. A peer pays for what it causes.
Work in which another peer has a say is on an account of its own, so that nobody can spend what a
peer needs for its lookups and registrations. ``bench/hostile`` checks the prices.
"""

from dataclasses import dataclass
from typing import TypeAlias

from wgmap.addresses import IPAddress
from wgmap.wg.keys import PublicKey
from wgmap_cluster.rate_limit import RateLimiter, Unlimited

Rate: TypeAlias = tuple[float, int]  # per second, and burst

# Of a change with a prefix wider than a host, in usual registrations. Other peers' prefixes are cut
# out of it again, which takes up to 5 ms.
WIDE_PREFIX_PRICE = 16
PACKET_BYTES = 1400  # about what one packet of a control tunnel carries
MAX_REQUEST_BYTES = 1500  # of a Map-Request; 32 IPv6 records in an instance take 1,024
MAX_JOIN_BYTES = 512  # of a request to join; today's have at most 300


@dataclass(frozen=True, slots=True)
class Settings:
    """What a responder does not learn from its replica. See Budget for the first three rates."""

    address: IPAddress  # of the map service
    timeout_s: float = 1.0  # of a refresh, until its turn after the barrier; the staleness bound
    requests: Rate | None = (3000.0, 6000)  # None: no limit
    registers: Rate | None = (50.0, 1000)  # None: no limit
    fan_out: Rate | None = (400.0, 30_000)  # None: no limit
    joins: Rate = (10.0, 20)  # through each tunnel of an invitation
    # These three protect the agents that are notified, not the responder.
    per_pair: Rate = (50.0, 400)  # notifications of one initiator to one destination, by their size
    to_each: Rate = (500.0, 1000)  # notifications of all initiators to one destination
    changes_of_each: Rate = (5.0, 20)  # of one subject; more are coalesced
    notifications_per_turn: int = 4  # changes and repeats; then the socket is read again
    relay: PublicKey | None = None  # this server's control key (``relay_address``); None: no relay


class Budget:
    """The accounts of all peers, each by peer number.

    Attributes:
        requests: Lookups, DNS queries and anything unknown that the peer sends.
        notifications: The notifications that its lookups cause, with their repeats. A destination
            that acknowledges nothing makes a lookup of itself cost eight of them. While this is
            empty, its lookups are answered, but their destinations are not notified.
        registers: Its Map-Registers, in usual registrations: each may be an entry of the Raft log.
        acks: Its Map-Notify-Acks, and the catch-ups that they end. Other peers decide how many
            there are and how long. While this is empty, notifications are repeated, at their cost.
        large_answers: The packets after the first one of each answer to it. The peer that is
            looked up decides on their number. While this is empty, other answers are still sent.
        fan_out: Notifications of its changes to its subscribers. Repeats are free, because the
            subscribers cause them. While this is empty, its next change waits.
    """

    def __init__(self, settings: Settings) -> None:
        self.requests = _account(settings.requests)
        self.notifications = _account(settings.requests)
        self.registers = _account(settings.registers)
        self.acks = _account(settings.requests)
        self.large_answers = _account(settings.requests)
        self.fan_out = _account(settings.fan_out)


def _account(rate: Rate | None) -> RateLimiter:
    return Unlimited() if rate is None else RateLimiter(*rate)


def notification_price(records: int) -> int:
    """Return an agent's work for a notification with so many records, in usual notifications."""
    return 1 + records // 4


def packets(size: int) -> int:
    """Return how many packets carry a datagram of ``size`` bytes; at least 1."""
    return 1 + size // PACKET_BYTES


def decoding_price(size: int, records: int) -> int:
    """Return the price of a Map-Request of ``size`` bytes that needs the general codec.

    Nothing interrupts the work on a datagram, so the delay that it causes others grows with the
    square of its duration (the Pollaczek-Khinchine formula), and so does the price.
    """
    lookups = 3 + records + size // 32  # the duration, as measured for the worst layouts
    return lookups * lookups


def register_price(data: bytes, held: int) -> int:
    """Return how many usual registrations a Map-Register counts for, without parsing it.

    ``held``: the number of its sender's mappings. A short message may withdraw them all, or have
    them all in its answer.
    """
    records = data[3] if len(data) > 3 else 0  # RFC 9301, section 5.6
    excess = len(data) // 512 + max(records, held) // 4  # 0 for a usual host
    return 1 + 4 * excess  # long work delays others more: see decoding_price()


def catch_up_price(size: int) -> int:
    """Return the price of finding and encoding ``size`` bytes of revocations."""
    return 16 + size // 16

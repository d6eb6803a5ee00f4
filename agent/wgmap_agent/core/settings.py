"""The limits and delays of the core, each with its reason."""

from dataclasses import dataclass
from typing import Literal, TypeAlias

from wgmap.limits.token_bucket import Rate
from wgmap_agent.core.hosting import STANDALONE, Hosting

PostQuantum: TypeAlias = Literal["on", "required", "off"]


@dataclass(frozen=True, slots=True)
class Settings:
    """The core's parameters. Times are in seconds.

    Those marked (config) come from the configuration file. Only tests change the others.
    """

    hosting: Hosting = STANDALONE  # from the program that runs the service

    # Early packets. The agent encrypts them itself, and slowly, so their number is limited.
    early_packets: bool = True  # (config)
    max_early_packets: int = 1_000  # in one contact; also the length of one destination's queue
    max_queued_packets: int = 10_000  # for all destinations together: 15 MB
    repeats: int = 3  # Then early packets count as blocked, and the others wait for the tunnel.
    repeat_s: float = 0.3  # until the first repeat, while the round trip to the peer is unknown
    max_unknown_packets: int = 256  # that arrived before their notification; held until the repeat

    # The CPU share of one peer, in units of one early message (about 50 us).
    share_per_s: float = 1_000.0
    share_burst_s: float = 8.0  # This admits 400 contacts, one for each host of a subnet.
    contact_cost: int = 10  # The keys of a contact are derived, and kept for 10 s.
    event_cost: int = 200  # a contact that leads to a lookup, a handshake or an interface dump
    prefix_cost: int = 5  # in addition, for each of the peer's prefixes: two set changes

    # Lookups.
    hedge_rtts: float = 2.0  # After this many round trips, a second server is queried too.
    hedge_min_s: float = 0.004  # above the 99th percentile of a server's own latency
    lookup_retry_s: float = 0.1  # from the hedge to the first retransmission; then backoff
    lookup_timeout_s: float = 10.0  # (config) Then the senders get an ICMP error.
    staleness_s: float = 1.0  # A server with authority may lag so far. It limits no round trip.
    negative_ttl_s: float = 3.0  # short, because an unknown destination may register soon
    max_lookups: int = 2_048  # that are pending; also the burst of ``lookups_per_s``
    # Half of what a server can handle. More would queue in its WireGuard, ahead of other agents.
    lookups_per_s: float = 1_000.0
    refreshes_per_s: float = 100.0  # lookups for which no packet waits
    icmp_errors: Rate = Rate(per_s=100.0, burst=100)  # to local senders

    # Tunnels.
    post_quantum: PostQuantum = "on"  # (config)
    answer_wait_s: float = 0.05  # A handshake waits so long for a peer whose agent may be stopped.
    retry_s: float = 0.05  # A handshake is restarted after this time plus three round trips.
    first_retry_s: float = 0.4  # the same, while the round trip to the peer is unknown
    retry_max_s: float = 5.0  # the longest wait for a handshake
    consent_timeout_s: float = 5.0  # If the peer's agent is silent for so long, we reset alone.
    pause_s: float = 1.5  # Behind a NAT, so long without incoming data causes quiet NAT probes.
    quiet_s: float = 3.0  # So long without a reply to data causes a lookup, but no reset.
    lost_s: float = 15.0  # WireGuard answers data within 10 s, so the session is lost by then.
    handshake_timeout_s: float = 90.0  # (config) WireGuard gives up then (REKEY_ATTEMPT_TIME).
    expires_s: float = 170.0  # WireGuard discards a session after 180 s.
    idle_timeout_s: float = 900.0  # (config) Then an unused peer leaves the interface.
    poll_min_s: float = 0.01  # the shortest interval between two interface dumps
    poll_s: float = 0.8  # Interfaces do not report changes, which must be repaired within a second.
    idle_poll_s: float = 5.0  # instead, for an interface that has no peers or is known to work
    failback_s: float = 60.0  # (config) until a peer's best endpoint is retried; then with backoff
    keepalive_s: int = 25  # (config) short enough for the timeouts of NATs
    changes_port: bool = True  # (config) of the control interface; see ``dead_flows``
    max_tunnels: int = 16_384

    # Non-authoritative mappings, which are used while no map server answers.
    unconfirmed_s: float = 86_400.0  # (config) their lifetime, and that of a dormant tunnel
    enforces_max_age: bool = False  # (config) It is the lifetime of all rights too; see ``bound``.
    default_max_age_s: float = 7 * 86_400.0  # the lifetime of all rights otherwise
    max_known_peers: int = 1_024  # (config)

    # Between two checks at one server, and between two renewals of the registration. Each host
    # takes up to 20 % less, at random.
    renew_s: float = 300.0

"""Every limit and delay of the core, each with its reason. Times in seconds."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Settings:
    """The core's constants; tests hand in others. (c): configured."""

    # First packets, from agent to agent.
    early_packets: bool = True  # (c) they have no forward secrecy against a theft of a data key
    early: int = 1_000  # packets of one contact, for the same reason; as many wait for one peer
    queued: int = 10_000  # packets that wait, of all destinations: 15 MB
    repeats: int = 3  # then early packets don't reach this peer: the rest waits for the tunnel
    repeat_s: float = 0.3  # until the first repeat, while the distance of the peer is not known
    unknown: int = 256  # early packets that came before the notification; kept until the repeat

    # The work that one peer may cause, counted in early messages (some 50 us each).
    share_per_s: float = 1_000.0
    share_burst_s: float = 8.0  # ahead: 400 contacts, for as many hosts of a subnet, and packets
    contact_cost: int = 10  # its keys are derived, and kept for 10 s
    event_cost: int = 200  # a contact that leads to a lookup, a handshake or a device dump,
    prefix_cost: int = 5  # and two changes of the route to each prefix of the peer

    # Lookups.
    hedge_rtts: float = 2.0  # after so many round trips the other servers are asked,
    hedge_min_s: float = 0.004  # which is above a server's p99 without any delay
    request_s: float = 0.1  # until the first repeat; doubled up to 20 times as long
    give_up_s: float = 10.0  # (c) then the senders get an ICMP unreachable
    staleness_s: float = 1.0  # a later answer or notification says nothing about the present
    negative_s: float = 3.0  # an unknown destination may register soon
    max_lookups: int = 2_048
    # Half of what a server takes. More would queue in its WireGuard, in front of others' lookups.
    lookups_per_s: float = 1_000.0
    budget_per_s: float = 100.0  # lookups that no packet waits for; rejections to local senders

    # Tunnels.
    retry_s: float = 0.05  # and 3 round trips to the peer: its handshake is started again
    first_retry_s: float = 0.4  # while the distance of the peer is not known
    retry_max_s: float = 5.0  # the higher key waits twice as long; until then a contact is known
    pause_s: float = 1.5  # behind a NAT, data has stopped coming in: check the NAT
    quiet_s: float = 3.0  # data sent and nothing back: ask; nothing is disturbed
    lost_s: float = 15.0  # WireGuard answers data within 10 s: there is no session
    handshake_timeout_s: float = 90.0  # (c) WireGuard stops trying then (REKEY_ATTEMPT_TIME)
    expires_s: float = 170.0  # WireGuard forgets a session after 180 s
    idle_timeout_s: float = 900.0  # (c) an unused peer stays: it can come back without a server
    poll_min_s: float = 0.01
    poll_s: float = 0.8  # no device tells of changes, and they are to be repaired within a second
    failback_s: float = 60.0  # (c) until a peer's best endpoint is tried again; doubled
    keepalive_s: int = 25  # (c) what NATs need
    max_tunnels: int = 16_384

    # Non-authoritative data, for a time when no map server answers.
    unconfirmed_s: float = 86_400.0  # (c)
    known_peers: int = 1_024  # (c)

    # Map servers.
    renew_s: float = 300.0  # a registration; up to 20 % earlier at random

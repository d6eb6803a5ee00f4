"""The agent's page for Prometheus, ``wgmap_agent_...``, and whether it is ready."""

from collections import Counter
from collections.abc import Iterator

from prometheus_client.core import Metric

from wgmap import __version__
from wgmap.daemon.metrics.families import MetricSpec, from_counters, gauge, histogram
from wgmap.daemon.metrics.listener import Health
from wgmap_agent.core.types import Status

PREFIX = "wgmap_agent"
PEER_STATES = ("idle", "pending", "up", "silent")

COUNTERS = (
    MetricSpec("address_changes", "Changes of this host's own underlay addresses."),
    MetricSpec("change_failed", "Changes of the kernel's state or of a device that were refused."),
    MetricSpec("datagram_malformed", "Datagrams of map servers that could not be read."),
    MetricSpec("datagram_unexpected_type", "Messages of map servers that only agents send."),
    MetricSpec("datagram_unknown_source", "Datagrams that came from no map server."),
    MetricSpec("early_rejected", "Early messages that were not authentic, or not for this host."),
    MetricSpec("handshake_completed", "Handshakes with peers that were complete."),
    MetricSpec("handshake_resets_", "Handshakes that were started again.", "tunnel"),
    MetricSpec(
        "icmp_unreachable_rate_limited", "ICMP errors that were not sent: too many a second."
    ),
    MetricSpec("icmp_unreachable_sent", "ICMP errors to senders whose packets are not carried."),
    MetricSpec("lookup_cache_hits", "Lookups answered by known peers, for no map server did."),
    MetricSpec("lookup_hedged", "Lookups sent to further map servers because the first is slow."),
    MetricSpec("lookup_limit_reached", "Lookups not begun: too many at one time, or too fast."),
    MetricSpec("lookup_retried", "Lookups sent again."),
    MetricSpec("lookup_sent", "Lookups begun."),
    MetricSpec("lookup_timed_out", "Lookups that no map server answered."),
    MetricSpec("mapping_refreshed", "Mappings looked up again at the end of their TTL, or so."),
    MetricSpec("notification_received", "Notifications of map servers."),
    MetricSpec("packet_dropped_", "Packets out of the TUN that are not carried.", "reason"),
    MetricSpec("peer_failover", "Peers that went to another of their endpoints."),
    MetricSpec("peer_rate_limited", "Contacts and early messages beyond the share of their peer."),
    MetricSpec("peer_unconfirmed_removed", "Peers removed: no server confirmed them in time."),
    MetricSpec("queue_dropped", "Packets dropped: too many wait for their tunnels."),
    MetricSpec("read_failed", "Errors of sockets and of the TUN."),
    MetricSpec("record_rejected_", "Records of map servers that were not used.", "reason"),
    MetricSpec("registration_no_endpoint", "Registrations not sent: this host has no address."),
    MetricSpec("registration_nonce_recovered", "Registrations repeated with a server's nonce."),
    MetricSpec("registration_sent", "Map-Registers sent."),
    MetricSpec("reply_unsolicited", "Map-Replies to no lookup."),
    MetricSpec("send_failed_", "Packets and messages that this host could not send.", "what"),
    MetricSpec("server_list_rejected", "Sets of map servers that were not used."),
    MetricSpec("server_recovered", "Times that an unresponsive map server answered again."),
    MetricSpec("server_restarted", "Times that a map server had lost its memory."),
    MetricSpec("server_unreachable", "Times that a map server became unresponsive."),
    MetricSpec("tunnel_event_", "What happened to tunnels.", "event"),
    MetricSpec("tunnel_setup_limit_reached", "Tunnels not set up: there are too many."),
    MetricSpec("tunnel_setup_started", "Tunnel setups begun."),
    MetricSpec("tunnel_setup_timed_out", "Tunnels removed: no handshake was ever complete."),
    MetricSpec(
        "now.lookups_pending",
        "Lookups that are not answered yet.",
        is_gauge=True,
        name="lookups_pending",
    ),
    MetricSpec(
        "now.peers_subscriptions_",
        "Peers that so few servers notify of.",
        "servers",
        is_gauge=True,
        name="peers_subscriptions",
    ),
    MetricSpec(
        "now.queued_packets",
        "Packets that wait for a lookup or a tunnel.",
        is_gauge=True,
        name="queued_packets",
    ),
    MetricSpec(
        "now.unconfirmed_peers",
        "Peers that no quorum confirms at this time.",
        is_gauge=True,
        name="unconfirmed_peers",
    ),
)
RESPONSE_S = 400.0  # registrations are renewed more often than this


def ready(known: Status) -> Health:
    """Say whether others can reach this host, and this host new destinations."""
    ages = [one.last_response_s for one in known.servers if one.last_response_s is not None]
    return Health(
        {"registered": known.registered, "map_server": min(ages, default=RESPONSE_S) < RESPONSE_S}
    )


def page(known: Status) -> Iterator[Metric]:
    """Show what the agent is and counted."""
    states = Counter(peer.state for peer in known.peers)
    peers = {one: states[one] for one in PEER_STATES}
    rtts = {one.name: one.rtt_ms and one.rtt_ms / 1e3 for one in known.servers}
    heard = {one.name: one.last_response_s for one in known.servers}
    preferred = {one.name: float(one.preferred) for one in known.servers}
    for name, text, values, label in (
        ("build_info", "The version of wgmap.", {__version__: 1}, "version"),
        ("registered", "1: its mapping is acknowledged.", float(known.registered), ""),
        ("problems", "What is not as it should be.", float(len(known.problems)), ""),
        ("peers", "Peers (other agents with a tunnel to this one).", peers, "state"),
        ("server_rtt_seconds", "Smoothed round trip to a map server.", rtts, "server"),
        ("server_last_response_seconds", "How long ago a map server responded.", heard, "server"),
        ("server_preferred", "1: it is asked first.", preferred, "server"),
    ):
        yield gauge(f"{PREFIX}_{name}", text, values, label)
    yield histogram(
        f"{PREFIX}_tunnel_setup_seconds",
        "Time from the first packet to the established tunnel. Early packets need not wait for it.",
        known.histograms.get("tunnel_setup"),
    )
    yield from from_counters(PREFIX, COUNTERS, known.counters)

"""The agent's Prometheus metrics (``wgmap_agent_...``) and its readiness check."""

from collections import Counter
from collections.abc import Iterator

from prometheus_client.core import Metric

from wgmap import __version__
from wgmap.daemon.metrics.families import (
    MetricSpec,
    from_counters,
    gauge,
    histogram,
    process_families,
)
from wgmap.daemon.metrics.histogram import BUCKETS_S
from wgmap.daemon.metrics.listener import Health
from wgmap.daemon.metrics.resources import measure
from wgmap_agent.core.types import GatewayStatus, Status

PREFIX = "wgmap_agent"
PEER_STATES = ("idle", "pending", "up", "silent")

COUNTERS = (
    MetricSpec("address_changes", "Changes of this host's own underlay addresses."),
    MetricSpec("change_failed", "Changes that the kernel or a WireGuard device refused."),
    MetricSpec("check_sent", "Checks of this host's peers that were sent to map servers."),
    MetricSpec("datagram_dropped", "Messages from servers or agents that were dropped unread."),
    MetricSpec("datagram_malformed", "Malformed datagrams from map servers."),
    MetricSpec("datagram_repeated", "Messages from servers or agents whose copy was waiting."),
    MetricSpec("datagram_unexpected_type", "Messages of an unexpected type from map servers."),
    MetricSpec("datagram_unknown_source", "Datagrams whose source is not a map server."),
    MetricSpec("parts_evicted", "Parts of incomplete messages evicted in favour of newer ones."),
    MetricSpec("parts_malformed", "Parts of long messages that were not valid."),
    MetricSpec(
        "early_rejected",
        "Early messages that were not authentic, not for this host, or packets without a "
        "post-quantum key.",
    ),
    MetricSpec("handshake_completed", "Completed handshakes with peers."),
    MetricSpec(
        "handshake_resets_",
        "Restarted handshakes: with a map server (`control`), with a peer that agreed (`data`), "
        "or with a peer that did not answer (`alone`).",
        "tunnel",
    ),
    MetricSpec("icmp_unreachable_rate_limited", "ICMP errors suppressed by the rate limit."),
    MetricSpec("icmp_unreachable_sent", "ICMP errors sent for undeliverable packets."),
    MetricSpec("key_exchanges", "Preshared keys agreed with peers by ML-KEM, also as renewals."),
    MetricSpec("lookup_cache_hits", "Lookups answered from the cache: no map server answered."),
    MetricSpec("lookup_by_name", "DNS queries that were also the lookup of a contact."),
    MetricSpec("lookup_hedged", "Lookups sent to a second map server because the first is slow."),
    MetricSpec("lookup_limit_reached", "Lookups not started because of a rate or size limit."),
    MetricSpec("lookup_repeated", "Answered lookups sent again, because their peer was silent."),
    MetricSpec("lookup_retried", "Lookups sent again."),
    MetricSpec("lookup_sent", "Lookups started."),
    MetricSpec("lookup_timed_out", "Lookups that no map server answered."),
    MetricSpec("mapping_refreshed", "Mappings looked up again, as after a check."),
    MetricSpec("name_rejected_", "Answers about names that were not certified.", "reason"),
    MetricSpec("notification_received", "Notifications from map servers."),
    MetricSpec("packet_filtered", "Packets that took a wrong way, or exceeded a share."),
    MetricSpec("packet_denied", "Packets of peers' connections that the access rules denied."),
    MetricSpec("packet_dropped_", "Packets from the TUN that were dropped.", "reason"),
    MetricSpec("peer_failover", "Switches to another endpoint of a peer."),
    MetricSpec("peer_rate_limited", "Contacts and early messages over their peer's rate limit."),
    MetricSpec("peer_unconfirmed_removed", "Peers removed: no server confirmed them in time."),
    MetricSpec("proofs_checked", "New proofs of peers whose signatures were checked."),
    MetricSpec("queue_dropped", "Packets dropped: too many wait for their tunnels."),
    MetricSpec("read_failed", "Errors of sockets and of the TUN."),
    MetricSpec("record_rejected_", "Records from map servers that were rejected.", "reason"),
    MetricSpec("registration_no_endpoint", "Registrations not sent: this host has no address."),
    MetricSpec("registration_nonce_recovered", "Registrations repeated with a server's nonce."),
    MetricSpec("registration_sent", "Map-Registers sent."),
    MetricSpec("reply_overtaken", "Map-Replies discarded: a newer message gave their peer less."),
    MetricSpec("reply_unsolicited", "Map-Replies that match no pending lookup."),
    MetricSpec("send_failed_", "Packets and messages that this host could not send.", "what"),
    MetricSpec("server_list_found", "Searches that found other map servers than the known ones."),
    MetricSpec("server_list_rejected", "Lists of map servers that were rejected."),
    MetricSpec("server_recovered", "Times that an unresponsive map server answered again."),
    MetricSpec("server_restarted", "Restarts of a map server, which lose its subscriptions."),
    MetricSpec("server_searches", "Searches for the cluster, while no known map server answers."),
    MetricSpec("server_unreachable", "Times that a map server became unresponsive."),
    MetricSpec("tls_link_failed", "TLS links to map servers that failed to open, or broke."),
    MetricSpec("tls_link_opened", "TLS links to map servers, opened because UDP got no answer."),
    MetricSpec("tunnel_closed_other_certificate", "Tunnels whose peer ID passed to another host."),
    MetricSpec("tunnel_event_", "Events of the tunnels' state machines.", "event"),
    MetricSpec("tunnel_setup_limit_reached", "Tunnels refused or displaced: there are too many."),
    MetricSpec("tunnel_setup_started", "Tunnel setups started."),
    MetricSpec("tunnel_setup_timed_out", "Tunnels removed: no handshake ever completed."),
    MetricSpec(
        "now.lookups_pending",
        "Lookups that are not answered yet.",
        is_gauge=True,
        name="lookups_pending",
    ),
    MetricSpec(
        "now.peers_subscriptions_",
        "Peers, also dormant ones, with a subscription at only this many servers.",
        "servers",
        is_gauge=True,
        name="peers_subscriptions",
    ),
    MetricSpec(
        "now.queued_packets",
        "Packets that wait for a lookup, a key or a tunnel.",
        is_gauge=True,
        name="queued_packets",
    ),
    MetricSpec(
        "now.rights_expired",
        "1 while the rights of peers or devices have expired, as no quorum confirmed them.",
        is_gauge=True,
        name="rights_expired",
    ),
    MetricSpec(
        "now.sessions_",
        "Tunnels that are up, by their key exchange: `hybrid` (post-quantum) or `classical`.",
        "kind",
        is_gauge=True,
        name="sessions",
    ),
    MetricSpec(
        "now.unconfirmed_peers",
        "Peers that no quorum confirms at this time.",
        is_gauge=True,
        name="unconfirmed_peers",
    ),
)
GATEWAY_COUNTERS = (
    MetricSpec("admitted", "Devices that were added to WireGuard."),
    MetricSpec("answers_outdated", "Answers ignored because their map server was behind."),
    MetricSpec("calls", "Devices that were called, as after a failover."),
    MetricSpec("deliveries_failed", "Times that initiations could not be handed to WireGuard."),
    MetricSpec("hints_received", "Hints about the devices of another member."),
    MetricSpec("hints_sent", "Hints for the other members."),
    MetricSpec("initiations_invalid", "Initiations that were not authentic."),
    MetricSpec("initiations_unknown", "Initiations of keys that are no device of the group."),
    MetricSpec("messages_invalid", "Messages that were malformed, or not from a map server."),
    MetricSpec("name_rejected_", "Answers to devices' queries that were not certified.", "reason"),
    MetricSpec("packet_denied", "Packets of devices' connections that the access rules denied."),
    MetricSpec("pair_packets_dropped", "First packets of pairs of addresses that the agent lost."),
    MetricSpec("pairs_evicted", "Address pairs evicted in favour of newer ones."),
    MetricSpec("queries", "Queries about devices and pairs of addresses, with repetitions."),
    MetricSpec("queries_refused", "Queries not sent: too many are pending."),
    MetricSpec("queries_unanswered", "Queries that no map server answered."),
    MetricSpec("refused_", "Enrolled devices that were not admitted.", "reason"),
    MetricSpec("removed_", "Devices that were removed from WireGuard.", "reason"),
    MetricSpec("takeovers", "Times that this member became the holder."),
)
RESPONSE_S = 400.0  # Registrations are renewed more often than this.


def ready(status: Status) -> Health:
    """Check that this host is registered, and that a map server has responded recently.

    Unreachable peers do not count, or one host that is switched off would make others unready.
    """
    ages = [
        server.last_response_s for server in status.servers if server.last_response_s is not None
    ]
    return Health(
        {"registered": status.registered, "map_server": min(ages, default=RESPONSE_S) < RESPONSE_S}
    )


def page(status: Status) -> Iterator[Metric]:
    """Yield all metric families of the agent."""
    states = Counter(peer.state for peer in status.peers)
    peers = {state: states[state] for state in PEER_STATES}
    rtts = {server.name: server.rtt_ms and server.rtt_ms / 1e3 for server in status.servers}
    ages = {server.name: server.last_response_s for server in status.servers}
    preferred = {server.name: float(server.preferred) for server in status.servers}
    # Alerts depend on the difference: a peer that is switched off is no fault of this host.
    own_problems = sum(problem.peer is None for problem in status.problems)
    unreachable_peers = {problem.peer for problem in status.problems} - {None}
    for name, text, values, label in (
        ("build_info", "The version of wgmap.", {__version__: 1}, "version"),
        (
            "registered",
            "1 if this host's registration is acknowledged.",
            float(status.registered),
            "",
        ),
        (
            "problems",
            "Problems that `wgmap-agent status` reports, except those with single peers.",
            float(own_problems),
            "",
        ),
        (
            "unreachable_peers",
            "Peers that `wgmap-agent status` reports as unreachable.",
            float(len(unreachable_peers)),
            "",
        ),
        (
            "signed",
            "1 if this host accepts only signed peers.",
            float(bool(status.certificate)),
            "",
        ),
        ("peers", "Peers (other agents with a tunnel to this one).", peers, "state"),
        ("server_rtt_seconds", "Smoothed round trip to a map server.", rtts, "server"),
        ("server_last_response_seconds", "How long ago a map server responded.", ages, "server"),
        ("server_preferred", "1 for the map server that is asked first.", preferred, "server"),
    ):
        yield gauge(f"{PREFIX}_{name}", text, values, label)
    yield histogram(
        f"{PREFIX}_tunnel_setup_seconds",
        "Time from the first packet to the established tunnel. Early packets need not wait for it.",
        status.histograms.get("tunnel_setup"),
        BUCKETS_S,
    )
    used = measure("self")
    yield from process_families({"agent": used} if used else {})
    yield from from_counters(PREFIX, COUNTERS, status.counters)
    if status.gateway is not None:
        yield from gateway_page(status.gateway)


def gateway_page(gateway: GatewayStatus) -> Iterator[Metric]:
    """Yield the metric families that only a gateway has."""
    prefix = f"{PREFIX}_gateway"
    for name, text, value in (
        ("active", "1 if the gateway runs and holds its group.", gateway.is_active),
        ("connected_devices", "Devices that have a session with this member.", gateway.connected),
        ("known_devices", "Devices that are WireGuard peers, also at a standby.", gateway.known),
        ("pairs", "Pairs of addresses whose rights the filter knows.", gateway.pairs),
    ):
        yield gauge(f"{prefix}_{name}", text, float(value))
    yield from from_counters(prefix, GATEWAY_COUNTERS, gateway.counters)

"""A server's Prometheus metrics and its readiness check."""

from collections.abc import Collection, Iterator, Mapping
from itertools import chain, islice
from operator import itemgetter
from pathlib import Path

from msgspec.structs import asdict
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from wgmap import __version__
from wgmap.clock import now
from wgmap.config import Listen
from wgmap.daemon.metrics.families import (
    MetricSpec,
    from_counters,
    gauge,
    histogram,
    process_families,
)
from wgmap.daemon.metrics.histogram import BUCKETS_S, FINE_S, LATENCY_BUCKETS_S, Buckets
from wgmap.daemon.metrics.listener import Health, MetricsServer
from wgmap.identifiers import DEFAULT_TENANT, TenantId
from wgmap_cluster.admin.api.root import AdminApi
from wgmap_cluster.admin.fleet import DEVICES, HOSTS, HOSTS_OFFLINE, HOSTS_ONLINE, UNHELD, Fleet
from wgmap_cluster.admin.gateway_health import GatewayHealth
from wgmap_cluster.admin.ports import Port
from wgmap_cluster.admin.rankings import TROUBLES
from wgmap_cluster.admin.replica import ReplicaClient
from wgmap_cluster.config import ControlSection
from wgmap_cluster.runtime import resource_reports
from wgmap_cluster.runtime.rate_limit import round_robin
from wgmap_cluster.state.state import State
from wgmap_cluster.stream.counters import combine_counters

PREFIX = "wgmap_server"
MAX_LARGEST_TENANTS = 256  # that get series without any trouble, besides the default tenant
MAX_TROUBLED_TENANTS = 1000  # that get series for one kind of trouble

# These descriptions are the help texts of the metrics, and the source of their reference page.
REPLICA = (
    MetricSpec("feed.errors", "Responders disconnected after a protocol error."),
    MetricSpec("feed.dropped", "Messages to responders that could not be sent."),
    MetricSpec(
        "housekeeping.needs_upgrade", "Internal commands skipped: a server needs an upgrade."
    ),
    MetricSpec(
        "housekeeping.not_committed", "Internal commands (expiry) that no quorum committed."
    ),
    MetricSpec("lost_races", "Entries skipped, because two servers decided at the same time."),
    MetricSpec(
        "registration.needs_upgrade", "Registrations not committed: a server needs an upgrade."
    ),
)
RESPONDER = (
    MetricSpec("answer.authoritative", "Authoritative answers."),
    MetricSpec(
        "answer.non_authoritative", "Non-authoritative answers (A=0): no quorum confirms them."
    ),
    MetricSpec("answer.negative", "Answers that an EID has no mapping."),
    MetricSpec("answer.denied", "Answers under a policy for a denied or unassigned EID."),
    MetricSpec("check.received", "Checks, by which agents confirm and subscribe to their peers."),
    MetricSpec("device.lookup", "Lookups of a device's key by a gateway."),
    MetricSpec("device.pair_lookup", "Lookups of the rights of a pair of addresses by a gateway."),
    MetricSpec("device.hint", "Hints about a device's endpoint, for the standby gateways."),
    MetricSpec("device.notice", "Notices that make a gateway poll for changes, without retries."),
    MetricSpec("feed.dropped", "Messages to the replica that could not be sent."),
    MetricSpec(
        "peer_notification.timed_out",
        "Peer notifications that asked for an acknowledgement, and got none.",
    ),
    MetricSpec("names.received", "DNS queries for names of peers that were answered."),
    MetricSpec(
        "probe.answered",
        "NAT probes answered. A probe that only confirms a known endpoint is dropped uncounted.",
    ),
    MetricSpec(
        "probe.limited", "Probes not answered: over 500 a second from one source, or 50,000."
    ),
    MetricSpec(
        "probe.rejected", "Probes not answered: their sender doesn't know this server's key."
    ),
    MetricSpec("search.answered", "Queries of hosts that search for the cluster, answered."),
    MetricSpec(
        "search.limited", "Queries not answered: over 50 a second from one source, or 1,000."
    ),
    MetricSpec(
        "search.rejected", "Queries not answered: no key of this cluster, or a removed server."
    ),
    MetricSpec(
        "search.withheld", "Queries not answered: no quorum, or the cluster's key is retired."
    ),
    MetricSpec("join.received", "Requests of hosts that join."),
    MetricSpec("notification.acknowledged", "Notifications that were acknowledged."),
    MetricSpec("notification.timed_out", "Notifications that were never acknowledged."),
    MetricSpec("notification.rate_limited.", "Notifications over a rate limit, not sent.", "by"),
    MetricSpec("notification.catch_up", "Catch-up notifications: missed revocations or a restart."),
    MetricSpec("notification.coalesced", "Changes merged into a later notification."),
    MetricSpec("notification.retried", "Notifications sent again."),
    MetricSpec("notification.revised", "Notifications of a change of the policy or of tags."),
    MetricSpec("notification.subscribed", "Solicit-Map-Requests sent to plain LISP clients."),
    MetricSpec("notification.sent", "Notifications sent, without retries."),
    MetricSpec("notification.queue_full", "Notifications dropped because the queue was full."),
    MetricSpec("notification.unknown_ack", "Acknowledgements that match no pending notification."),
    MetricSpec("refresh.timed_out", "Refreshes that no quorum confirmed in time."),
    MetricSpec("refresh.lost", "Refreshes lost with the connection to the replica."),
    MetricSpec("refresh.received", "Requests for a linearizable answer."),
    MetricSpec("refresh.rejected", "Refreshes not answered: the log did not confirm a read."),
    MetricSpec("parts_evicted", "Parts of incomplete messages evicted in favour of newer ones."),
    MetricSpec("parts_malformed", "Parts of long messages that were not valid."),
    MetricSpec("rejected.", "Datagrams that were not served.", "reason"),
    MetricSpec("group.claims", "Claims of members for the prefixes of their group, as proposed."),
    MetricSpec("registration.coalesced", "Registrations that waited for another of the same peer."),
    MetricSpec("registration.committed", "Registrations that a quorum has on disk."),
    MetricSpec("registration.endpoints_rejected", "Endpoints that their peer may not register."),
    MetricSpec("registration.not_committed", "Registrations that no quorum committed in time."),
    MetricSpec("registration.outdated", "Registrations with a nonce below the stored one."),
    MetricSpec("registration.received", "Map-Registers of enrolled peers."),
    MetricSpec("registration.unchanged", "Renewals, answered without an entry in the log."),
    MetricSpec("lookup.received", "Map-Requests that were served."),
    MetricSpec("lookup.traced", "Traced Map-Requests, answered with a report."),
    MetricSpec("backlog.replaced", "Repeated datagrams whose first copy was still waiting."),
    MetricSpec(
        "shed.", "Datagrams dropped: more came than could be served or handed over.", "class"
    ),
    MetricSpec("subscriptions.evicted", "Subscriptions to unmapped EIDs, evicted for newer ones."),
    MetricSpec("subscriptions.refused", "Subscriptions refused: an agent or a table has too many."),
    MetricSpec(
        "subscriptions.full",
        "1 if the table of subscriptions was full in the last 10 minutes.",
        is_gauge=True,
    ),
    MetricSpec("index", "Last index of the log that all responders hold in full.", is_gauge=True),
    MetricSpec("tenants_notifying", "Tenants with notifications not yet sent.", is_gauge=True),
    MetricSpec("notifications_pending", "Notifications not yet acknowledged.", is_gauge=True),
    MetricSpec(
        "reachable_agents", "Agents that sent something in about the last minute.", is_gauge=True
    ),
    MetricSpec("refresh.waiting", "Refreshes that wait for a read of the log.", is_gauge=True),
    MetricSpec(
        "registration.waiting", "Peers whose registration is being committed.", is_gauge=True
    ),
    MetricSpec("subscriptions", "Subscriptions of agents to changes of mappings.", is_gauge=True),
    MetricSpec("table.mappings", "Mappings in the tables.", is_gauge=True),
    MetricSpec("table.peers", "Peers in the tables.", is_gauge=True),
)
HISTOGRAMS = {  # of the responder, with their bounds
    "lookup": ("Time from reading a Map-Request to answering it.", FINE_S),
    "peer_notification": (
        "Time from the answer to a lookup until its destination acknowledges the notification.",
        LATENCY_BUCKETS_S,
    ),
    "registration": (
        "Time from reading a changed Map-Register to acknowledging its commit.",
        BUCKETS_S,
    ),
}
ADMIN = (MetricSpec("wrong_tokens", "Requests with an unknown, revoked or expired token."),)
RELAY = (
    MetricSpec("packets", "Packets that were relayed from agent to agent."),
    MetricSpec("bytes", "Bytes that were relayed from agent to agent."),
    MetricSpec("dropped", "Packets not relayed: over a limit, or not of a data tunnel."),
)
RAFT = (
    MetricSpec("term", "Current Raft term.", is_gauge=True),
    MetricSpec("is_leader", "1 if this server is the leader.", is_gauge=True),
    MetricSpec("first_index", "First index in the log's file.", is_gauge=True),
    MetricSpec("last_index", "Last index in the log's file.", is_gauge=True),
    MetricSpec("commit_index", "Last index that a quorum has.", is_gauge=True),
    MetricSpec("applied_index", "Last index that is applied here.", is_gauge=True),
    MetricSpec("log_bytes", "Size of the log's file.", is_gauge=True),
    MetricSpec("snapshot_index", "Index of the last snapshot; 0: none.", is_gauge=True),
    MetricSpec("connected_servers", "Other servers with a connection to this one.", is_gauge=True),
    MetricSpec(
        "follower_lag.", "On the leader: entries that a follower lacks.", "server", is_gauge=True
    ),
    MetricSpec("slow_fsyncs", "Fsyncs that took over 0.1 s."),
    MetricSpec("prevotes", "Pre-vote rounds that this server started."),
    MetricSpec("elections_started", "Elections that this server started."),
    MetricSpec("elections_won", "Elections that this server won."),
    MetricSpec("leader_changes", "Changes of the leader, including its loss."),
    MetricSpec(
        "bridge_elections", "Requests for leadership because a server cannot reach the leader."
    ),
    MetricSpec("snapshots_written", "Snapshots written."),
    MetricSpec("snapshots_sent", "Snapshots that another server got from here and installed."),
    MetricSpec("snapshots_installed", "Snapshots installed here."),
    MetricSpec("proposals.", "Commands of this server: applied, rejected or unknown.", "result"),
    MetricSpec("reads.", "Linearizable reads: confirmed by a quorum, or rejected.", "result"),
    MetricSpec("malformed_frames", "Connections closed because of a malformed frame."),
)
ETCD = (
    MetricSpec(
        "is_leader", "1 if this server keeps the clock and writes snapshots.", is_gauge=True
    ),
    MetricSpec("applied_index", "Entries in etcd that are applied here.", is_gauge=True),
    MetricSpec("log_bytes", "Size of the entries in etcd since the last snapshot.", is_gauge=True),
    MetricSpec("snapshot_bytes", "Size of the last snapshot in etcd.", is_gauge=True),
    MetricSpec(
        "etcd_members_silent",
        "Endpoints of etcd that do not answer this server.",
        is_gauge=True,
        name="members_silent",
    ),
    MetricSpec(
        "etcd_writable", "1 if etcd takes this server's writes.", is_gauge=True, name="writable"
    ),
    MetricSpec(
        "etcd_history_lost",
        "1 if etcd lacks entries that this server has seen.",
        is_gauge=True,
        name="history_lost",
    ),
    MetricSpec(
        "etcd_certificate_expiry_s",
        "Unix time at which the client certificate expires; 0 without one.",
        is_gauge=True,
        name="certificate_expiry_timestamp_seconds",
    ),
    MetricSpec("etcd_failovers", "Changes to another endpoint of etcd.", name="failovers"),
    MetricSpec("etcd_listings", "Listings of the log, each before a new watch.", name="listings"),
    MetricSpec("snapshots_written", "Snapshots written to etcd."),
    MetricSpec("snapshots_installed", "Snapshots loaded from etcd."),
)


async def serve(  # noqa: PLR0913, PLR0917
    listen: Listen,
    port: Port | None,
    replica: ReplicaClient,
    api: AdminApi,
    control: ControlSection,
    reports_fd: int,
    token_file: Path,
) -> None:
    """Serve metrics and readiness until cancelled; raises ConfigError, ConflictError.

    ``port`` is that of ``listen``, or None for a unix socket. ``reports_fd`` is the socket of the
    supervisor's ``resource_reports``.
    """
    relays = control.relay and not control.insecure_listen
    relay_limit = control.relay_total << 20 if relays else None  # bytes per second, as nft counts
    reports = resource_reports.Receiver()
    server = MetricsServer(
        listen,
        lambda: chain(
            families(replica, replica.relay_counters, relay_limit, api.fleet, api.counters),
            gateway_families(api.gateway_health()),
            process_families(reports.by_process),
        ),
        lambda: ready(replica),
        token_file,
    )
    await server.start(await port.listen() if port else None)
    try:
        await reports.run(reports_fd)
    finally:
        await server.stop()


def ready(replica: ReplicaClient) -> Health:
    """Check whether this server answers authoritatively and would accept a registration."""
    last_status = replica.last_status
    has_responder = last_status is not None and last_status.responding > 0
    return Health(
        {
            "leader": last_status is not None and last_status.status.leader is not None,
            "lease": now() < replica.lease_until,
            "responder": has_responder and not replica.note().silent_responders,
            "not_restoring": not replica.machine.state.cluster.restoring,
        }
    )


def families(
    replica: ReplicaClient,
    relay: Mapping[str, int],
    relay_limit: int | None,
    fleet: Fleet,
    admin: Mapping[str, int],
) -> Iterator[Metric]:
    """Yield all metric families. ``relay`` has the counters of the relay's firewall rules."""
    counters = replica.counters()
    last_status = replica.last_status
    state = replica.machine.state
    responders = combine_counters(counters["responders"])
    log = counters["log"]
    health = ready(replica)
    counts = state.counts()
    lease_left_s = max(0.0, replica.lease_until - now())
    yield gauge(f"{PREFIX}_build_info", "The version of wgmap.", {__version__: 1}, "version")
    authoritative = "1 if the server holds a lease, so that its answers are authoritative."
    for name, text, value in (
        ("ready", "1 if /health/ready succeeds.", float(health.healthy)),
        ("authoritative", authoritative, float(lease_left_s > 0)),
        ("lease_left_seconds", "Time until the lease expires.", lease_left_s),
        ("has_leader", "1 if the server knows a leader.", float(health.checks["leader"])),
        ("peers", "Enrolled peers that are not revoked.", counts.peers),
        ("peers_revoked", "Revoked peers.", counts.revoked),
        ("mappings", "Mappings.", counts.mappings),
        ("disk_free_bytes", "Free space in the state directory.", replica.free_bytes()),
    ):
        yield gauge(f"{PREFIX}_{name}", text, value)
    fleet.step()  # A tenant that was just added is not ranked yet.
    tenants = tenants_with_series(state, fleet)
    labels = {number: state.tenant_label(number) for number in tenants}
    with_peers = [number for number in tenants if state.peer_counts[number]]
    for name, text, sizes in (
        ("peers", "Enrolled peers that are not revoked, by tenant.", state.peer_counts),
        ("mappings", "Mappings, by tenant.", state.mapping_counts),
    ):
        by_tenant = {labels[number]: sizes[number] for number in with_peers}
        yield gauge(f"{PREFIX}_tenant_{name}", text, by_tenant, "tenant")
    yield gauge(
        f"{PREFIX}_deaf",
        "1 on the leader while the servers hear no host, and so declare nobody offline.",
        float(last_status is not None and replica.note().is_deaf),
    )
    yield from _presence_families(fleet, labels)
    yield from _fleet_families(state, fleet)
    yield usage_family(state, tenants)
    yield gauge(
        f"{PREFIX}_control_tunnels",
        "Control tunnels to agents with a recent handshake.",
        replica.note().reachable_agents if last_status else None,
    )
    yield gauge(
        f"{PREFIX}_certificate_expiry_timestamp_seconds",
        "Unix time at which a listener's certificate expires; 0 if it cannot be loaded.",
        replica.note().certificates if last_status else {},
        "setting",
    )
    yield gauge(
        f"{PREFIX}_backup_timestamp_seconds",
        "Unix time of the newest daily backup; 0 without one, absent if they are switched off.",
        replica.note().backup_time if last_status else None,
    )
    yield gauge(
        f"{PREFIX}_responders",
        "Responders that are up to date.",
        last_status.responding if last_status else 0,
    )
    for name, (text, bounds_s) in HISTOGRAMS.items():
        yield histogram(
            f"{PREFIX}_{name}_seconds", text, counters["histograms"].get(name), bounds_s
        )
    yield from from_counters(f"{PREFIX}_responder", RESPONDER, responders)
    yield from from_counters(f"{PREFIX}_replica", REPLICA, counters["replica"])
    yield from from_counters(f"{PREFIX}_admin", ADMIN, admin)
    yield from from_counters(f"{PREFIX}_relay", RELAY, relay)
    yield gauge(f"{PREFIX}_relay_limit_bytes_per_second", "`control.relay_total`.", relay_limit)
    # Only the engine in use has metrics: zeros of the other one would raise its alerts.
    engine_families = etcd_families if "etcd_writable" in log else raft_families
    yield from engine_families(log, counters["histograms"])


def tenants_with_series(state: State, fleet: Fleet) -> list[TenantId]:
    """Return the tenants that have metrics of their own.

    They are the default tenant, those with the most peers, and those with hosts offline, of which
    the latest outages come first.
    """
    by_size = (entry.row.number for entry in fleet.tenants.in_order("peers"))
    largest = islice(
        (number for number in by_size if number != DEFAULT_TENANT), MAX_LARGEST_TENANTS
    )
    offline = fleet.tenants.worst("hosts_offline", MAX_TROUBLED_TENANTS)
    chosen = {DEFAULT_TENANT, *largest, *offline}
    return sorted(filter(state.tenant, chosen))


def _unheld_groups(state: State, fleet: Fleet) -> dict[str, float]:
    """Count the groups without a holder by tenant, so that one tenant's alert masks no other."""
    tenants = sorted({DEFAULT_TENANT, *fleet.tenants.worst("group_unheld", MAX_TROUBLED_TENANTS)})
    return {state.tenant_label(tenant): fleet.count(UNHELD, tenant) for tenant in tenants}


def usage_family(state: State, tenants: Collection[TenantId]) -> Metric:
    """Return these tenants' traffic totals. Most tenants use few paths, so zeros are left out."""
    family = CounterMetricFamily(
        f"{PREFIX}_tenant_usage_bytes",
        "Bytes through shared gateways, exits and relays; equal on all servers, absent while 0.",
        labels=["tenant", "path", "direction"],
    )
    for row in filter(None, map(state.usage.get, tenants)):
        for field, count in asdict(row.totals).items():
            if count:
                path, direction = field.split("_")
                family.add_metric([state.tenant_label(row.tenant), path, direction], count)
    return family


def _presence_families(fleet: Fleet, labels: Mapping[TenantId, str]) -> Iterator[Metric]:
    """Yield the metrics for the alert on offline hosts. ``labels`` has the tenants' names."""
    tenants = [tenant for tenant in labels if fleet.count(HOSTS, tenant)]
    for name, facet in (("online", HOSTS_ONLINE), ("offline", HOSTS_OFFLINE)):
        counts = {labels[tenant]: fleet.count(facet, tenant) for tenant in tenants}
        text = f"Hosts that are {name}, by tenant."
        yield gauge(f"{PREFIX}_tenant_peers_{name}", text, counts, "tenant")
    # A small tenant's series may begin with its outage, and then they lack the time before.
    yield gauge(
        f"{PREFIX}_tenant_outage_timestamp_seconds",
        "Unix time at which a tenant last had twice as many hosts online. Only while half of them,"
        " and at least three, are offline.",
        {labels[tenant]: fleet.outage_time(tenant) for tenant in tenants},
        "tenant",
    )
    yield gauge(
        f"{PREFIX}_tenants_in_trouble",
        "Tenants with each kind of trouble, including those that have no series of their own.",
        {trouble: fleet.tenants.count_with(trouble) for trouble in TROUBLES},
        "trouble",
    )


def _fleet_families(state: State, fleet: Fleet) -> Iterator[Metric]:
    for name, facet, text in (
        ("peers_online", HOSTS_ONLINE, "Hosts that are online."),
        ("peers_offline", HOSTS_OFFLINE, "Hosts that are offline, and were online before."),
        ("peers_suspended", "suspended", "Suspended peers."),
        ("devices", DEVICES, "Devices that are not revoked."),
    ):
        yield gauge(f"{PREFIX}_{name}", text, fleet.count(facet))
    yield gauge(
        f"{PREFIX}_groups_unheld",
        "Groups without a holder, or whose holder is offline. Absent for a tenant without any.",
        _unheld_groups(state, fleet),
        "tenant",
    )
    low = fleet.low_pools(None, MAX_TROUBLED_TENANTS)
    yield gauge(
        f"{PREFIX}_low_pool_free_addresses",
        "Free addresses of each pool that has a tenth or less left, by tenant; else absent.",
        {state.tenant_label(usage.tenant): usage.free for usage in low},
        "tenant",
    )


def gateway_families(gateways: Mapping[str, GatewayHealth]) -> Iterator[Metric]:
    """Yield the metric families of the shared gateways."""
    unserved = GaugeMetricFamily(
        f"{PREFIX}_gateway_tenant_not_served",
        "1 for each tenant that its shared gateway does not serve, with the reason; else absent.",
        labels=("gateway", "tenant", "reason"),
    )
    silent = GaugeMetricFamily(
        f"{PREFIX}_gateway_machine_silent",
        "1 if the machine in a seat of a shared gateway has not reported for two minutes.",
        labels=("gateway", "seat"),
    )
    handoffs = GaugeMetricFamily(
        f"{PREFIX}_gateway_handoff_down",
        "1 for each tenant and seat whose hand-off lacks its link or its router; else absent.",
        labels=("gateway", "tenant", "seat"),
    )
    faults = (
        (name, tenant, fault.cause)
        for name, health in gateways.items()
        for tenant, fault in health.faults().items()
        if not fault.is_served
    )
    # The gateways take turns, so that the outage of one hides no tenant of another.
    for labels in round_robin(faults, itemgetter(0))[:MAX_TROUBLED_TENANTS]:
        unserved.add_metric(labels, 1)
    broken = (
        (name, tenant, str(seat))
        for name, health in gateways.items()
        for tenant, seat in health.broken_handoffs()
    )
    for link in round_robin(broken, itemgetter(0))[:MAX_TROUBLED_TENANTS]:
        handoffs.add_metric(link, 1)
    for name, health in gateways.items():
        for seat, is_silent in health.silence().items():
            silent.add_metric((name, str(seat)), float(is_silent))
    yield unserved
    yield handoffs
    yield silent


def raft_families(log: Mapping[str, int], histograms: Mapping[str, Buckets]) -> Iterator[Metric]:
    """Yield the metric families of the embedded log, from its ``stats()`` and histograms."""
    text = "Duration of fsyncs of the Raft log."
    yield histogram(f"{PREFIX}_raft_fsync_seconds", text, histograms.get("fsync"), FINE_S)
    yield from from_counters(f"{PREFIX}_raft", RAFT, log)


def etcd_families(log: Mapping[str, int], histograms: Mapping[str, Buckets]) -> Iterator[Metric]:
    """Yield the metric families of the log in etcd, from its ``stats()`` and histograms."""
    text = "Duration of transactions in etcd."
    yield histogram(f"{PREFIX}_etcd_transaction_seconds", text, histograms.get("etcd_txn"), FINE_S)
    yield from from_counters(f"{PREFIX}_etcd", ETCD, log)

"""A server's numbers: its page for Prometheus, whether it is ready, and its last hour."""

import asyncio
import secrets
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import NoReturn

from prometheus_client.core import Metric
from typing_extensions import TypedDict

from wgmap import __version__
from wgmap.clock import now
from wgmap.config import Listen
from wgmap.daemon.metrics.families import MetricSpec, from_counters, gauge, histogram
from wgmap.daemon.metrics.histogram import increase, quantile, total
from wgmap.daemon.metrics.listener import Health, MetricsServer
from wgmap.errors import ConflictError
from wgmap_cluster.admin.replica import Replica
from wgmap_cluster.admin.requests import Number
from wgmap_cluster.config import ControlSection
from wgmap_cluster.interfaces.firewall import FirewallError, read_relay_counters
from wgmap_cluster.stream.messages import CountersView, no_counters

PREFIX = "wgmap_server"
RELAY_S = 5.0  # between two readings of the relay's counters: each starts a program
MAX_INSTANCES = 256  # those with the most peers have series of their own
DRILL_S = 420.0  # longer than Alertmanager may hold an alert back (group_interval: 5 min)
SAMPLE_S = 5.0  # between two samples of the history
MAX_SAMPLES = 720

# What the counters mean: the source of the metrics' help and of their reference.
REPLICA = (
    MetricSpec("feed.errors", "Responders disconnected after a protocol error."),
    MetricSpec("feed.dropped", "Messages to responders that could not be sent."),
    MetricSpec(
        "housekeeping.needs_upgrade", "Internal commands skipped: a server needs an upgrade."
    ),
    MetricSpec(
        "housekeeping.not_committed", "Internal commands (expiry) that no quorum committed."
    ),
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
    MetricSpec("feed.dropped", "Messages to the replica that could not be sent."),
    MetricSpec("peer_notification.timed_out", "Peer notifications that were never acknowledged."),
    MetricSpec("names.received", "DNS queries for names of peers that were answered."),
    MetricSpec("probe.answered", "Probes of agents that ask for their outside port, answered."),
    MetricSpec(
        "probe.limited", "Probes not answered: over 500 a second from one source, or 50,000."
    ),
    MetricSpec(
        "probe.rejected", "Probes not answered: their sender doesn't know this server's key."
    ),
    MetricSpec("join.received", "Requests of hosts that join."),
    MetricSpec("notification.acknowledged", "Notifications that were acknowledged."),
    MetricSpec("notification.timed_out", "Notifications that were never acknowledged."),
    MetricSpec("notification.rate_limited.", "Notifications over a rate limit, not sent.", "by"),
    MetricSpec("notification.catch_up", "Catch-up notifications: missed revocations or a restart."),
    MetricSpec("notification.coalesced", "Changes merged into a later notification."),
    MetricSpec("notification.retried", "Notifications sent again."),
    MetricSpec("notification.subscribed", "Changes sent to the subscribers of a mapping."),
    MetricSpec("notification.sent", "Notifications sent, without retries."),
    MetricSpec("notification.queue_full", "Notifications dropped because the queue was full."),
    MetricSpec("notification.unknown_ack", "Acknowledgements that match no pending notification."),
    MetricSpec("refresh.timed_out", "Refreshes that no quorum confirmed in time."),
    MetricSpec("refresh.lost", "Refreshes lost with the connection to the replica."),
    MetricSpec("refresh.received", "Requests for a linearizable answer."),
    MetricSpec("refresh.rejected", "Refreshes not answered: the log did not confirm a read."),
    MetricSpec("rejected.", "Datagrams that were not served.", "reason"),
    MetricSpec("registration.coalesced", "Registrations that waited for another of the same peer."),
    MetricSpec("registration.committed", "Registrations that a quorum has on disk."),
    MetricSpec("registration.endpoints_rejected", "Endpoints that their peer may not register."),
    MetricSpec("registration.not_committed", "Registrations that no quorum committed in time."),
    MetricSpec("registration.outdated", "Registrations with a nonce below the stored one."),
    MetricSpec("registration.received", "Map-Registers of enrolled peers."),
    MetricSpec("registration.unchanged", "Renewals, answered without an entry in the Raft log."),
    MetricSpec("lookup.received", "Map-Requests that were served."),
    MetricSpec("lookup.traced", "Traced Map-Requests, answered with a report."),
    MetricSpec("shed.", "Datagrams dropped: more came than could be served.", "class"),
    MetricSpec("subscriptions.evicted", "Subscriptions that made room for newer ones."),
    MetricSpec("index", "Last index of the log that the tables hold in full.", is_gauge=True),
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
HISTOGRAMS = {  # of the responder
    "lookup": "Time from reading a Map-Request to answering it.",
    "peer_notification": (
        "Time from the answer to a lookup until its destination acknowledges the notification."
    ),
    "registration": "Time from reading a changed Map-Register to acknowledging its commit.",
}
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


class DrillView(TypedDict):
    """A test alert."""

    test: str  # the value of its label "test": Alertmanager does not repeat an identical alert
    scraped: bool  # whether the metrics were fetched since it was raised
    left_s: float  # 0: it is over, or there was none


class AlertDrill:
    """The alert of ``wgmap test-alert``; a new one replaces it.

    It is a metric of this server, so it takes a real alert's route.
    """

    def __init__(self, *, has_metrics: bool) -> None:
        self._has_metrics = has_metrics
        self._test, self._until, self._scraped = "", 0.0, False

    def start(self) -> DrillView:
        """Raise the alert WgmapTestAlert on this server for seven minutes."""
        if not self._has_metrics:
            raise ConflictError("this server exports no metrics: set metrics.listen, and reload it")
        self._test, self._until, self._scraped = secrets.token_hex(4), now() + DRILL_S, False
        return self.show()

    def show(self) -> DrillView:
        """Show this server's test alert."""
        left_s = max(0.0, self._until - now())
        return {"test": self._test, "scraped": self._scraped, "left_s": left_s}

    def scrape(self) -> dict[str, float]:
        """Return the values of the metric by label, and note that they were fetched."""
        if now() >= self._until:
            return {}
        self._scraped = True
        return {self._test: 1}


async def serve(
    listen: Listen, replica: Replica, drill: AlertDrill, control: ControlSection
) -> None:
    """Serve metrics and readiness until cancelled; raises ConfigError, ConflictError."""
    relays = control.relay and not control.insecure_listen
    relay_limit = control.relay_total << 20 if relays else None  # bytes per second, as nft counts
    relay: dict[str, int] = {}
    server = MetricsServer(
        listen, lambda: families(replica, relay, relay_limit, drill), lambda: ready(replica)
    )
    await server.start()
    try:
        while True:
            if relay_limit:
                with suppress(FirewallError):  # the supervisor says so, and sets the rules again
                    relay = (await read_relay_counters())._asdict()
            await asyncio.sleep(RELAY_S)
    finally:
        await server.stop()


def ready(replica: Replica) -> Health:
    """Say whether this server answers authoritatively, and would accept a registration."""
    glance = replica.glance
    return Health(
        {
            "leader": glance is not None and glance.status.leader is not None,
            "lease": now() < replica.lease_until,
            "responder": glance is not None and glance.responding > 0,
            "not_restoring": not replica.machine.state.cluster.restoring,
        }
    )


def families(
    replica: Replica,
    relay: Mapping[str, int],
    relay_limit: int | None = None,
    drill: AlertDrill | None = None,
) -> Iterator[Metric]:
    """Return all families; ``relay``: what its rules have counted."""
    counters, glance, state = replica.counters(), replica.glance, replica.machine.state
    responders, log = _sum(counters["responders"]), counters["log"]
    health, counts = ready(replica), state.counts()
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
    tests = drill.scrape() if drill else {}
    yield gauge(f"{PREFIX}_test_alert", "1 after `wgmap test-alert`, else absent.", tests, "test")
    instances = [one for one, peers in state.members.most_common(MAX_INSTANCES) if peers]
    for what, text, sizes in (  # "instance" is what Prometheus calls the server
        ("peers", "Enrolled peers that are not revoked, by Instance-ID.", state.members),
        ("mappings", "Mappings, by Instance-ID.", state.sizes),
    ):
        by_instance = {str(one): sizes[one] for one in instances}
        yield gauge(f"{PREFIX}_instance_{what}", text, by_instance, "instance_id")
    yield gauge(
        f"{PREFIX}_control_tunnels",
        "Control tunnels to agents with a recent handshake.",
        replica.note().reachable_agents if glance else None,
    )
    yield gauge(
        f"{PREFIX}_responders",
        "Responders that are up to date.",
        glance.responding if glance else 0,
    )
    for name, text in HISTOGRAMS.items():
        yield histogram(f"{PREFIX}_{name}_seconds", text, counters["histograms"].get(name))
    fsyncs = "Duration of fsyncs of the Raft log."
    yield histogram(f"{PREFIX}_raft_fsync_seconds", fsyncs, counters["histograms"].get("fsync"))
    yield from from_counters(f"{PREFIX}_responder", RESPONDER, responders)
    yield from from_counters(f"{PREFIX}_replica", REPLICA, counters["replica"])
    yield from from_counters(f"{PREFIX}_relay", RELAY, relay)
    yield gauge(f"{PREFIX}_relay_limit_bytes_per_second", "`control.relay_total`.", relay_limit)
    yield from from_counters(f"{PREFIX}_raft", RAFT, log)


def _sum(counters: Iterable[Mapping[str, int]]) -> Counter[str]:
    """Add up; a restarted responder counts from 0, which Prometheus knows how to read."""
    summed = Counter[str]()
    for one in counters:
        summed.update(one)
    return summed


class Sample(TypedDict):
    """Some seconds of a server; latencies are upper bounds, null where nothing was timed."""

    number: int  # rises, also over restarts of the process, until the host boots again
    time: str
    lookups_per_s: float
    lookup_p50_s: float | None
    lookup_p99_s: float | None
    peer_notifications_per_s: float  # acknowledged by the destination of a lookup
    peer_notifications_timed_out_per_s: float  # given up: it never did
    peer_notification_p50_s: float | None  # from the answer to that acknowledgement
    peer_notification_p99_s: float | None
    registrations_per_s: float
    fsync_p99_s: float | None
    shed_per_s: float


class History:
    """The last hour for the web UI: rates and latencies, from the differences of the counters."""

    def __init__(self, counters: Callable[[], CountersView]) -> None:
        """``counters``: what the server counted so far."""
        self._counters = counters
        self._samples: deque[Sample] = deque(maxlen=MAX_SAMPLES)
        self._before = no_counters()
        self._at = now()

    def samples(self, after: Number | None = None) -> list[Sample]:
        """Show rates and latencies of this server's last hour, or what came behind a sample.

        All of it where that number is ahead: the host has booted since it was given.
        """
        newest = self._samples[-1]["number"] if self._samples else 0
        if after is None or after > newest:
            return list(self._samples)
        return [one for one in self._samples if one["number"] > after]

    async def run(self) -> NoReturn:
        """Take samples until cancelled."""
        self._before = self._counters()
        self._at = now()
        while True:
            await asyncio.sleep(SAMPLE_S)
            self.take()

    def take(self) -> None:
        """Take a sample of the time since the last one."""
        view = self._counters()
        at = now()
        duration_s = max(at - self._at, 0.001)
        before = _sum_of_processes(self._before)
        after = _sum_of_processes(view)
        timed = {
            name: increase(self._before["histograms"].get(name), buckets)
            for name, buckets in view["histograms"].items()
        }
        self._before = view
        self._at = at
        new = {name: n - before[name] for name, n in after.items()}
        # A process that was restarted counts from 0.
        new = {name: n if n >= 0 else after[name] for name, n in new.items()}

        def rate(count: int) -> float:
            return round(count / duration_s, 2)

        self._samples.append(
            {
                "number": round(at * 1000),
                "time": datetime.now(UTC).isoformat(timespec="seconds"),
                "lookups_per_s": rate(new.get("lookup.received", 0)),
                "lookup_p50_s": quantile(timed.get("lookup"), 0.5),
                "lookup_p99_s": quantile(timed.get("lookup"), 0.99),
                "peer_notifications_per_s": rate(total(timed.get("peer_notification"))),
                "peer_notifications_timed_out_per_s": rate(
                    new.get("peer_notification.timed_out", 0)
                ),
                "peer_notification_p50_s": quantile(timed.get("peer_notification"), 0.5),
                "peer_notification_p99_s": quantile(timed.get("peer_notification"), 0.99),
                "registrations_per_s": rate(new.get("registration.received", 0)),
                "fsync_p99_s": quantile(timed.get("fsync"), 0.99),
                "shed_per_s": rate(sum(n for name, n in new.items() if name.startswith("shed."))),
            }
        )


def _sum_of_processes(view: CountersView) -> Counter[str]:
    return _sum([view["replica"], view["log"], *view["responders"]])

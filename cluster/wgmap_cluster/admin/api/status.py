"""The status of the cluster as this server sees it, its counters, and the digest of its state."""

import asyncio
from collections.abc import Callable

from typing_extensions import TypedDict

from wgmap_cluster.admin.api.fleet import FleetSummary, WarningView
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.admin.api.upgrades import upgrade_problems
from wgmap_cluster.admin.health import (
    ClusterFacts,
    HealthMonitor,
    HealthView,
    ProblemView,
    ServerView,
    backup_age_s,
    backup_problems,
    capacity_problems,
    certificate_problems,
    summarize,
    token_problems,
)
from wgmap_cluster.admin.ports import Port
from wgmap_cluster.listeners import certificates
from wgmap_cluster.log.interface import LogStatus, OperatorsLog
from wgmap_cluster.log.voters import OperatorsVoters, voter_names
from wgmap_cluster.state import commands, formats
from wgmap_cluster.state.machine import Machine, digest
from wgmap_cluster.state.rows import DEFAULT_TENANT_ROW, Role
from wgmap_cluster.stream.messages import CountersView
from wgmap_cluster.stream.notes import ClusterTime, ServerNote


class StatusView(TypedDict):
    """The result of ``wgmap status``."""

    server: str  # the one that answers
    health: HealthView
    problems: list[ProblemView]  # the most urgent first
    leader: str | None
    engine: str  # embedded | etcd
    term: int | None  # Raft's; null on etcd
    cluster_id: str | None
    servers: list[ServerView]
    warnings: list[WarningView]  # risks, and faults of tenants; they do not affect the health
    peers: int
    online: int
    signed: int  # peers with a certificate
    devices: int
    suspended: int
    revoked: int
    last_revocation: int  # its number; 0 if there is none
    mappings: int
    restoring: bool  # while a backup is being restored, agents cannot register
    format_version: int  # that the cluster writes
    newest_format_version: int  # that this server reads; higher until an upgrade is confirmed


class DigestView(TypedDict):
    """A hash of the replicated state. Servers at the same index must have the same digest."""

    applied_index: int
    digest: str  # hexadecimal


class Status:
    """The handlers of /v1/status, /v1/counters and /v1/digest."""

    def __init__(  # noqa: PLR0913  # the sources of the status
        self,
        server_name: str,
        machine: Machine,
        log: OperatorsLog,
        voters: OperatorsVoters | None,
        note: Callable[[], ServerNote],
        counters: Callable[[], CountersView],
        *,
        fleet: FleetSummary,
    ) -> None:
        """Create the status handlers, and the monitor of the cluster's health.

        ``note`` returns the status that this server publishes, ``counters`` its counters.
        """
        self._name = server_name
        self._machine = machine
        self._log = log
        self._time = ClusterTime(log)
        self._voters = voters
        self._note = note
        self._counters = counters
        self._fleet = fleet
        self._ports: list[Port] = []
        self._digest_lock = asyncio.Lock()
        self.health = HealthMonitor(self._collect_facts)

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        return [
            Route("GET", "/v1/status", self.show_status, Role.READ),
            Route("GET", "/v1/counters", self.show_counters, Role.READ),
            Route("GET", "/v1/digest", self.show_digest, Role.READ),
        ]

    def watch(self, port: Port) -> None:
        """Monitor a TCP port, and report a problem while another program has bound it."""
        self._ports.append(port)

    def show_status(self, servers_only: bool = False) -> StatusView:
        """Show the cluster as this server sees it.

        With ``servers_only``, the outage of a shared gateway or a group is a warning, no problem.
        """
        facts = self._collect_facts()
        problems = self.health.find_problems(facts)
        if servers_only:
            outages = {what for what, _ in facts.outages}
            problems = [problem for problem in problems if problem["what"] not in outages]
        log_status = self._log.status()
        state = self._machine.state
        counts = state.counts()
        fleet = self._fleet.summarize()
        risks = [*certificate_problems(facts, certificates.WARNING_S), *backup_problems(facts)]
        risks += capacity_problems(facts, state)
        risks += token_problems(state)
        risks += upgrade_problems(state)
        warnings = [
            WarningView(tenant=DEFAULT_TENANT_ROW.name, what=what, fix=fix) for what, fix in risks
        ]
        warnings += fleet["warnings"]
        reported = {problem["what"] for problem in problems}
        return {
            "health": summarize(facts, problems),
            "problems": problems,
            "server": self._name,
            "leader": log_status.leader,
            "engine": "embedded" if self._voters else "etcd",
            "term": log_status.term if self._voters else None,
            "cluster_id": state.cluster.id.hex() or None,
            "servers": facts.servers,
            "warnings": [row for row in warnings if row["what"] not in reported],
            "peers": counts.peers,
            "online": fleet["online"],
            "signed": state.signed_counts.total(),
            "devices": fleet["devices"],
            "suspended": fleet["suspended"],
            "revoked": counts.revoked,
            "last_revocation": state.cluster.last_revocation,
            "mappings": counts.mappings,
            "restoring": facts.restoring,
            "format_version": formats.version(state),
            "newest_format_version": commands.VERSION,
        }

    def show_counters(self) -> CountersView:
        """Show this server's counters, which start at 0 with each of its processes."""
        return self._counters()

    async def show_digest(self) -> DigestView:
        """Compute a hash of this server's whole state, for comparison with other servers."""
        # Only one runs at a time: it holds a copy of the tables, and its thread slows the loop.
        async with self._digest_lock:
            applied_index = self._machine.index
            value = await asyncio.to_thread(digest, self._machine.copies())
        return {"applied_index": applied_index, "digest": value.hex()}

    def collect_notes(self) -> dict[str, ServerNote | None]:
        """Return each server's last status (``ServerNote``) or None, sorted by server name.

        Raises UnavailableError while this server's replica is starting.
        """
        others = self._log.status().others
        notes = {name: ServerNote.decode(other.note) for name, other in others.items()}
        notes[self._name] = self._note()
        names = sorted({*self._machine.state.servers, *notes})
        return {name: notes.get(name) for name in names}

    def _collect_facts(self) -> ClusterFacts:
        log_status = self._log.status()
        state = self._machine.state
        notes = self.collect_notes()
        servers = [self._server_view(name, note, log_status) for name, note in notes.items()]
        restoring = bool(state.cluster.restoring)
        refusals = {
            name: other.refusal for name, other in log_status.others.items() if other.refusal
        }
        removed = self._name if log_status.removed else None
        voters = voter_names(self._voters, state.servers)
        retiring = [name for name, row in state.servers.items() if row.retiring]
        joining = [name for name in state.servers if name not in voters and name not in retiring]
        return ClusterFacts(
            leader=log_status.leader,
            servers=servers,
            notes=notes,
            restoring=restoring,
            refusals=refusals,
            removed=removed,
            joining=joining,
            retiring=retiring,
            has_votes=self._voters is not None,
            log_problems=log_status.problems,
            port_problems=[port.problem for port in self._ports if port.problem],
            outages=self._fleet.outages(),
            unix_time=self._time.unix_time(),
        )

    def _server_view(self, name: str, note: ServerNote | None, log_status: LogStatus) -> ServerView:
        other = log_status.others.get(name)
        if name != self._name and (other is None or not other.connected or other.refusal):
            state = "unreachable"
            note = None  # Its last note is out of date.
        elif name == log_status.leader:
            state = "leader"
        elif note is not None and note.candidate:
            state = "candidate"
        else:
            state = "follower"
        return {
            "name": name,
            "state": state,
            "applied_index": note.applied if note else None,
            "authoritative": note.authoritative if note else None,
            "reachable_agents": note.reachable_agents if note else None,
            "version": note.release if note else None,
            "backup_age_s": backup_age_s(note) if note else None,
        }

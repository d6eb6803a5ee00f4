"""Finds the cluster's problems and their fixes, for ``wgmap status``, doctor and the web UI."""

import asyncio
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from ipaddress import ip_address
from typing import NamedTuple, NoReturn

from typing_extensions import TypedDict

from wgmap.clock import now
from wgmap.errors import UnavailableError
from wgmap.identifiers import DEFAULT_TENANT, PeerNumber
from wgmap.wg import userspace
from wgmap_cluster.listeners import certificates
from wgmap_cluster.log.interface import Cause, Problem, Refusal
from wgmap_cluster.log.raft.settings import MIB, Settings
from wgmap_cluster.runtime.state_dir import NO_BACKUP
from wgmap_cluster.state import invitations
from wgmap_cluster.state.rows import Peer
from wgmap_cluster.state.state import State
from wgmap_cluster.stream.notes import ServerNote

# The Raft log and a snapshot each exist twice while they are rewritten.
MIN_FREE_BYTES = 4 * Settings().snapshot_bytes
MAX_CLOCK_SKEW_S = 30  # between wall clocks; far above the age of a ServerNote
MAX_BACKUP_AGE_S = 26 * 3600  # a day, and time for some retries
NEARLY_FULL = 0.8  # of a capacity that all tenants share
CHECK_INTERVAL_S = 1.0
SLOW_FSYNC_S = 0.3  # A renewal of the lease may wait for several fsyncs, and then comes too late.
NO_CHANGES = "no changes are possible (established tunnels keep working)"
NO_LEADER = f"no leader, so {NO_CHANGES}"


class ServerView(TypedDict):
    """A server in ``wgmap status``. The values of an unreachable server are null."""

    name: str
    state: str  # leader | follower | candidate | unreachable
    applied_index: int | None
    authoritative: bool | None
    reachable_agents: int | None
    version: str | None  # the release that it runs
    backup_age_s: int | None  # of its newest daily backup; null without one


class HealthView(TypedDict):
    """The health of the cluster in one sentence."""

    state: str  # healthy | degraded | unavailable
    text: str
    advice: str  # empty if there is nothing to do


class ProblemView(TypedDict):
    """A problem of the cluster, and how to fix it."""

    what: str
    since_s: float  # the time since this server first saw the problem
    fix: str


class ClusterFacts(NamedTuple):
    """One server's knowledge of the cluster, from which problems are derived."""

    leader: str | None
    servers: list[ServerView]
    notes: Mapping[str, ServerNote | None]  # each server's last status, even if unreachable
    restoring: bool
    refusals: Mapping[str, Refusal] = {}  # by the name of the server at the other end
    removed: str | None = None  # this server's name, if it was removed from the cluster
    joining: Collection[str] = ()  # the servers that have no vote yet
    retiring: Collection[str] = ()  # the servers that are being removed
    has_votes: bool = True  # False on etcd, where one server is enough
    log_problems: Sequence[Problem] = ()
    port_problems: Sequence[Problem] = ()
    outages: Sequence[Problem] = ()  # of shared gateways and groups, which are no server's fault
    unix_time: float = 0.0  # of the cluster


class HealthMonitor:
    """Finds problems, and remembers when this server first saw each of them."""

    def __init__(self, collect_facts: Callable[[], ClusterFacts]) -> None:
        self._collect_facts = collect_facts
        self._first_seen: dict[str, float] = {}  # by the fix of a problem

    async def run(self) -> NoReturn:
        """Check until cancelled, so that the age of a problem is known when an operator asks."""
        while True:
            with suppress(UnavailableError):
                self.find_problems(self._collect_facts())
            await asyncio.sleep(CHECK_INTERVAL_S)

    def find_problems(self, cluster: ClusterFacts) -> list[ProblemView]:
        """Return the problems, the most urgent first."""
        problems = list(_all_problems(cluster))
        checked_at = now()
        self._first_seen = {fix: self._first_seen.get(fix, checked_at) for _, fix in problems}
        return [
            {"what": description, "since_s": checked_at - self._first_seen[fix], "fix": fix}
            for description, fix in problems
        ]


def summarize(cluster: ClusterFacts, problems: list[ProblemView]) -> HealthView:
    """Describe the cluster in one sentence, with the fix of its most urgent problem."""
    count = len(cluster.servers)
    if not problems:
        subject = f"all {count} servers answer" if count > 1 else "the server answers"
        warning = "; two tolerate no failure" if count == 2 and cluster.has_votes else ""
        return {"state": "healthy", "text": f"{subject} authoritatively{warning}", "advice": ""}
    text = problems[0]["what"]
    advice = problems[0]["fix"]
    if cluster.leader is None:
        return {"state": "unavailable", "text": text, "advice": advice}
    if unreachable := _unreachable(cluster):
        spare = ((count - 1) // 2 if cluster.has_votes else count - 1) - len(unreachable)
        if spare > 0:
            text += f"; cluster tolerates {spare} more {'failures' if spare > 1 else 'failure'}"
        else:
            text += "; cluster tolerates no further failure"
    return {"state": "degraded", "text": text, "advice": advice}


def disk_problem(name: str, free_bytes: int | None) -> Problem | None:
    """Return a problem if the named server has too little free space; None if it is unknown."""
    if free_bytes is None or free_bytes >= MIN_FREE_BYTES:
        return None
    level = f"almost full ({free_bytes // MIB} MiB free)" if free_bytes >= MIB else "full"
    return Problem(f"the disk of {name} is {level}", f"free disk space on {name}")


def certificate_problems(cluster: ClusterFacts, within_s: float = 0.0) -> Iterator[Problem]:
    """Describe the listeners' certificates that are invalid now, or will be in ``within_s``."""
    for name, note in cluster.notes.items():
        for setting, expiry in note.certificates.items() if note else ():
            subject = f"{setting} of {name}"
            if expiry == certificates.UNUSABLE:
                fix = f"check that {subject} fits its key, and that the server's user can read both"
                yield Problem(f"{subject} cannot be loaded", fix)
            elif expiry <= cluster.unix_time + within_s:
                verb = "expired" if expiry <= cluster.unix_time else "expires"
                date = f"{datetime.fromtimestamp(expiry, UTC):%Y-%m-%d at %H:%M} UTC"
                fix = f"renew the files of {subject} and its key; no reload is needed"
                yield Problem(f"{subject} {verb} on {date}", fix)


def backup_age_s(note: ServerNote) -> int | None:
    """Return the age of a server's newest daily backup by its own clock, or None without one."""
    if not note.backup_time or note.wall_s is None:
        return None
    return max(0, note.wall_s - note.backup_time)


def backup_problems(cluster: ClusterFacts) -> Iterator[Problem]:
    """Describe the servers whose daily backup is overdue, or not encrypted like the others'."""
    is_encryption_used = any(note and note.encrypts_backups for note in cluster.notes.values())
    for server in cluster.servers:
        name = server["name"]
        note = cluster.notes.get(name)
        if note is None or not server["authoritative"]:
            continue
        fix = f"if this lasts, see journalctl -u wgmap-server --grep backup on {name}"
        if note.backup_time == NO_BACKUP:
            yield Problem(f"{name} has no backup yet", fix)
        elif (age_s := backup_age_s(note) or 0) > MAX_BACKUP_AGE_S:
            yield Problem(f"the last backup of {name} is {age_s // 3600} hours old", fix)
        if is_encryption_used and note.backup_time is not None and not note.encrypts_backups:
            yield Problem(
                f"{name} does not encrypt its backups, unlike other servers",
                f"set backup.encrypt_to on {name}; a new server inherits no settings, so compare"
                " the rest of its server.toml too",
            )


def token_problems(state: State) -> Iterator[Problem]:
    """Describe the tokens that a restore has suspended, if there are any."""
    if count := len(state.tenant_index.suspended_tokens):
        yield Problem(
            f"tokens that are suspended since a restore: {count:,}",
            "run wgmap token resume, which lists them; first revoke any that must not return",
        )


def capacity_problems(cluster: ClusterFacts, state: State) -> Iterator[Problem]:
    """Describe the nearly exhausted cluster-wide limits, which tenants' quotas oversubscribe."""
    index = state.invitation_index
    if index.all_open_keys >= NEARLY_FULL * invitations.MAX_KEYS:
        [(largest, _)] = index.open_keys.most_common(1)
        yield Problem(
            f"open invitations have {index.all_open_keys:,} of {invitations.MAX_KEYS:,} tunnels",
            f"withdraw some: wgmap invitation list --tenant {state.tenant_label(largest)}",
        )
    tunnels = len(state.keys) + len(state.invited)
    for name, note in cluster.notes.items():
        if note and note.is_userspace and tunnels >= NEARLY_FULL * userspace.MAX_PEERS:
            yield Problem(
                f"hosts and invitations have {tunnels:,} keys, and wireguard-go on {name} takes"
                f" at most {userspace.MAX_PEERS:,}",
                f"use the kernel's WireGuard on {name}, or delete hosts",
            )


def unheld_problem(state: State, group: Peer) -> Problem:
    """Describe a group without an online holder (active member)."""
    is_default = group.tenant == DEFAULT_TENANT
    label = "" if is_default else f" of tenant {state.tenant_label(group.tenant)}"
    members = " or ".join(_active_members(state, group))
    if not members:
        losers = "its devices get" if state.groups.devices(group.number) else "it gets"
        return Problem(
            f"the group {group.name}{label} has no active member, so {losers} no traffic",
            f"add one (wgmap peer set HOST --group {group.name}), or resume one",
        )
    fix = f"check wgmap-agent status on {members}"
    if group.spec.as_group and group.spec.as_group.address:
        fix += f", and that the address {ip_address(group.spec.as_group.address)} is there"
    what = f"no member holds the group {group.name}{label}, so it gets no traffic"
    if holder := state.holder(group):
        what += f": its last holder {holder.name} is offline"
    return Problem(what, fix)


def group_warnings(state: State, *numbers: PeerNumber) -> list[str]:
    """Return a warning for each given group that has no usable member, for an API response."""
    peers = filter(None, map(state.peers.get, dict.fromkeys(numbers)))
    groups = (peer for peer in peers if peer.spec.as_group and state.is_active(peer))
    empty = (group for group in groups if not _active_members(state, group))
    return ["; ".join(unheld_problem(state, group)) for group in empty]


def _active_members(state: State, group: Peer) -> list[str]:
    members = (state.peers[number] for number in state.groups.members(group.number))
    return sorted(member.name for member in members if member.is_active)


def _unreachable(cluster: ClusterFacts) -> list[str]:
    return [server["name"] for server in cluster.servers if server["state"] == "unreachable"]


def _refusal_problem(other: str, refusal: Refusal) -> Problem:
    """Describe why a connection between this server and the server ``other`` was refused."""
    name = refusal.server
    if refusal.cause is Cause.TOO_OLD:
        return Problem(f"{name} is too old for the other servers", f"upgrade wgmap on {name}")
    if refusal.cause is Cause.WIPED:
        return Problem(
            f"{name} is refused, because it has an empty or replaced disk",
            f"stop {name} and empty its state directory, then replace it: pipe wgmap server invite"
            f" {name} --replace on a server with data into wgmap-server join on {name}",
        )
    # Neither end can know which of the two clusters has the data that the operator wants.
    return Problem(
        f"{other} belongs to another cluster than this server",
        f"compare with wgmap status on {other}; in the cluster that you keep, replace the"
        " other cluster's server (wgmap server invite NAME --replace)",
    )


def _all_problems(cluster: ClusterFacts) -> Iterator[Problem]:
    if cluster.removed is not None:  # Its view of the others is out of date.
        yield Problem(
            f"{cluster.removed} was removed from the cluster, and answers no agents",
            "stop it and delete its state; to use the machine again, see wgmap server invite",
        )
        return
    if cluster.leader is None and cluster.log_problems:  # Nothing is known of the other servers.
        what, fix = cluster.log_problems[0]
        yield Problem(f"{what}; {NO_CHANGES}", fix)
        return
    # Refusals come first, because they explain a missing leader. Several servers may report one.
    refusals = cluster.refusals
    yield from dict.fromkeys(_refusal_problem(name, refusals[name]) for name in refusals)
    if cluster.leader is None:
        quorum = len(cluster.servers) // 2 + 1
        yield Problem(NO_LEADER, f"start and connect at least {quorum} of the servers")
    unreachable = _unreachable(cluster)
    alternative = "" if cluster.leader is None else ", or replace it"  # That needs a quorum.
    yield from _membership_problems(cluster)
    for name in unreachable:
        if name not in refusals and name not in cluster.joining:
            yield Problem(f"{name} is unreachable", f"run wgmap doctor on {name}{alternative}")
    yield from cluster.log_problems
    notes = {name: note for name, note in cluster.notes.items() if note is not None}
    yield from filter(None, (disk_problem(name, note.free_bytes) for name, note in notes.items()))
    yield from _slow_disk_problems(notes, unreachable)
    # Without a leader no server is authoritative, and the cause has been reported above.
    if cluster.leader is not None:
        yield from _authority_problems(cluster.servers)
    if cluster.restoring:
        description = "a backup is being restored, so agents cannot register"
        yield Problem(description, "wait; if wgmap restore was interrupted, run it again")
    yield from cluster.port_problems
    yield from certificate_problems(cluster)
    yield from cluster.outages
    current_notes = {name: note for name, note in notes.items() if name not in unreachable}
    yield from _responder_problems(current_notes)
    yield from _clock_problems(current_notes)
    yield from _subscription_problems(current_notes)
    versions = {server["version"] for server in cluster.servers if server["version"]}
    if len(versions) > 1:
        yield Problem("the servers run different versions", "finish the upgrade")


def _membership_problems(cluster: ClusterFacts) -> Iterator[Problem]:
    for name in cluster.joining:
        yield Problem(
            f"{name} is joining, and has no vote yet",
            f"if this lasts, check that wgmap-server runs on {name} and that its mesh port is open"
            f" (UDP 51821 by default), or undo it with wgmap server remove {name}",
        )
    for name in cluster.retiring:
        yield Problem(
            f"{name} is being removed",
            f"if this lasts, start enough servers for a quorum without {name}",
        )


def _authority_problems(servers: list[ServerView]) -> Iterator[Problem]:
    newest = max(server["applied_index"] or 0 for server in servers)
    for server in servers:
        if server["state"] == "unreachable" or server["authoritative"]:
            continue
        name = server["name"]
        applied = server["applied_index"]
        description = f"{name} does not answer authoritatively"
        if applied is not None and applied < newest:
            description += f": its data is out of date (entry {applied} of {newest})"
        yield Problem(
            description, f"if it does not catch up, run journalctl -u wgmap-server on {name}"
        )


def _slow_disk_problems(
    notes: Mapping[str, ServerNote], unreachable: list[str]
) -> Iterator[Problem]:
    for name, note in notes.items():
        if name not in unreachable and note.fsync_s is not None and note.fsync_s >= SLOW_FSYNC_S:
            yield Problem(
                f"{name} has a slow disk (an fsync takes {note.fsync_s:.1f} s)",
                f"move other load off the disk of {name}, or give it a faster disk",
            )


def _responder_problems(notes: Mapping[str, ServerNote]) -> Iterator[Problem]:
    for name, note in notes.items():
        if silent := ", ".join(note.silent_responders):
            yield Problem(
                f"{name} does not answer all tenants: no sign of {silent}",
                f"if this lasts, see journalctl -u wgmap-server --grep responder on {name}",
            )


def _subscription_problems(notes: Mapping[str, ServerNote]) -> Iterator[Problem]:
    for name, note in notes.items():
        if note.refuses_subscriptions:
            yield Problem(
                f"{name} has a full subscription table, so agents learn late of some changes",
                "revoke peers that scan the overlay, or lower cache.max_peers on the hosts",
            )


def _clock_problems(notes: Mapping[str, ServerNote]) -> Iterator[Problem]:
    """Describe clock skew from the median, so a server with a wrong clock blames no other."""
    clocks = sorted((note.wall_s, name) for name, note in notes.items() if note.wall_s is not None)
    for wall_s, name in clocks:
        median_s, reference = clocks[len(clocks) // 2]
        offset_s = abs(wall_s - median_s)
        if offset_s > MAX_CLOCK_SKEW_S:
            direction = "ahead of" if wall_s > median_s else "behind"
            description = f"the clock of {name} is {offset_s} s {direction} that of {reference}"
            yield Problem(description, f"check time synchronisation on {name} (timedatectl)")

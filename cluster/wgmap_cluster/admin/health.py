"""What is wrong with the cluster and what to do about it, for status, doctor and the web UI."""

import asyncio
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from typing import NamedTuple, NoReturn

from wgmap.clock import now
from wgmap.errors import UnavailableError
from wgmap_cluster.admin.views import HealthView, ProblemView, ServerView
from wgmap_cluster.log.raft.settings import MIB, Settings
from wgmap_cluster.stream.proposer import ServerNote

FREE_BYTES = 4 * Settings().snapshot_bytes  # the Raft log and a snapshot, while both are rewritten
CLOCK_S = 30  # far more than the age of a note
CHECK_S = 1.0
NO_LEADER = "no leader, so no changes are possible (established tunnels keep working)"


class Cluster(NamedTuple):
    """What one server knows of the cluster."""

    leader: str | None
    servers: list[ServerView]
    notes: Mapping[str, ServerNote | None]  # the last of each server, also of an unreachable one
    restoring: bool
    clones: Mapping[str, str]  # the name of a peer -> what was noted of its two hosts


class Problem(NamedTuple):
    """Its fix identifies a problem over time: the figures in ``what`` change."""

    what: str
    fix: str


class Health:
    """Finds the problems, and remembers when this server first saw each."""

    def __init__(self, cluster: Callable[[], Cluster]) -> None:
        self._cluster = cluster
        self._since: dict[str, float] = {}

    async def run(self) -> NoReturn:
        """Check until cancelled, so that the age of a problem is known when an operator asks."""
        while True:
            with suppress(UnavailableError):
                self.problems(self._cluster())
            await asyncio.sleep(CHECK_S)

    def problems(self, cluster: Cluster) -> list[ProblemView]:
        """Return the problems, the most urgent first."""
        found, at = list(_problems(cluster)), now()
        self._since = {fix: self._since.get(fix, at) for _, fix in found}
        return [{"what": what, "since_s": at - self._since[fix], "fix": fix} for what, fix in found]


def summary(cluster: Cluster, problems: list[ProblemView]) -> HealthView:
    """Describe the cluster in one sentence, with the fix of its most urgent problem."""
    count = len(cluster.servers)
    if not problems:
        subject = f"all {count} servers answer" if count > 1 else "the server answers"
        warning = "; two tolerate no failure" if count == 2 else ""
        return {"state": "healthy", "text": f"{subject} authoritatively{warning}", "advice": ""}
    text, advice = problems[0]["what"], problems[0]["fix"]
    if cluster.leader is None:
        return {"state": "unavailable", "text": text, "advice": advice}
    if lost := sum(server["state"] == "unreachable" for server in cluster.servers):
        left = (count - 1) // 2 - lost
        more = f"{left} more failure{'s' * (left > 1)}" if left > 0 else "no further failure"
        text += f"; cluster tolerates {more}"
    return {"state": "degraded", "text": text, "advice": advice}


def disk_problem(name: str, free_bytes: int | None) -> Problem | None:
    """Return the problem of a server with this much free space, if that is one."""
    if free_bytes is None or free_bytes >= FREE_BYTES:
        return None
    left = f"almost full ({free_bytes // MIB} MiB free)" if free_bytes >= MIB else "full"
    return Problem(f"the disk of {name} is {left}", f"free disk space on {name}")


def _problems(cluster: Cluster) -> Iterator[Problem]:
    if cluster.leader is None:
        quorum = len(cluster.servers) // 2 + 1
        yield Problem(NO_LEADER, f"start and connect at least {quorum} of the servers")
    lost = [server["name"] for server in cluster.servers if server["state"] == "unreachable"]
    notes = {name: note for name, note in cluster.notes.items() if note is not None}
    otherwise = "" if cluster.leader is None else ", or replace it"  # which takes a quorum
    for name in lost:
        yield Problem(f"{name} is unreachable", f"run wgmap doctor on {name}{otherwise}")
    yield from filter(None, (disk_problem(name, note.free_bytes) for name, note in notes.items()))
    connected = {name: note for name, note in notes.items() if name not in lost}
    if cluster.leader is not None:  # else no server is authoritative, and the reason is known
        yield from _answers(cluster.servers)
    if cluster.restoring:
        what = "a backup is being restored, so agents cannot register"
        yield Problem(what, "wait; if wgmap restore was interrupted, run it again")
    for peer, detail in sorted(cluster.clones.items()):
        fix = f"run wgmap-agent join --new on the copy of {peer}"
        yield Problem(f"{peer} is cloned; {detail}", fix)
    yield from _clocks(connected)
    versions = {one["name"]: one["version"] for one in cluster.servers if one["version"]}
    if len(set(versions.values())) > 1:
        yield Problem("the servers run different versions", "finish the upgrade")


def _answers(servers: list[ServerView]) -> Iterator[Problem]:
    newest = max(server["applied_index"] or 0 for server in servers)
    for server in servers:
        if server["state"] == "unreachable" or server["authoritative"]:
            continue
        name, applied = server["name"], server["applied_index"]
        what = f"{name} does not answer authoritatively"
        if applied is not None and applied < newest:
            what += f": its data is out of date (entry {applied} of {newest})"
        yield Problem(what, f"if it does not catch up, run journalctl -u wgmap-server on {name}")


def _clocks(notes: Mapping[str, ServerNote]) -> Iterator[Problem]:
    """Compare with the median, so that a server with a wrong clock does not blame the others."""
    clocks = sorted((note.wall_s, name) for name, note in notes.items() if note.wall_s is not None)
    for wall_s, name in clocks:
        median_s, other = clocks[len(clocks) // 2]
        if abs(wall_s - median_s) > CLOCK_S:
            offset = f"{abs(wall_s - median_s)} s {'ahead of' if wall_s > median_s else 'behind'}"
            what = f"the clock of {name} is {offset} that of {other}"
            yield Problem(what, f"check time synchronisation on {name} (timedatectl)")

"""The problems that status reports for servers; tests/alerts causes them on real servers."""

from typing import Any

import pytest
from msgspec.structs import replace

from support.builders.state_machine import ORIGIN, Driver, enrol, key
from wgmap.identifiers import DEFAULT_TENANT
from wgmap.wg import userspace
from wgmap_cluster.admin.health import (
    ClusterFacts,
    HealthMonitor,
    ServerView,
    backup_problems,
    capacity_problems,
    summarize,
)
from wgmap_cluster.log.interface import Cause, Problem, Refusal
from wgmap_cluster.state import invitations
from wgmap_cluster.state.commands import Invite
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.stream.notes import ServerNote

HEALTHY = ServerNote(90, True, 4, free_bytes=1 << 30, wall_s=5000)


def cluster(state: str = "follower", **of_ms5: Any) -> ClusterFacts:
    notes = {f"ms{number}": HEALTHY for number in range(1, 5)} | {"ms5": replace(HEALTHY, **of_ms5)}
    servers = [
        ServerView(
            name=name,
            state=state if name == "ms5" else "follower",
            applied_index=note.applied,
            authoritative=note.authoritative,
            reachable_agents=note.reachable_agents,
            version=note.release,
            backup_age_s=None,
        )
        for name, note in notes.items()
    ]
    return ClusterFacts("ms1", servers, notes, restoring=False)


@pytest.mark.parametrize(
    ("facts", "text"),
    [
        (cluster(wall_s=5002, applied=89), "all 5 servers answer authoritatively"),
        (cluster("unreachable"), "ms5 is unreachable; cluster tolerates 1 more failure"),
        (cluster()._replace(servers=cluster().servers[:2]), "two tolerate no failure"),
        (cluster(wall_s=4000), "the clock of ms5 is 1000 s behind"),
        (cluster(free_bytes=9 << 20), "the disk of ms5 is almost full (9 MiB free)"),
        (cluster(applied=7, authoritative=False), "its data is out of date (entry 7 of 90)"),
        (cluster(fsync_s=0.2), "all 5 servers answer authoritatively"),
        (cluster(fsync_s=0.6, authoritative=False), "ms5 has a slow disk (an fsync takes 0.6 s)"),
        (cluster(refuses_subscriptions=True), "ms5 has a full subscription table"),
        (cluster(silent_responders=("responder-2",)), "all tenants: no sign of responder-2"),
        (cluster(release="9"), "different versions"),
        (cluster()._replace(restoring=True), "a backup is being restored"),
    ],
)
def test_the_health_summary_names_the_servers_problem(facts: ClusterFacts, text: str) -> None:
    assert text in summarize(facts, HealthMonitor(cluster).find_problems(facts))["text"]


@pytest.mark.parametrize(
    ("facts", "state", "text"),
    [
        (cluster()._replace(servers=cluster().servers[:2]), "healthy", "answer authoritatively"),
        (cluster("unreachable"), "degraded", "cluster tolerates 3 more failures"),
        (cluster()._replace(log_problems=[Problem("one is silent", "")]), "degraded", "is silent"),
    ],
)
def test_on_etcd_servers_need_no_majority(facts: ClusterFacts, state: str, text: str) -> None:
    facts = facts._replace(has_votes=False)
    summary = summarize(facts, HealthMonitor(cluster).find_problems(facts))
    assert summary["state"] == state
    assert summary["text"].endswith(text)


@pytest.mark.parametrize(
    ("backup_time", "warnings"),
    [
        (None, []),
        (0, ["ms5 has no backup yet"]),
        (75 * 3600, []),
        (70 * 3600, ["the last backup of ms5 is 30 hours old"]),
    ],
)
def test_an_overdue_backup_causes_a_warning(backup_time: int | None, warnings: list[str]) -> None:
    facts = cluster(wall_s=100 * 3600, backup_time=backup_time)
    assert [problem.what for problem in backup_problems(facts)] == warnings


@pytest.mark.parametrize(("backup_time", "count"), [(5000, 1), (None, 0)])
def test_a_server_without_the_backup_key_causes_a_warning(
    backup_time: int | None, count: int
) -> None:
    facts = cluster(backup_time=backup_time)
    encrypting = replace(HEALTHY, backup_time=5000, encrypts_backups=True)
    facts = facts._replace(notes={**facts.notes, "ms1": None, "ms2": encrypting})
    warning = "ms5 does not encrypt its backups, unlike other servers"
    assert [problem.what for problem in backup_problems(facts)] == [warning] * count


def test_an_etcd_outage_is_reported_instead_of_unreachable_servers() -> None:
    cause = Problem("etcd does not answer", "start it")
    facts = cluster("unreachable")._replace(leader=None, has_votes=False, log_problems=[cause])
    [problem] = HealthMonitor(cluster).find_problems(facts)
    assert problem["what"].startswith("etcd does not answer; no changes are possible")
    assert problem["fix"] == "start it"


def test_an_unreachable_servers_last_status_reports_a_full_disk_but_no_clock_skew() -> None:
    problems = HealthMonitor(cluster).find_problems(cluster("unreachable", free_bytes=0, wall_s=0))
    assert [problem["what"] for problem in problems] == [
        "ms5 is unreachable",
        "the disk of ms5 is full",
    ]


def test_a_problems_age_grows_and_resets_once_it_clears() -> None:
    health = HealthMonitor(cluster)
    health.find_problems(cluster(free_bytes=9 << 20))
    assert health.find_problems(cluster(free_bytes=0))[0]["since_s"] > 0
    assert health.find_problems(cluster()) == []
    assert health.find_problems(cluster(free_bytes=0))[0]["since_s"] == 0


@pytest.mark.parametrize(
    ("cause", "what", "fix"),
    [
        (Cause.WIPED, "empty or replaced disk", "wgmap server invite ms5 --replace"),
        (Cause.OTHER_CLUSTER, "ms5 belongs to another cluster", "in the cluster that you keep"),
        (Cause.TOO_OLD, "ms5 is too old", "upgrade wgmap on ms5"),
    ],
)
def test_a_refused_server_is_reported_with_the_cause(cause: Cause, what: str, fix: str) -> None:
    facts = cluster("unreachable")._replace(refusals={"ms5": Refusal(cause, "ms5")})
    (problem,) = HealthMonitor(cluster).find_problems(facts)
    assert what in problem["what"]
    assert fix in problem["fix"]


def test_a_wiped_server_reports_its_refusal_once_and_before_the_missing_leader() -> None:
    refusals = dict.fromkeys(("ms2", "ms3"), Refusal(Cause.WIPED, "ms1"))
    facts = cluster()._replace(leader=None, refusals=refusals)
    wiped, no_leader = HealthMonitor(cluster).find_problems(facts)
    assert wiped["what"].startswith("ms1 is refused")
    assert no_leader["what"].startswith("no leader")


def test_a_removed_server_reports_only_its_removal() -> None:
    facts = cluster("unreachable")._replace(leader=None, removed="ms1")
    (problem,) = HealthMonitor(cluster).find_problems(facts)
    assert problem["what"].startswith("ms1 was removed")


def test_status_warns_before_invitation_keys_or_wireguard_go_peers_run_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(invitations, "MAX_KEYS", 5)
    monkeypatch.setattr(userspace, "MAX_PEERS", 6)
    facts = cluster(is_userspace=True)
    driver = Driver()
    driver.done(enrol("a1", 1))
    assert not list(capacity_problems(facts, driver.machine.state))
    keys = tuple(map(key, range(10, 14)))
    driver.done(Invite("i1", "{host}", DEFAULT_TENANT, PeerSpec(), keys, 3600.0, 4, False, ORIGIN))
    invited, tunnels = capacity_problems(facts, driver.machine.state)
    assert "4 of 5 tunnels" in invited.what
    assert "5 keys, and wireguard-go on ms5" in tunnels.what

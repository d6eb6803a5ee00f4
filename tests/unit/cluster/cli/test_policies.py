"""`wgmap policy` against a real admin API."""

import io
import json
from collections.abc import AsyncIterator
from pathlib import Path
from unittest.mock import patch

import pytest

from support.builders import groups, state_machine
from support.builders.admin_cluster import Cluster, Ended, serving, wgmap
from support.builders.policies import rule
from wgmap.errors import ConfigError
from wgmap.identifiers import PeerNumber
from wgmap_cluster.admin.policy_child import PolicyChildren

DATABASE = rule("database", "web", "db", "tcp/5432", "icmp")


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with serving(tmp_path / "admin.sock", servers=1) as cluster:
        for number, tag in enumerate(("web", "db", "guest"), 1):
            name = f"{tag}1"
            await cluster.apply(state_machine.enrol(name, number, f"10.66.{number}.1/32"))
            await cluster.apply(state_machine.set_peer(cluster.machine, name, tags=(tag,)))
        yield cluster


async def with_file(cluster: Cluster, action: str, text: str, *options: str) -> Ended:
    path = cluster.socket.with_name("policy.toml")
    path.write_text(text)
    return await wgmap(cluster, "policy", action, str(path), *options)


async def apply(cluster: Cluster, text: str) -> None:
    ended = await with_file(cluster, "apply", text, "--yes")
    assert ended.code == 0, ended.err


async def test_a_policy_is_applied_shown_audited_and_removed(cluster: Cluster) -> None:
    assert "no policy" in (await wgmap(cluster, "policy", "show")).err
    assert "1 rule" in (await with_file(cluster, "check", DATABASE)).out
    await apply(cluster, DATABASE)
    assert (await wgmap(cluster, "policy", "show")).out == DATABASE
    assert "in force already" in (await with_file(cluster, "diff", DATABASE)).out
    assert (await wgmap(cluster, "policy", "remove", "--yes")).code == 0
    assert cluster.machine.state.policies == {}
    audit = (await wgmap(cluster, "audit")).out
    for words in ("apply policy", "added database", "remove policy"):
        assert words in audit


async def test_only_the_first_policy_warns_that_tcp_connections_may_be_reset(
    cluster: Cluster,
) -> None:
    first = await with_file(cluster, "apply", DATABASE, "--yes")
    second = await with_file(cluster, "apply", rule("ssh", "web", "db", "tcp/22"), "--yes")
    assert (first.code, second.code) == (0, 0)
    assert "may reset open TCP connections" in first.err
    assert "reset" not in second.err


async def test_an_invalid_policy_file_leaves_the_old_policy_in_force(cluster: Cluster) -> None:
    await apply(cluster, DATABASE)
    bad = await with_file(cluster, "apply", DATABASE + rule("ssh", "a", "b", "22"), "--yes")
    assert bad.code != 0
    assert "rule ssh (line 8)" in bad.err
    assert (await wgmap(cluster, "policy", "show")).out == DATABASE


async def test_diff_lists_the_connected_peer_pairs_that_would_lose_access(cluster: Cluster) -> None:
    await apply(cluster, DATABASE + rule("visit", "guest", "db", "udp/1-9"))
    cluster.responders.tell(1, 2)
    cluster.responders.tell(2, 3)
    new = rule("database", "web", "db", "icmp") + rule("visit", "*", "db", "udp/1-4", "udp/5-9")
    lines = (
        await with_file(cluster, "diff", new + rule("typo", "wbe", "db", "*"))
    ).out.splitlines()
    assert lines[:3] == [
        "added: typo",
        "changed: database, visit",
        "cuts web1 -> db1: loses tcp/5432, keeps icmp udp/1-4 udp/5-9",
    ]
    [warning] = lines[3:]
    assert "wbe" in warning


async def test_diff_names_what_a_device_loses(cluster: Cluster) -> None:
    await cluster.apply(groups.add(groups.group("access", "10.66.128.0/18")))
    gateway = cluster.machine.state.peer("access").number
    await cluster.apply(groups.add(groups.device("phone", 9, "10.66.128.2/32", of=gateway)))
    assert "cuts phone -> db1: loses *" in (await with_file(cluster, "diff", DATABASE)).out


async def test_a_rule_whose_same_field_names_an_unused_tag_key_gets_a_warning(
    cluster: Cluster,
) -> None:
    await cluster.apply(state_machine.set_peer(cluster.machine, "web1", tags=("owner=ada", "web")))
    known = rule("own", "web", "db", "*", same=["owner"])
    assert "`same`" not in (await with_file(cluster, "diff", known)).out
    # The tag db has no value, so it is no key.
    unknown = known + rule("typo", "web", "db", "*", same=["onwer", "db"])
    warning = "warning: a rule allows nothing while no peer has a tag for its `same`:"
    applied = await with_file(cluster, "apply", unknown, "--yes")
    assert applied.code == 0
    assert f"{warning} db=..., onwer=..." in applied.err.splitlines()


CUT = "cuts web1 -> db1: loses icmp tcp/5432"


async def test_a_tag_change_lists_the_peer_pairs_that_lose_access_and_prompts(
    cluster: Cluster,
) -> None:
    await apply(cluster, DATABASE + rule("visit", "guest", "db", "icmp"))
    cluster.responders.tell(1, 2)
    cluster.responders.tell(2, 3)
    with patch("sys.stdin", io.StringIO("n\n")) as stdin, patch.object(stdin, "isatty"):
        harmless = await wgmap(cluster, "peer", "set", "web1", "--add-tag", "vip")
        declined = await wgmap(cluster, "peer", "set", "web1", "--tag", "vip")
        assert "web" in cluster.machine.state.peers[PeerNumber(1)].spec.tags
        forced = await wgmap(cluster, "peer", "set", "web1", "--remove-tag", "web", "--yes")
    assert (harmless.code, harmless.err) == (0, "")
    assert declined.err.splitlines()[:2] == ["--tag removes web; --add-tag keeps other tags", CUT]
    assert forced.err.splitlines() == [CUT]
    assert cluster.machine.state.peers[PeerNumber(1)].spec.tags == ("vip",)


async def test_the_tags_of_a_group_count_for_its_members(cluster: Cluster) -> None:
    await apply(cluster, DATABASE)
    cluster.responders.tell(1, 2)
    await wgmap(cluster, "group", "add", "pair", "--prefix", "10.66.9.0/24", "--tag", "db")
    await wgmap(cluster, "peer", "set", "db1", "--group", "pair")
    assert "cuts" not in (await wgmap(cluster, "peer", "set", "db1", "--no-tags")).err
    ended = await wgmap(cluster, "group", "set", "pair", "--remove-tag", "db", "--json")
    assert CUT in ended.err
    assert json.loads(ended.out)["tags"] == []


async def test_a_tag_can_be_removed_even_if_the_acl_preview_fails(cluster: Cluster) -> None:
    await apply(cluster, DATABASE)
    cluster.responders.tell(1, 2)
    with patch.object(PolicyChildren, "run", side_effect=ConfigError("too costly")):
        ended = await wgmap(cluster, "peer", "set", "web1", "--no-tags")
    assert "pairs may be cut" in ended.err
    assert not cluster.machine.state.peers[PeerNumber(1)].spec.tags


async def test_policy_apply_names_an_unconfirmed_server_and_exits_with_3(tmp_path: Path) -> None:
    async with serving(tmp_path / "admin.sock", servers=3) as cluster:
        cluster.log.followers.remove("ms3")
        ended = await with_file(cluster, "apply", DATABASE, "--yes")
        assert ended.code == 3
        assert "not yet confirmed by: ms3" in ended.err
        assert 0 in cluster.machine.state.policies


@pytest.mark.parametrize(
    ("arguments", "code", "words"),
    [
        ("web1 db1:5432", 0, "allowed by database"),
        ("10.66.1.1 10.66.2.1:icmp", 0, "allowed by database"),
        ("web1 db1", 0, "allowed by database"),
        ("web1 db1:udp/53", 1, "database: udp/53 is not among its ports"),
        ("guest1 db1:5432", 1, "database: guest1 lacks the tag web"),
    ],
)
async def test_policy_why_explains_whether_a_connection_is_allowed(
    cluster: Cluster, arguments: str, code: int, words: str
) -> None:
    await apply(cluster, DATABASE)
    ended = await wgmap(cluster, "policy", "why", *arguments.split())
    assert ended.code == code
    assert words in ended.out


async def test_policy_why_notes_that_a_lan_rule_excludes_the_routers_own_address(
    cluster: Cluster,
) -> None:
    assert (await wgmap(cluster, "peer", "set", "db1", "--route", "10.66.7.0/24")).code == 0
    lan = rule("lan", "web", "db 10.66.7.0/24", "tcp/22", "tcp/80")
    await apply(cluster, lan + rule("ssh", "web", "db 10.66.7.1/32", "tcp/22"))
    ended = await wgmap(cluster, "policy", "why", "web1", "10.66.7.1:80")
    assert "but denied if db1 itself has this address" in ended.out
    assert "10.66.7.1/32" in ended.out
    ended = await wgmap(cluster, "policy", "why", "web1", "10.66.7.1:22")
    assert ended.out.strip() == "allowed by lan, ssh"


async def test_trace_of_a_denied_connection_names_the_nearest_acl_rule(cluster: Cluster) -> None:
    await apply(cluster, DATABASE)
    for number in (2, 3):
        await cluster.apply(state_machine.register(number, 1, f"10.66.{number}.1/32"))
    ended = await wgmap(cluster, "trace", "10.66.2.1", "--from", "guest1", "--json")
    assert "guest1 lacks the tag web" in json.dumps(json.loads(ended.out)["steps"])


@pytest.mark.parametrize(
    ("destination", "eid", "is_allowed"),
    [("db1", "10.66.2.1", True), ("10.66.7.0/24", "10.66.7.0/24", False)],
)
async def test_trace_evaluates_the_acl_for_a_router_and_for_its_lan(
    cluster: Cluster, destination: str, eid: str, is_allowed: bool
) -> None:
    await apply(cluster, DATABASE)
    assert (await wgmap(cluster, "peer", "set", "db1", "--route", "10.66.7.0/24")).code == 0
    await cluster.apply(state_machine.register(1, 1, "10.66.1.1/32"))
    ended = await wgmap(cluster, "trace", destination, "--from", "web1", "--json")
    trace = json.loads(ended.out)
    assert trace["eid"] == eid
    assert {step["step"]: step["ok"] for step in trace["steps"]}["policy"] is is_allowed


async def test_a_backup_has_the_policy(cluster: Cluster, tmp_path: Path) -> None:
    await apply(cluster, DATABASE)
    backup = str(tmp_path / "backup")
    assert (await wgmap(cluster, "backup", backup)).code == 0
    async with serving(tmp_path / "new.sock", servers=1) as new:
        restored = await wgmap(new, "restore", backup)
        assert restored.code == 0, restored.err
        assert (await wgmap(new, "policy", "show")).out == DATABASE

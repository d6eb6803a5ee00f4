"""Tags of peers: limits, changes, the audit trail, search, and invitations."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import aiohttp
import pytest
from msgspec.structs import force_setattr

from support.builders import state_machine
from support.builders.admin_cluster import Cluster, serving
from wgmap.identifiers import DEFAULT_TENANT
from wgmap_cluster.peer_config import agent_config
from wgmap_cluster.state import peer_spec
from wgmap_cluster.state.commands import Join, Reason

TAGS = {"a1": ["web", "env=prod"], "a2": ["db", "env=prod"], "a3": ["web", "environment"]}


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with serving(tmp_path / "admin.sock") as cluster:
        for number, (name, tags) in enumerate(TAGS.items(), 1):
            peer = {
                "name": name,
                "prefixes": [f"10.66.{number}.0/24"],
                "control_address": f"192.0.2.{100 + number}",
                "tags": tags,
            }
            assert (await request(cluster, "POST", "/v1/peers", peer))[0] == 201
        yield cluster


async def request(cluster: Cluster, method: str, path: str, body: object = None) -> tuple[int, Any]:
    connector = aiohttp.UnixConnector(str(cluster.socket))
    async with (
        aiohttp.ClientSession("http://localhost", connector=connector) as session,
        session.request(method, path, json=body) as response,
    ):
        return response.status, await response.json()


async def test_tags_are_sorted_replaced_added_removed_and_audited(cluster: Cluster) -> None:
    changes: list[tuple[object, list[str]]] = [
        ({"limit": 3}, ["env=prod", "web"]),
        ({"tags": ["web", "env=prod", "web"]}, ["env=prod", "web"]),
        ({"tags": ["db"]}, ["db"]),
        ({"add_tags": ["env=a"]}, ["db", "env=a"]),
        ({"add_tags": ["env=b"]}, ["db", "env=b"]),
        ({"remove_tags": ["env=a", "absent"]}, ["db", "env=b"]),
        ({"remove_tags": ["env"]}, ["db"]),
        ({"tags": []}, []),
    ]
    for body, tags in changes:
        _, result = await request(cluster, "PATCH", "/v1/peers/a1", body)
        assert result["peer"]["tags"] == tags
    details = [row.detail for row in cluster.machine.state.audit.values() if row.subject == "a1"]
    assert details == [
        "10.66.1.0/24; tags env=prod web",
        "limit 3 (was default)",
        "tags db (was env=prod web)",
        "tags db env=a (was db)",
        "tags db env=b (was db env=a)",
        "tags db (was db env=b)",
        "no tags (was db)",
    ]


async def test_the_limit_is_32_tags_of_maximum_length(cluster: Cluster) -> None:
    tags = [f"{number:063d}={'v' * 63}" for number in range(32)]
    _, result = await request(cluster, "PATCH", "/v1/peers/a1", {"tags": tags})
    assert result["peer"]["tags"] == tags
    status, problem = await request(cluster, "PATCH", "/v1/peers/a1", {"add_tags": ["more"]})
    assert (status, problem["detail"]) == (400, "add_tags: 33 tags are too many; the limit is 32")


async def test_concurrently_added_tags_are_all_kept(cluster: Cluster) -> None:
    await asyncio.gather(
        *(request(cluster, "PATCH", "/v1/peers/a1", {"add_tags": [tag]}) for tag in "abc")
    )
    _, view = await request(cluster, "GET", "/v1/peers/a1")
    assert view["tags"] == ["a", "b", "c", "env=prod", "web"]


INVALID = [
    ([f"t{number}" for number in range(33)], "the limit is 32"),
    (["env=a", "env=b"], "same key"),
    (["env", "env=b"], "same key"),
    (["k" * 64], "1 to 63"),
    (["k=" + "v" * 64], "1 to 63"),
    *(([tag], "is not WORD") for tag in ("", "a b", "a=", "=b", "a=b=c", "*", "-a", "é", "a\n")),
]


async def test_invalid_tags_are_refused_with_the_reason(cluster: Cluster) -> None:
    before = cluster.machine.copies()
    for tags, reason in INVALID:
        for method, path in (("PATCH", "/v1/peers/a1"), ("POST", "/v1/invitations")):
            status, problem = await request(cluster, method, path, {"tags": tags})
            assert status == 400, tags
            assert reason in problem["detail"]
    assert cluster.machine.copies() == before


def test_the_state_machine_refuses_invalid_tags_as_well() -> None:
    driver = state_machine.Driver()
    for tags, _ in INVALID:
        command = state_machine.enrol("a1", 1, "10.66.1.0/24")
        force_setattr(command.peers[0].spec, "tags", tuple(tags))
        assert driver.refused(command) is Reason.BAD_COMMAND


async def test_peers_are_filtered_by_exact_tag_or_key_and_searched_by_substring(
    cluster: Cluster,
) -> None:
    for query, names in (
        ("tag=web", ["a1", "a3"]),
        ("tag=env", ["a1", "a2"]),
        ("tag=web&tag=env%3Dprod", ["a1"]),
        ("tag=env%3Dpro", []),
        ("tag=prod", []),
        ("search=PROD", ["a1", "a2"]),
    ):
        _, peers = await request(cluster, "GET", f"/v1/peers?{query}")
        assert [peer["name"] for peer in peers] == names, query
    assert (await request(cluster, "GET", "/v1/peers?tag=a%20b"))[0] == 400


async def test_a_long_filter_reads_each_tag_only_once(cluster: Cluster) -> None:
    query = "&".join(["tag=web"] * peer_spec.MAX_TAGS)
    with patch.object(peer_spec, "tag_key", wraps=peer_spec.tag_key) as tag_key:
        _, peers = await request(cluster, "GET", f"/v1/peers?{query}")
    assert [peer["name"] for peer in peers] == ["a1", "a3"]
    assert tag_key.call_count <= sum(map(len, TAGS.values()))


async def test_a_host_gets_its_invitations_tags_but_its_config_omits_them(cluster: Cluster) -> None:
    _, invited = await request(cluster, "POST", "/v1/invitations", {"tags": ["laptop"], "limit": 4})
    await cluster.apply(Join(invited["id"], state_machine.key(9), "host", state_machine.ORIGIN))
    _, view = await request(cluster, "GET", "/v1/peers/host")
    assert (view["tags"], view["limit"], len(view["prefixes"])) == (["laptop"], 4, 2)
    state = cluster.machine.state
    assert "laptop" not in agent_config.render(
        state.peers[state.names[DEFAULT_TENANT]["host"]], state
    )

    replacement = {"name": "host", "replace": True}
    with_tags = {**replacement, "tags": ["other"]}
    assert (await request(cluster, "POST", "/v1/invitations", with_tags))[0] == 400
    _, invited = await request(cluster, "POST", "/v1/invitations", replacement)
    await cluster.apply(Join(invited["id"], state_machine.key(10), "new", state_machine.ORIGIN))
    peer = state.peers[state.keys[state_machine.key(10)]]
    assert (peer.name, peer.spec.tags) == ("host", ("laptop",))

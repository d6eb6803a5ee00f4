"""Only an operator ends the way back to release 0.3, is warned of it, and sees it in the status."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from support.builders import tls_api
from support.builders.admin_cluster import json_of, wgmap
from wgmap.wg.keys import PrivateKey
from wgmap_cluster.state.capacity import EXTENDED_WARNING
from wgmap_cluster.state.rows import Role

GATEWAY = f"gateway add edge --address 192.0.2.100 --key {PrivateKey.generate().public}"
GROUP = "group add first --tenant acme --prefix 10.66.1.0/24"


@pytest.fixture
async def api(tmp_path: Path) -> AsyncIterator[tls_api.Opened]:
    async with tls_api.opening(tmp_path) as opened:
        await json_of(opened.cluster, "tenant", "add", "acme", "--overlay", "10.66.0.0/16")
        yield opened


async def warnings(api: tls_api.Opened, line: str) -> int:
    """Run a command that must succeed, and count its warnings about the way back."""
    ended = await wgmap(api.cluster, *line.split())
    assert ended.code == 0, ended.err
    return ended.err.count(EXTENDED_WARNING)


@pytest.mark.parametrize(
    ("before", "first", "later"),
    [
        (GATEWAY, "gateway set edge --max-tenants 1001", "gateway set edge --max-tenants 1002"),
        (GROUP, "group set first --tenant acme --route 10.66.2.0/24", GATEWAY),
    ],
    ids=["slots", "routes"],
)
async def test_only_the_first_use_of_a_new_feature_warns(
    api: tls_api.Opened, before: str, first: str, later: str
) -> None:
    assert [await warnings(api, line) for line in (before, first, later)] == [0, 1, 0]


async def test_a_tenant_may_use_a_new_feature_only_after_an_operator(api: tls_api.Opened) -> None:
    tenant = api.cluster.machine.state.tenant_named("acme")
    assert tenant is not None
    token = await tls_api.issue(api.cluster, "portal", Role.OPERATE, tenant.number)
    group = {"name": "own", "prefixes": ["10.66.8.0/24"], "routes": ["10.66.9.0/24"]}
    status, problem = await api.ask("POST", "/v1/groups", token, json=group)
    assert status == 403
    assert "ask the cluster's operator" in problem["detail"]
    assert not api.cluster.machine.state.cluster.is_extended
    assert await warnings(api, f"{GROUP} --route 10.66.2.0/24") == 1
    assert (await api.ask("POST", "/v1/groups", token, json=group))[0] == 201


async def test_the_status_takes_the_format_version_from_the_rows(api: tls_api.Opened) -> None:
    """The admin process gets only rows from the replica, and sees no entry of the log."""
    state = api.cluster.machine.state
    assert (await json_of(api.cluster, "status"))["format_version"] == 1
    state.put(replace(state.cluster, is_extended=True))
    assert (await json_of(api.cluster, "status"))["format_version"] == 2

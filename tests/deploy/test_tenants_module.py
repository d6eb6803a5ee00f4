"""The roles read only the inventory's tenants, through the module ``tenants``."""

import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from support.ansible_plugins import load, run_module
from support.processes.ansible import (
    ControlHost,
    fake_host,
    joined,
    needs_ansible,
    real_server,
    role_tasks,
)
from support.processes.ui_cluster import ui_server
from wgmap.cli.api_client import Client

pytestmark = pytest.mark.slow
TENANTS = load("modules", "tenants")


@pytest.fixture(scope="module")
def socket(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """Serve more than a page of hosts in the default tenant, and the tenants acme and globex."""
    path = tmp_path_factory.mktemp("cluster") / "admin.sock"
    with ui_server(path, TENANTS.PAGE_SIZE + 1) as server:
        server.do("tenants")
        for tenant in ("acme", "globex"):
            group = {"name": "lan", "tenant": tenant, "prefixes": ["10.66.200.0/24"]}
            Client(path).change("POST", "/v1/groups", group)
        yield path


def read(socket: Path, *names: str, control_keys: tuple[str, ...] = ()) -> dict[str, Any]:
    lists = ["hosts", "groups"]
    with mock.patch.dict("os.environ", WGMAP_SOCKET=str(socket)):
        return run_module(TENANTS, names=names, lists=lists, control_keys=control_keys)


def paths(rows: str) -> list[str]:
    return [f"{row['tenant']}/{row['name']}" for row in json.loads(rows)]


def test_only_the_named_tenants_are_read_and_a_missing_one_is_left_out(socket: Path) -> None:
    listed = read(socket, "globex", "missing", "globex")
    assert json.loads(listed["tenants"]) == [Client(socket).get("/v1/tenants/globex")]
    assert paths(listed["hosts"]) == ["globex/router-office"]
    assert paths(listed["groups"]) == ["globex/lan"]


def test_the_hosts_of_all_pages_are_read(socket: Path) -> None:
    peers = paths(json.dumps(Client(socket).get("/v1/peers")))
    hosts = paths(read(socket, "default")["hosts"])
    assert hosts == [path for path in peers if path.startswith("default/")]
    assert len(hosts) > TENANTS.PAGE_SIZE


def test_a_control_key_finds_its_host_in_another_tenant_and_other_text_finds_none(
    socket: Path,
) -> None:
    key = Client(socket).get("/v1/peers/cpe-9")["control_key"]
    listed = read(socket, "globex", control_keys=(key, "cpe", "x" * 200))
    assert paths(listed["hosts"]) == ["globex/router-office", "acme/cpe-9"]


def test_a_server_that_does_not_answer_is_not_taken_for_an_empty_cluster(tmp_path: Path) -> None:
    result = read(tmp_path / "admin.sock", "acme")
    assert result["failed"]
    assert result["msg"].startswith(f"cannot read the tenants from {tmp_path}/admin.sock")


@needs_ansible
def test_a_deployment_reads_no_other_tenant_but_stops_a_host_that_is_enrolled_in_one(
    socket: Path, tmp_path: Path, control: ControlHost
) -> None:
    key = Client(socket).get("/v1/peers/cpe-9")["control_key"]
    host = fake_host(tmp_path / "host", modules=(), result=joined(key))
    inventory = {
        "all": {"vars": {"common_overlay": ["10.66.0.0/16", "fd66::/64"]}},
        "map_servers": {"hosts": {"ms1": real_server(tmp_path / "ms1", socket)}},
        "agents": {"hosts": {"cpe-9": host | {"agent_tenant": "globex"}}},
    }
    tasks = role_tasks("agent", "main", "servers", "compare")

    played = control.play_tasks(inventory, "agents", tasks, "-v")

    assert "cpe-9: agent_tenant: is enrolled in tenant acme" in played.output
    assert "router-office" in played.output
    assert "cpe-10" not in played.output
    assert "cpe-berlin-01" not in played.output


def test_the_tenants_of_hosts_that_have_not_joined_are_found_in_the_record() -> None:
    deployed = {
        "peer acme/a1": {"has_joined": False},
        "peer globex/g1": {"has_joined": True},
        "peer No Name/n1": {},
        "group initech/lan": {},
    }
    assert load("filter", "deployed").unjoined_tenants(deployed) == ["acme"]

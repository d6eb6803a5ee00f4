import ipaddress
import json
from pathlib import Path

import pytest

from wgmap.errors import NotFoundError
from wgmap.wg.keys import PrivateKey
from wgmap_chaos.lab import commands, discovery, inventory
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.inventory import Inventory
from wgmap_chaos.lab.topology import Engine, GroupOptions, Nat, NatGroup, plan

CONTROL = ipaddress.IPv6Address("fd77:676d:6170::abcd")


@pytest.fixture
def planned(tmp_path: Path) -> Inventory:
    """A lab that is not running: every pid is null."""
    nats = [NatGroup(Nat.KEEP, ("a2",))]
    return discovery.take(plan(tmp_path, 3, 2, nats, 1), {"a1": CONTROL, "a2": CONTROL})


def test_lab_json_has_the_fields_that_tests_and_tools_rely_on(
    planned: Inventory, tmp_path: Path
) -> None:
    path = tmp_path / "lab.json"
    inventory.write(path, planned)
    document = json.loads(path.read_text())
    lists = {"servers", "agents", "nats", "hosts", "etcd", "groups", "devices"}
    assert set(document) == {*lists, "is_signed", "signed_agents", "underlay_bridge"}
    host = {"name", "netns", "underlay", "state_dir"}
    assert [set(host) for host in document["hosts"]] == [host]
    assert set(document["underlay_bridge"]) == {"netns", "name"}
    server = document["servers"][0]
    lab = plan(tmp_path, 3, 2)
    assert server == {
        "name": "ms1",
        "netns": lab.servers[0].netns,
        "underlay": "192.0.2.1",
        "control": "fd77:676d:6170::1",
        "mesh": "fd77:676d:6d65::1",
        "underlay_port": lab.servers[0].port.host,
        "control_interface": lab.servers[0].control_interface,
        "mesh_interface": lab.servers[0].mesh_interface,
        "pids": {"supervisor": None, "replica": None, "responder": None, "admin": None},
        "wireguard": {
            lab.servers[0].control_interface: None,
            lab.servers[0].mesh_interface: None,
        },
        "state_dir": str(tmp_path / "state/ms1"),
        "admin_socket": str(lab.paths.socket("ms1")),
        "config": str(tmp_path / "config/ms1.toml"),
    }
    assert document["nats"] == [{"kind": "keep", "agents": ["a2"]}]
    assert document["agents"][0]["nat"] is None
    agent = document["agents"][1]
    assert agent == {
        "name": "a2",
        "netns": lab.agents[1].netns,
        "underlay": ["192.168.1.12"],
        "underlay_port": lab.agents[1].port.host,
        "control": str(CONTROL),
        "eids": ["10.66.2.1", "fd66::2"],
        "data_interface": lab.agents[1].data_interface,
        "control_interface": lab.agents[1].control_interface,
        "tun": lab.agents[1].tun,
        "nat": "keep",
        "pids": {"agent": None},
        "wireguard": {lab.agents[1].control_interface: None, lab.agents[1].data_interface: None},
        "state_dir": str(tmp_path / "state/a2"),
        "socket": str(lab.paths.socket("a2")),
        "config": str(tmp_path / "config/a2.toml"),
        "gateway_interface": None,
        "tenant": "default",
    }


def test_the_inventory_survives_a_round_trip_through_lab_json(
    planned: Inventory, tmp_path: Path
) -> None:
    path = tmp_path / "lab.json"
    inventory.write(path, planned)
    assert inventory.read(path) == planned
    assert [entry.name for entry in tmp_path.iterdir()] == ["lab.json"]


def test_the_inventory_lists_etcd_members_and_so_restores_the_engine_of_the_topology(
    tmp_path: Path,
) -> None:
    lab = plan(tmp_path, 1, 0, engine=Engine.ETCD)
    listed = discovery.take(lab, {})
    assert [(member.name, member.pid, member.endpoint) for member in listed.etcd] == [
        ("etcd1", None, "192.0.2.253:2379"),
        ("etcd2", None, "192.0.2.253:2381"),
        ("etcd3", None, "192.0.2.253:2383"),
    ]
    assert listed.etcd[0].netns in lab.namespaces
    assert commands.planned(tmp_path, listed) == lab


def test_the_inventory_lists_a_group_and_restores_its_topology(tmp_path: Path) -> None:
    lab = plan(tmp_path, 1, 2, group=GroupOptions("access", ("a2",), has_lan=True, is_exit=True))
    key = PrivateKey.generate()
    lab.paths.gateway_key.parent.mkdir()
    lab.paths.gateway_key.write_text(key.encode())
    listed = discovery.take(lab, {"a1": CONTROL, "a2": CONTROL})
    [group] = listed.model_dump(mode="json")["groups"]
    assert group["address"] == "192.0.2.100"
    assert group["prefixes"] == ["10.66.128.0/18", "fd66::1:0:0/96", "10.66.200.0/24"]
    assert (group["members"], group["key"]) == (["a2"], str(key.public))
    assert [len(agent.interfaces) for agent in listed.agents] == [2, 3]
    assert commands.planned(tmp_path, listed) == lab


def test_hosts_are_found_by_name(planned: Inventory) -> None:
    assert planned.server("ms3").name == "ms3"
    assert planned.agent("a2").name == "a2"
    with pytest.raises(NotFoundError, match="no server 'a2'"):
        planned.server("a2")


def test_a_missing_lab_json_raises_not_found(tmp_path: Path) -> None:
    with pytest.raises(NotFoundError, match="no lab in"):
        inventory.read(tmp_path / "lab.json")


@pytest.mark.parametrize("text", ["", "{}", '{"servers": [], "agents": [], "more": 1}'])
def test_a_corrupt_lab_json_raises_an_error_with_the_file_name(tmp_path: Path, text: str) -> None:
    path = tmp_path / "lab.json"
    path.write_text(text)
    with pytest.raises(LabError, match=r"lab\.json"):
        inventory.read(path)

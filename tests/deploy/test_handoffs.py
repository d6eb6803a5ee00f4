"""The commands by which a deployment approves the routes of hand-offs."""

import json
import subprocess
from typing import Any

import pytest

from support.ansible_plugins import load
from support.processes.ansible import fake_host, needs_ansible, real_server, role_tasks
from support.processes.ui_cluster import ui_server
from wgmap.wg.keys import PrivateKey

ENTRY = {"instance_id": 7, "routes": ["172.20.0.0/16", "FD20::/64"]}
APPROVE = ["group", "set", "edge", "--tenant=acme", "--route=172.20.0.0/16", "--route=FD20::/64"]


FILTERS = load("filter", "handoffs")


def listing(**shown: object) -> Any:
    tenant = {"instance_id": 7, "placed_on": "edge", "signed": False, "handoff": None} | shown
    return [{"item": "acme", "rc": 0, "stdout": json.dumps(tenant)}]


def record(entry=ENTRY, former=None, **shown: object) -> Any:
    return (former or {}) | FILTERS.handoff_record({"acme": entry}, listing(**shown), former or {})


def changes(deployed=None, *, overwrite=False, **shown: object) -> Any:
    arguments = {"acme": ENTRY}, listing(**shown), "edge", deployed
    return FILTERS.handoff_changes(*arguments, overwrite=overwrite)


def test_a_tenant_is_placed_and_its_routes_are_approved_once() -> None:
    place = ["gateway", "place", "edge", "--tenant=acme"]
    assert changes(placed_on=None) == {"commands": [place, APPROVE], "left": []}
    assert changes(record(), handoff={"routes": []})["commands"] == [APPROVE]
    fewer = {"routes": ["172.20.0.0/16"]}
    assert changes(record(ENTRY | fewer, handoff=fewer), handoff=fewer)["commands"] == [APPROVE]
    done = changes(handoff={"routes": ["fd20::/64", "172.20.0.0/16"]})
    assert done == {"commands": [], "left": []}


def test_a_namesake_a_signed_tenant_and_one_on_another_gateway_are_only_named() -> None:
    for shown in ({"instance_id": 8}, {"signed": True}, {"placed_on": "west"}):
        result = changes(record(), **shown)
        assert (result["commands"], len(result["left"])) == ([], 1)


def test_routes_that_were_withdrawn_by_hand_are_approved_again_only_with_overwrite() -> None:
    deployed = record(handoff={"routes": ENTRY["routes"]})
    offered = {"routes": [], "unapproved": ENTRY["routes"]}
    cases = [
        (deployed, {"handoff": offered}),
        (deployed, {"handoff": {"routes": ["172.20.0.0/16"]}}),
        (deployed, {"handoff": None}),
        (deployed, {"placed_on": None}),
        ({}, {"handoff": offered}),  # The record is lost.
    ]
    for former, shown in cases:
        result = changes(record(former=former, **shown), **shown)
        assert result["commands"] == []
        assert result["left"][0].endswith("-e common_overwrite=true")
        assert changes(former, overwrite=True, **shown)["commands"][-1] == APPROVE


@pytest.mark.drill
@needs_ansible
def test_the_role_approves_a_route_once_and_leaves_its_withdrawal(control, tmp_path) -> None:
    def wgmap(command: str) -> Any:
        argv = [f"{tmp_path}/ms1/bin/wgmap", "--json", *command.split()]
        return json.loads(subprocess.run(argv, check=True, capture_output=True).stdout)

    def deploy() -> str:
        tasks = role_tasks("agent", "servers", "recall")
        tasks += role_tasks("shared_gateway", "record_handoffs", "handoffs")
        played = control.play_tasks(inventory, "shared_gateways", tasks)
        assert played.code == 0, played.output
        return played.output

    route = "172.20.0.0/16"
    machine = fake_host(tmp_path / "gw1", modules=()) | {
        "shared_gateway_name": "west",
        "shared_gateway_handoffs": {"cove": {"instance_id": 77, "routes": [route]}},
    }
    inventory = {
        "map_servers": {"hosts": {"ms1": real_server(tmp_path / "ms1", tmp_path / "admin.sock")}},
        "shared_gateways": {"hosts": {"gw1": machine}},
    }
    with ui_server(tmp_path / "admin.sock", 5):
        wgmap(f"gateway add west --address 192.0.2.177 --key {PrivateKey.generate().public}")
        wgmap(f"tenant add cove --instance-id 77 --overlay 10.66.0.0/16 --overlay {route}")
        wgmap("gateway place west --tenant cove")
        deploy()
        assert wgmap("group show west --tenant cove")["routes"] == [route]
        wgmap("group set west --tenant cove --no-routes")
        assert "cove: it has no routes" in deploy()
        assert wgmap("group show west --tenant cove")["routes"] == []

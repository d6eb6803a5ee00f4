"""The commands by which a deployment approves the routes of hand-offs."""

import json
from typing import Any

from support.ansible_plugins import load

ENTRY = {"instance_id": 7, "routes": ["172.20.0.0/16", "FD20::/64"]}
APPROVE = ["group", "set", "edge", "--tenant=acme", "--route=172.20.0.0/16", "--route=FD20::/64"]


def changes(**shown: object) -> Any:
    tenant = {"instance_id": 7, "placed_on": "edge", "signed": False, "handoff": None} | shown
    results = [{"item": "acme", "rc": 0, "stdout": json.dumps(tenant)}]
    return load("filter", "handoffs").handoff_changes({"acme": ENTRY}, results, "edge")


def test_a_tenant_is_placed_and_its_routes_are_approved_once() -> None:
    place = ["gateway", "place", "edge", "--tenant=acme"]
    assert changes(placed_on=None) == {"commands": [place, APPROVE], "left": []}
    assert changes(handoff={"routes": ["172.20.0.0/16"]})["commands"] == [APPROVE]
    done = changes(handoff={"routes": ["fd20::/64", "172.20.0.0/16"]})
    assert done == {"commands": [], "left": []}


def test_a_namesake_a_signed_tenant_and_one_on_another_gateway_are_only_named() -> None:
    for shown in ({"instance_id": 8}, {"signed": True}, {"placed_on": "west"}):
        result = changes(**shown)
        assert (result["commands"], len(result["left"])) == ([], 1)

"""A filter that compares the hand-offs of the inventory with the routes that the cluster has."""

from __future__ import annotations

import ipaddress
import json
from typing import Any

DOCUMENTATION = """
name: handoff_changes
short_description: Say what must be done so that the tenants reach the routes of their hand-offs
description:
  - It approves no route for another tenant than the one that an entry's C(instance_id) names.
options:
  _input:
    description: The entries, by tenant.
    type: dict
    required: true
  shown:
    description: The results of C(wgmap --json tenant show), with each tenant's name as C(item).
    type: list
    elements: dict
    required: true
  gateway:
    description: The name of the shared gateway.
    type: str
    required: true
"""

EXAMPLES = """
work: "{{ shared_gateway_handoffs | wgmap.rollout.handoff_changes(shown.results, 'edge') }}"
"""

RETURN = """
_value:
  description:
    - C(commands) lists the arguments of C(wgmap), in order. C(left) has a sentence for each
      hand-off that the operator must complete.
  type: dict
"""

SIGNED_GROUP = "shared-gateway"


def handoff_changes(
    handoffs: dict[str, Any], shown: list[dict[str, Any]], gateway: str
) -> dict[str, Any]:
    """Return the commands that place tenants and approve their routes, and what they leave."""
    commands = []
    left = []
    for result in shown:
        name = result["item"]
        entry = handoffs[name]
        if result["rc"]:
            left.append(f"{name}: {result['stderr']}")
            continue
        tenant = json.loads(result["stdout"])
        options = [f"--tenant={name}", *(f"--route={route}" for route in entry["routes"])]
        approved = (tenant.get("handoff") or {}).get("routes", [])
        if tenant["instance_id"] != entry["instance_id"]:
            left.append(f"{name}: its instance_id is {tenant['instance_id']}")
        elif tenant["placed_on"] not in {None, gateway}:
            left.append(f"{name}: it is on the gateway {tenant['placed_on']}")
        elif _networks(approved) == _networks(entry["routes"]):
            continue
        elif tenant["signed"]:
            command = " ".join(("wgmap group set", SIGNED_GROUP, *options))
            left.append(f"{name}: with its signing key, run {command}")
        else:
            if tenant["placed_on"] is None:
                commands.append(["gateway", "place", gateway, f"--tenant={name}"])
            commands.append(["group", "set", gateway, *options])
    return {"commands": commands, "left": left}


def _networks(prefixes: list[str]) -> set[Any]:
    return set(map(ipaddress.ip_network, prefixes))


class FilterModule:
    """The entry point through which Ansible finds the filters."""

    def filters(self) -> dict[str, Any]:
        """Return the filters by name."""
        return {"handoff_changes": handoff_changes}

"""Filters that compare the agents of an inventory with the peers that the cluster has enrolled."""

from __future__ import annotations

import ipaddress
import json
from typing import Any

DOCUMENTATION = """
name: enrolment
short_description: Say what must be done so that agents are enrolled
description:
  - Compares agents (name, joined, instance, prefixes, allowed_endpoints, tags) with the output of
    C(wgmap --json peer list).
options:
  _input:
    description: The agents.
    type: list
    elements: dict
    required: true
  known:
    description: The output of C(wgmap --json peer list).
    type: str
    required: true
"""

EXAMPLES = """
todo: "{{ agents | wgmap.rollout.enrolment(peers.stdout) }}"
"""

RETURN = """
_value:
  description:
    - C(invitations) maps each host that must join to the options of C(wgmap invite), C(changed)
      lists the options of C(wgmap peer set) for peers that differ from the inventory, and
      C(refused) has a sentence for each host that cannot join.
  type: dict
"""


def enrolment(agents: list[dict[str, Any]], known: str) -> dict[str, Any]:
    """Return which hosts need an invitation, which peers have changed, and which are refused.

    ``known`` is the output of ``wgmap --json peer list``.
    """
    peers = {peer["name"]: peer for peer in json.loads(known)}
    invitations = {}
    changed = []
    refused = []
    for agent in agents:
        name = agent["name"]
        if name not in peers:
            prefixes = _repeat_option("--prefix", agent["prefixes"])
            tags = _repeat_option("--tag", agent["tags"])
            invitations[name] = ["--instance", str(agent["instance"]), *prefixes, *tags]
        elif reason := _refusal(agent, peers[name]):
            refused.append(f"{name}: {reason}")
        else:
            if not agent["joined"]:  # the machine was reinstalled
                invitations[name] = ["--replace"]
            if arguments := _changes(agent, peers[name]):
                changed.append({"name": name, "arguments": arguments})
    return {"invitations": invitations, "changed": changed, "refused": refused}


def _refusal(agent: dict[str, Any], peer: dict[str, Any]) -> str:
    """Return the reason why an agent cannot be this enrolled peer, or "" if it can."""
    if peer["revoked"]:
        return "was revoked; that is permanent; give it another agent_name and new keys"
    if int(agent["instance"]) != peer["instance"]:
        return f"agent_instance: is enrolled in instance {peer['instance']}"
    return ""


def _changes(agent: dict[str, Any], peer: dict[str, Any]) -> list[str]:
    """Return the options of ``wgmap peer set`` that make a peer match the inventory."""
    arguments = []
    # Without prefixes in the inventory, a peer keeps the addresses that it has.
    if _networks(agent["prefixes"]) != _networks(peer["prefixes"]):
        arguments += _repeat_option("--prefix", agent["prefixes"])
    allowed = agent["allowed_endpoints"]
    if _networks(allowed) != _networks(peer["allowed_endpoints"]):
        arguments += _repeat_option("--allowed-endpoint", allowed) or ["--no-allowed-endpoints"]
    if set(agent["tags"]) != set(peer["tags"]):
        arguments += _repeat_option("--tag", agent["tags"]) or ["--no-tags"]
    return arguments


def _repeat_option(option: str, values: list[str]) -> list[str]:
    return [word for value in values for word in (option, value)]


def _networks(prefixes: list[str]) -> set[Any]:
    return {ipaddress.ip_network(prefix) for prefix in prefixes}


class FilterModule:
    """The entry point through which Ansible finds the filters."""

    def filters(self) -> dict[str, Any]:
        """Return the filters by name."""
        return {"enrolment": enrolment}

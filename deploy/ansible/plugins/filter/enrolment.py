"""Filters that compare the agents of an inventory with the peers that the cluster has enrolled."""

from __future__ import annotations

import ipaddress
import json
from typing import Any

DOCUMENTATION = """
name: enrolment
short_description: Say what must be done so that agents are enrolled
description:
  - Compares agents (name, joined, instance, overlay, prefixes, allowed_endpoints, tags, policy,
    exit, group) with the peers and the instances of the cluster.
options:
  _input:
    description: The agents.
    type: list
    elements: dict
    required: true
  known:
    description: The output of C(wgmap --json peer list --kind=host).
    type: str
    required: true
  instances:
    description: The output of C(wgmap --json instance list).
    type: str
    default: "[]"
"""

EXAMPLES = """
todo: "{{ agents | wgmap.rollout.enrolment(peers.stdout, instances.stdout) }}"
"""

RETURN = """
_value:
  description:
    - C(instances) lists the arguments of C(wgmap instance) for each missing instance,
      C(invitations) maps INSTANCE/NAME of each host that must join to the options of
      C(wgmap invite), C(changed) lists the options of C(wgmap peer set) for peers that differ
      from the inventory, C(policies) has C(instance), C(file) and C(is_new) for each instance with
      a policy file, C(has_groups) says whether a host is a member of one, and
      C(refused) has a sentence for each host that cannot join.
  type: dict
"""


def enrolment(agents: list[dict[str, Any]], known: str, instances: str = "[]") -> dict[str, Any]:
    """Return the missing instances and invitations, changed peers, policies and refused hosts.

    ``known`` is the output of ``wgmap --json peer list``, and ``instances`` that of
    ``wgmap --json instance list``. An agent gives its instance by name or by number.
    """
    numbers = {"0": 0}
    for row in json.loads(instances):
        for label in filter(None, (str(row["instance"]), row["name"])):
            numbers[label] = row["instance"]
    namesakes: dict[str, dict[int, dict[str, Any]]] = {}  # by name and instance
    for row in json.loads(known):
        namesakes.setdefault(row["name"].lower(), {})[row["instance"]] = row
    missing: dict[str, list[str]] = {}
    invitations = {}
    changed = []
    refused = []
    for agent in agents:
        name = agent["name"]
        instance = str(agent["instance"])
        selection = ["--instance", instance]
        peers = namesakes.get(name.lower(), {})
        peer = peers.get(numbers[instance]) if instance in numbers else None
        if reason := _refusal(agent, peer, list(peers)):
            refused.append(f"{name}: {reason}")
        elif peer is None:
            if instance not in numbers:
                missing.setdefault(instance, _creation(instance, agent["overlay"]))
            prefixes = _repeat_option("--prefix", agent["prefixes"])
            tags = _repeat_option("--tag", agent["tags"])
            group = ["--group", agent["group"]["name"]] if agent["group"]["name"] else []
            exit_node = ["--exit"] if agent["exit"] else []
            invitations[f"{instance}/{name}"] = [*selection, *prefixes, *tags, *group, *exit_node]
        else:
            if not agent["joined"]:  # the machine was reinstalled
                invitations[f"{instance}/{name}"] = [*selection, "--replace"]
            if arguments := _changes(agent, peer):
                changed.append({"name": name, "arguments": [*selection, *arguments]})
    policies, conflicts = _policies(agents, numbers)
    return {
        "instances": list(missing.values()),
        "invitations": invitations,
        "changed": changed,
        "policies": policies,
        "has_groups": any(agent["group"]["name"] for agent in agents),
        "refused": refused + conflicts,
    }


def _policies(
    agents: list[dict[str, Any]], numbers: dict[str, int]
) -> tuple[list[dict[str, Any]], list[str]]:
    """Return the policy file of each instance, and a sentence for each host that names another."""
    policies: dict[int | str, dict[str, Any]] = {}  # by number, or by name for a new instance
    conflicts = []
    for agent in agents:
        if not agent["policy"]:
            continue
        instance = str(agent["instance"])
        wanted = {"instance": instance, "file": agent["policy"], "is_new": instance not in numbers}
        first = policies.setdefault(numbers.get(instance, instance), wanted)
        if first["file"] != wanted["file"]:
            reason = f"another host of instance {instance} names {first['file']}"
            conflicts.append(f"{agent['name']}: agent_policy: {reason}")
    return list(policies.values()), conflicts


def _refusal(agent: dict[str, Any], peer: dict[str, Any] | None, homes: list[int]) -> str:
    """Return why an agent cannot be enrolled, or "". ``homes`` are the instances with its name."""
    if peer is not None and peer["revoked"]:
        return "was revoked; to enrol it anew, reinstall it and run wgmap peer delete"
    if peer is None and agent["joined"] and homes:
        advice = "move it with wgmap peer set --move-to"
        return f"agent_instance: is enrolled in instance {homes[0]}; {advice}"
    return ""


def _creation(instance: str, overlay: list[str]) -> list[str]:
    """Return the arguments of ``wgmap instance`` that make an instance of this name or number."""
    verb = "set" if instance.isdecimal() else "add"
    return [verb, instance, *_repeat_option("--overlay", overlay)]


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
    if agent["exit"] != peer["exit"]:
        arguments.append("--exit" if agent["exit"] else "--no-exit")
    group = agent["group"]["name"]
    if group.lower() != (peer["group"] or "").lower():
        arguments += ["--group", group] if group else ["--no-group"]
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

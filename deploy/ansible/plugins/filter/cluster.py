"""Filters that evaluate the output of ``wgmap status --json``."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

MAX_LAG = 1000  # log entries that a server may lack and still count as caught up

DOCUMENTATION = """
name: trouble
positional: absent
short_description: List what is wrong with a cluster
description:
  - Reads the output of C(wgmap status --json).
  - An empty list means that there is a leader, and that every server is there, answers with
    authority and is in step.
options:
  _input:
    description: The output; empty or broken output is trouble of its own.
    type: str
    required: true
  absent:
    description: Servers that are known to be away, which is no trouble then.
    type: list
    elements: str
    default: []
  expected:
    description: The required release by server name. Other servers may run any release.
    type: dict
    default: {}
  only:
    description: The one server whose trouble counts.
    type: str
"""

EXAMPLES = """
healthy: "{{ status.stdout | wgmap.rollout.trouble | length == 0 }}"
"""

RETURN = """
_value:
  description: One sentence for each thing that is wrong.
  type: list
  elements: str
"""


def trouble(
    text: str,
    absent: Sequence[str] = (),
    expected: Mapping[str, str] | None = None,
    only: str | None = None,
) -> list[str]:
    """Return one message for each health problem in the output of ``wgmap status --json``."""
    try:
        status = json.loads(text)
        servers = status["servers"]
        newest = max(server["applied_index"] or 0 for server in servers)
    except (KeyError, TypeError, ValueError):
        return ["the server does not tell its state"]
    problems = [] if status["leader"] else ["there is no leader"]
    for server in servers:
        if server["name"] not in absent and only in (None, server["name"]):
            problems += _server_problems(server, newest, (expected or {}).get(server["name"]))
    return problems


def _server_problems(server: dict[str, Any], newest: int, release: str | None) -> list[str]:
    if server["state"] == "unreachable":
        return [f"{server['name']} is unreachable"]
    if not server["authoritative"]:
        return [f"{server['name']} does not answer authoritatively"]
    if release not in (None, server.get("version")):
        return [f"{server['name']} runs {server.get('version')}, not {release}"]
    behind = newest - (server["applied_index"] or 0)
    return [f"{server['name']} is {behind} entries behind"] if behind > MAX_LAG else []


class FilterModule:
    """The entry point through which Ansible finds the filters."""

    def filters(self) -> dict[str, Any]:
        """Return the filters by name."""
        return {"trouble": trouble}

"""A filter that reads a daemon's status, which a bad release or a hostile host may garble."""

from __future__ import annotations

import json
from typing import Any

DOCUMENTATION = """
name: printed_status
short_description: Return the JSON object that a command has printed
description:
  - Never fails, so that an unreadable status counts as that of a machine that does not work.
options:
  _input:
    description: The result of the module C(command).
    type: dict
    required: true
"""

EXAMPLES = """
status: "{{ result | wgmap.rollout.printed_status }}"
"""

RETURN = """
_value:
  description: Empty if the command has failed, or has printed anything else.
  type: dict
"""


def printed_status(result: dict[str, Any]) -> dict[str, Any]:
    """Return the JSON object that a successful command has printed, or else an empty one."""
    try:
        status = json.loads(result["stdout"]) if result["rc"] == 0 else {}
    except (KeyError, RecursionError, TypeError, ValueError):
        return {}
    return status if isinstance(status, dict) else {}


class FilterModule:
    """The entry point through which Ansible finds the filters."""

    def filters(self) -> dict[str, Any]:
        """Return the filters by name."""
        return {"printed_status": printed_status}

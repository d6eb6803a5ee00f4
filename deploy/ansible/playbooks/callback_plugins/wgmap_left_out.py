"""Ends each run with the machines that were left out, and why.

A last play could not do that: it does not run after a stop, and does not learn why a host has
failed. This file lies beside the playbooks, where Ansible loads it without a line in ansible.cfg.
"""

from __future__ import annotations

from typing import Any

from ansible.plugins.callback import CallbackBase

DOCUMENTATION = """
name: wgmap_left_out
type: aggregate
short_description: Name the machines that a run has left out
description:
  - After the recap, prints each failed or unreachable host with its task and the error.
  - It writes to standard error, which leaves the output of other callbacks as it is.
"""

MAX_REASON = 500  # characters; the task's own output has the rest


def reason(result: dict[str, Any]) -> str:
    """Return a task's error as one printable line, because a hostile host chooses the text."""
    items = result.get("results")
    for item in items if isinstance(items, list) else []:
        if isinstance(item, dict) and (item.get("failed") or item.get("unreachable")):
            result = item
            break
    text = str(result.get("stderr") or result.get("msg") or "see the task's output")
    return " ".join("".join(c if c.isprintable() else " " for c in text).split())[:MAX_REASON]


class CallbackModule(CallbackBase):
    """Remembers each host's last error, and prints those that Ansible has counted."""

    CALLBACK_VERSION = 2.0
    CALLBACK_TYPE = "aggregate"
    CALLBACK_NAME = "wgmap_left_out"
    CALLBACK_NEEDS_ENABLED = False

    def __init__(self) -> None:
        """Start without errors."""
        super().__init__()
        self._errors: dict[str, str] = {}
        self._has_stopped = False

    def v2_runner_on_failed(self, result: Any, ignore_errors: bool = False) -> None:
        """Remember a failure, and whether it fails all hosts of the play."""
        if not ignore_errors:
            self._remember(result, "failed")
            task = result.task
            self._has_stopped |= bool(task.run_once or task.any_errors_fatal)

    def v2_runner_on_unreachable(self, result: Any) -> None:
        """Remember that a host, or the one to which it has delegated, did not answer."""
        self._remember(result, "was unreachable")

    def v2_playbook_on_no_hosts_remaining(self) -> None:
        """Remember that a play has stopped the run."""
        self._has_stopped = True

    def v2_playbook_on_stats(self, stats: Any) -> None:
        """Print the hosts whose errors were neither ignored nor rescued."""
        hosts = sorted({*stats.failures, *stats.dark})
        if not hosts:
            return
        lines = ["Left out:"]
        lines += [f"  {host} {self._errors.get(host, 'failed')}" for host in hosts]
        if self._has_stopped:
            lines.append(
                "The run has stopped there, so its later steps were left out on all machines."
            )
        self._display.display("\n".join(lines), stderr=True)

    def _remember(self, result: Any, what: str) -> None:
        task_name = result.task.name or result.task.action
        self._errors[result.host.get_name()] = f'{what} at "{task_name}": {reason(result.result)}'

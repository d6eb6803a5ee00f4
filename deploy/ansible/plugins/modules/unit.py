"""A module that starts a systemd unit, and reports whether it runs with outdated settings.

It compares the unit's start with the files, and not with the changes of this run: an earlier run
may have written a file and then stopped, after an interruption or at an unhealthy cluster.
"""

from __future__ import annotations

import time
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule

DOCUMENTATION = """
module: unit
short_description: Start or restart a systemd unit, without waiting until it is ready
description:
  - A map server is not ready without a quorum, and systemd would wait for that for ever. So the
    caller waits, with a timeout and an explanation.
author: The wgmap developers
options:
  name:
    description: The name of a service, without its ending.
    type: str
    required: true
  files:
    description: The files that the service reads when it starts. Its drop-ins count too.
    type: list
    elements: path
    default: []
  state:
    description:
      - C(queried) changes nothing. C(started) enables and starts the unit. C(current) also
        restarts it if it is outdated, and C(restarted) in any case.
    type: str
    choices: [queried, started, current, restarted]
    required: true
"""

EXAMPLES = """
- name: Start the agent
  wgmap.rollout.unit:
    name: wgmap-agent
    files: [/etc/wgmap/agent.toml]
    state: started
"""

RETURN = """
is_running:
  description: Whether the unit was running or starting, before this task.
  type: bool
  returned: success
is_outdated:
  description: Whether it still runs with older files.
  type: bool
  returned: success
"""

RESTART_TIMEOUT_S = 60.0
POLL_INTERVAL_S = 0.1


def systemctl(module: AnsibleModule, *arguments: str) -> str:
    """Run a command of systemctl on the unit, and return its output."""
    command = ["systemctl", *arguments, f"{module.params['name']}.service"]
    return module.run_command(command, check_rc=True)[1]


def properties(module: AnsibleModule) -> dict[str, str]:
    """Return the systemd unit's properties, with its start time as @SECONDS."""
    lines = systemctl(module, "show", "--timestamp=unix").splitlines()
    return dict(line.split("=", 1) for line in lines if "=" in line)


def has_newer_files(unit: dict[str, str], files: list[str]) -> bool:
    """Return whether a configuration file has changed since the unit's process started."""
    started = int(unit.get("ExecMainStartTimestamp", "").lstrip("@") or 0)
    # The files of a package have the time of its build, and its upgrade restarts the unit.
    drop_ins = [path for path in unit.get("DropInPaths", "").split() if path.startswith("/etc/")]
    paths = [path for path in map(Path, files + drop_ins) if path.exists()]
    return any(int(path.stat().st_mtime) > started for path in paths)


def restart(module: AnsibleModule, invocation: str) -> None:
    """Restart the systemd unit, and wait until the old process is gone."""
    systemctl(module, "restart", "--no-block")
    deadline = time.monotonic() + RESTART_TIMEOUT_S
    while properties(module).get("InvocationID", "") in ("", invocation):
        if time.monotonic() > deadline:
            name = module.params["name"]
            module.fail_json(msg=f"{name} does not restart; see journalctl -u {name}")
        time.sleep(POLL_INTERVAL_S)


def main() -> None:
    """Enable, start or restart the systemd unit, as the option ``state`` requests."""
    module = AnsibleModule(
        argument_spec={
            "name": {"required": True},
            "files": {"type": "list", "elements": "path", "default": []},
            "state": {"choices": ["queried", "started", "current", "restarted"], "required": True},
        },
        supports_check_mode=True,
    )
    state = module.params["state"]
    may_change = state != "queried" and not module.check_mode
    if may_change and properties(module).get("NeedDaemonReload") == "yes":
        module.run_command(["systemctl", "daemon-reload"], check_rc=True)
    unit = properties(module)
    is_running = unit["ActiveState"] in ("active", "activating", "reloading")
    is_outdated = is_running and has_newer_files(unit, module.params["files"])
    must_enable = unit.get("UnitFileState") != "enabled"
    must_restart = is_running and (state == "restarted" or (state == "current" and is_outdated))
    if may_change:
        if must_enable:
            systemctl(module, "enable")
        if must_restart:
            restart(module, unit.get("InvocationID", ""))
        elif not is_running:
            systemctl(module, "start", "--no-block")
    module.exit_json(
        changed=state != "queried" and (must_enable or must_restart or not is_running),
        is_running=is_running,
        is_outdated=is_outdated and not must_restart,
    )


if __name__ == "__main__":
    main()

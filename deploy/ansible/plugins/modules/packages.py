"""A module that installs Debian packages with apt-get, also after an interrupted dpkg.

Ansible's own module needs python3-apt on the machine, and gives up where dpkg was interrupted.
"""

from __future__ import annotations

import time
from pathlib import Path

from ansible.module_utils.basic import AnsibleModule

DOCUMENTATION = """
module: packages
short_description: Install or purge Debian packages
description:
  - Runs apt-get only if a package is not as wanted. It installs no recommended packages.
  - Waits up to five minutes for each lock of apt or dpkg that another program holds.
author: The wgmap developers
options:
  names:
    description:
      - Each is NAME, NAME=VERSION, or the path of a file NAME_VERSION_ARCHITECTURE.deb on the
        machine, which is deleted once it is installed. The version may be an older one.
    type: list
    elements: str
    required: true
  state:
    description:
      - C(downloaded) fetches the packages and their dependencies, and installs nothing.
      - C(listed) only updates apt's lists, and returns C(versions).
    type: str
    choices: [installed, downloaded, listed, purged]
    default: installed
"""

EXAMPLES = """
- name: Install Prometheus
  wgmap.rollout.packages:
    names: [prometheus]
"""

RETURN = """
names:
  description: The entries of the option that were not as wanted.
  type: list
  elements: str
  returned: unless the state is C(listed)
versions:
  description: For each name, the list of versions that the repositories offer.
  type: dict
  returned: if the state is C(listed)
"""

LOCK_TIMEOUT_S = 300
LOCK_POLL_S = 1.0
APT = ("apt-get", "--yes", "--quiet", f"--option=DPkg::Lock::Timeout={LOCK_TIMEOUT_S}")
INSTALL = ("install", "--no-install-recommends", "--allow-downgrades", "--reinstall")
ACTIONS = {
    "installed": INSTALL,
    "downloaded": (*INSTALL, "--download-only"),
    "purged": ("purge",),
}
# Ubuntu's needrestart would restart services by itself, and so end the tunnels of wireguard-go.
# The locale is fixed because apt_get reads an error message.
ENVIRONMENT = {"DEBIAN_FRONTEND": "noninteractive", "NEEDRESTART_SUSPEND": "1", "LC_ALL": "C"}


def is_as_wanted(module: AnsibleModule, entry: str, state: str) -> bool:
    """Return whether a package from the option ``names`` is already in the requested state."""
    if entry.startswith("/"):
        name, wanted, _ = Path(entry).name.split("_")
    else:
        name, _, wanted = entry.partition("=")
    query = ["dpkg-query", "--show", "--showformat=${db:Status-Status} ${Version}", name]
    status, _, version = module.run_command(query)[1].partition(" ")
    if state == "purged":
        return status in ("", "not-installed")
    return status == "installed" and wanted in ("", version)


def apt_get(module: AnsibleModule, arguments: list[str]) -> tuple[int, str, str]:
    """Run apt-get as soon as its locks are free; return its exit code, output and errors.

    apt waits only for dpkg's lock. It fails at once if the lists or the downloads are locked,
    as they are by apt-daily or cloud-init on a machine that has just booted.
    """
    deadline = time.monotonic() + LOCK_TIMEOUT_S
    while True:
        code, output, errors = module.run_command([*APT, *arguments])
        if code == 0 or "Could not get lock" not in errors or time.monotonic() >= deadline:
            return code, output, errors
        time.sleep(LOCK_POLL_S)


def offered_versions(module: AnsibleModule, name: str) -> list[str]:
    """Return the versions of a package in apt's lists."""
    _, table, _ = module.run_command(["apt-cache", "madison", name])  # NAME | VERSION | SOURCE
    return [row.split("|")[1].strip() for row in table.splitlines() if row.endswith(" Packages")]


def run_apt(module: AnsibleModule, arguments: list[str]) -> None:
    """Run apt-get; after a failure, repair the two usual causes and retry once."""
    if apt_get(module, arguments)[0] == 0:
        return
    module.run_command(["dpkg", "--configure", "--pending"])
    _, _, complaints = apt_get(module, ["update"])
    code, output, errors = apt_get(module, arguments)
    if code:
        message = f"apt-get {' '.join(arguments)}: {complaints}{errors}".strip()
        module.fail_json(msg=message, stdout=output)


def main() -> None:
    """Install, list or remove the packages, as the option ``state`` requests."""
    module = AnsibleModule(
        argument_spec={
            "names": {"type": "list", "elements": "str", "required": True},
            "state": {"choices": [*ACTIONS, "listed"], "default": "installed"},
        },
        supports_check_mode=True,
    )
    module.run_command_environ_update = ENVIRONMENT
    state = module.params["state"]
    names = module.params["names"]
    if state == "listed":
        if not module.check_mode:
            apt_get(module, ["update"])  # It also fails if only somebody else's source is broken.
        versions = {name: offered_versions(module, name) for name in names}
        module.exit_json(changed=False, versions=versions)
    due = [entry for entry in names if not is_as_wanted(module, entry, state)]
    if due and not module.check_mode:
        run_apt(module, [*ACTIONS[state], *due])
        for entry in due:
            if state == "installed" and entry.startswith("/"):
                Path(entry).unlink(missing_ok=True)
    module.exit_json(changed=bool(due), names=due)


if __name__ == "__main__":
    main()

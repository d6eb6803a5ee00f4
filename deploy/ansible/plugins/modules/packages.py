"""A module that installs Debian packages with apt-get, also after an interrupted dpkg.

Ansible's own module needs python3-apt on the machine, and gives up where dpkg was interrupted.
"""

from __future__ import annotations

from pathlib import Path

from ansible.module_utils.basic import AnsibleModule

DOCUMENTATION = """
module: packages
short_description: Install or purge Debian packages
description:
  - Runs apt-get only if a package is not as wanted. It installs no recommended packages.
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
    description: C(downloaded) fetches the packages and their dependencies, and installs nothing.
    type: str
    choices: [installed, downloaded, purged]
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
  returned: success
"""

APT = ("apt-get", "--yes", "--quiet", "--option=DPkg::Lock::Timeout=300")
INSTALL = ("install", "--no-install-recommends", "--allow-downgrades", "--reinstall")
ACTIONS = {
    "installed": INSTALL,
    "downloaded": (*INSTALL, "--download-only"),
    "purged": ("purge",),
}
# Ubuntu's needrestart would restart services by itself, and so end the tunnels of wireguard-go.
ENVIRONMENT = {"DEBIAN_FRONTEND": "noninteractive", "NEEDRESTART_SUSPEND": "1"}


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


def run_apt(module: AnsibleModule, arguments: list[str]) -> None:
    """Run apt-get; after a failure, repair the two usual causes and retry once."""
    module.run_command_environ_update = ENVIRONMENT
    if module.run_command([*APT, *arguments])[0] == 0:
        return
    module.run_command(["dpkg", "--configure", "--pending"])
    _, _, complaints = module.run_command([*APT, "update"])
    code, output, errors = module.run_command([*APT, *arguments])
    if code:
        message = f"apt-get {' '.join(arguments)}: {complaints}{errors}".strip()
        module.fail_json(msg=message, stdout=output)


def main() -> None:
    """Install or remove the packages, as the option ``state`` requests."""
    module = AnsibleModule(
        argument_spec={
            "names": {"type": "list", "elements": "str", "required": True},
            "state": {"choices": list(ACTIONS), "default": "installed"},
        },
        supports_check_mode=True,
    )
    state = module.params["state"]
    due = [entry for entry in module.params["names"] if not is_as_wanted(module, entry, state)]
    if due and not module.check_mode:
        run_apt(module, [*ACTIONS[state], *due])
        for entry in due:
            if state == "installed" and entry.startswith("/"):
                Path(entry).unlink(missing_ok=True)
    module.exit_json(changed=bool(due), names=due)


if __name__ == "__main__":
    main()

"""A module that merges inventory values into a daemon's TOML file, and keeps manual changes.

Commands such as ``wgmap-agent join --route`` write into the same files. So the module records what
it has written, in FILE.deployed, and replaces or removes only that. Start reading at ``merge``.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import tempfile
import tomllib
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ansible.module_utils.basic import AnsibleModule

if TYPE_CHECKING:
    from collections.abc import Iterator

DOCUMENTATION = """
module: settings
short_description: Write settings into a TOML file of wgmap
description:
  - A value that this module has not written stays if the inventory says nothing about it, and is
    a failure if the inventory says something else.
  - The daemon checks the new file before it replaces the old one. Comments are not kept.
author: The wgmap developers
options:
  path:
    description: The file.
    type: path
    required: true
  settings:
    description:
      - By the name of each variable, the part of the file that it decides. Null and an empty
        string say nothing.
    type: dict
    required: true
  validate:
    description: The command that checks a file, whose path is appended.
    type: list
    elements: str
    required: true
  group:
    description: The group that may read the file. Without one, only root may.
    type: str
  overwrite:
    description: Let the inventory win where another value was set.
    type: bool
    default: false
"""

EXAMPLES = """
- name: Write the configuration
  wgmap.rollout.settings:
    path: /etc/wgmap/agent.toml
    validate: [wgmap-agent, check-config]
    settings:
      agent_tun_mtu: {tun: {mtu: 1400}}
"""

RETURN = """
settings:
  description: The content of the file afterwards.
  type: dict
  returned: success
"""

HEADER = "# Ansible writes this file. It keeps the settings that are added here, but no comments.\n"
BARE_KEY = re.compile(r"[A-Za-z0-9_-]+")

Key = tuple[str, ...]  # the sections, and the key in the last one
Values = dict[Key, Any]


def flatten(table: dict[str, Any], sections: Key = ()) -> Iterator[tuple[Key, Any]]:
    """Yield the keys and values of nested tables."""
    for name, value in table.items():
        if isinstance(value, dict):
            yield from flatten(value, (*sections, name))
        elif value is not None:
            yield (*sections, name), value


def merge(current: Values, deployed: Values, wanted: Values) -> tuple[Values, list[Key]]:
    """Return the merged settings, and the keys that conflict with a manual change."""
    foreign = {key: value for key, value in current.items() if value != deployed.get(key)}
    conflicts = [key for key, value in foreign.items() if wanted.get(key, value) != value]
    deleted = [key for key in wanted if current and key in deployed and key not in current]
    return foreign | wanted, conflicts + deleted


def to_toml(values: Values) -> str:
    """Serialise the settings as the text of a TOML file."""
    sections: dict[Key, list[str]] = {(): []}  # Keys without a section must come first.
    for key, value in values.items():
        sections.setdefault(key[:-1], []).append(f"{_key(key[-1])} = {_value(value)}\n")
    headers = {name: f"\n[{'.'.join(map(_key, name))}]\n" for name in sections if name}
    return "".join(headers.get(name, "") + "".join(sections[name]) for name in sorted(sections))


def _key(name: str) -> str:
    return name if BARE_KEY.fullmatch(name) else _value(name)


def _value(value: Any) -> str:
    if isinstance(value, dict):
        return f"{{{', '.join(f'{_key(key)} = {_value(item)}' for key, item in value.items())}}}"
    if isinstance(value, list):
        return f"[{', '.join(map(_value, value))}]"
    # For these types JSON is also TOML, except that TOML forbids the control character DEL.
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


def read(module: AnsibleModule, path: Path) -> Values:
    """Return the flattened settings of a TOML file, or none if it is missing."""
    try:
        return dict(flatten(tomllib.loads(path.read_text()))) if path.exists() else {}
    except ValueError as error:
        return module.fail_json(msg=f"{path}: {error}; correct or delete the file")


def write(module: AnsibleModule, path: Path, text: str, variables: dict[Key, str] | None) -> None:
    """Replace a file atomically. With ``variables``, the daemon checks the text first."""
    with tempfile.TemporaryDirectory(dir=path.parent, prefix=".deploy-") as directory:
        candidate = Path(directory, path.name)
        with candidate.open("w") as file:
            os.fchmod(file.fileno(), 0o640 if module.params["group"] else 0o600)
            file.write(text)
            file.flush()
            os.fsync(file.fileno())
        if variables is not None:
            validate(module, str(candidate), variables)
        if not module.check_mode:
            shutil.chown(candidate, group=module.params["group"] or os.getegid())
            candidate.replace(path)


def validate(module: AnsibleModule, candidate: str, variables: dict[Key, str]) -> None:
    """Have the daemon check the new file, and fail with its error and the variables concerned."""
    code, _, errors = module.run_command([*module.params["validate"], candidate])
    if code:
        named = [name for key, name in variables.items() if _is_named(key, errors)]
        objection = errors.strip().replace(candidate, module.params["path"])
        module.fail_json(msg=f"{', '.join(dict.fromkeys(named)) or 'the inventory'}: {objection}")


def _is_named(key: Key, errors: str) -> bool:
    return re.search(rf"(?<![\w.]){re.escape('.'.join(key))}\b", errors) is not None


def _edit(current: Values, key: Key) -> str:
    return f"set to {_value(current[key])}" if key in current else "deleted"


def main() -> None:
    """Merge the inventory's settings into the TOML file, and write it if it has changed."""
    module = AnsibleModule(
        argument_spec={
            "path": {"type": "path", "required": True},
            "settings": {"type": "dict", "required": True},
            "validate": {"type": "list", "elements": "str", "required": True},
            "group": {},
            "overwrite": {"type": "bool", "default": False},
        },
        supports_check_mode=True,
    )
    path = Path(module.params["path"])
    record = path.with_name(f"{path.name}.deployed")
    wanted: Values = {}
    variables = {}
    for variable, part in module.params["settings"].items():
        for key, value in flatten(part):
            if value != "":
                wanted[key] = value
                variables[key] = variable

    current = read(module, path)
    deployed = read(module, record)
    merged, conflicts = merge(current, deployed, wanted)
    if conflicts and not module.params["overwrite"]:
        reasons = "; ".join(
            f"{variables[key]}: {'.'.join(key)} in {path} was {_edit(current, key)} on the machine,"
            f" but the inventory has {_value(wanted[key])}"
            for key in conflicts
        )
        advice = "Change the inventory, or let it win with -e common_overwrite=true"
        module.fail_json(msg=f"{reasons}. {advice}")

    text = HEADER + to_toml(merged)
    # With --check on an empty machine, the package is missing.
    if not module.check_mode or module.get_bin_path(module.params["validate"][0]):
        if merged != current:
            write(module, path, text, variables)
        if wanted != deployed:
            write(module, record, to_toml(wanted), None)
    diff = {"before": to_toml(current), "after": to_toml(merged)}
    module.exit_json(changed=merged != current, settings=tomllib.loads(text), diff=diff)


if __name__ == "__main__":
    main()

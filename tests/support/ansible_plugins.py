"""A loader that imports the plugins of the Ansible collection as plain Python, without Ansible."""

import importlib.util
import os
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path
from types import ModuleType
from typing import Any, NoReturn
from unittest import mock

COLLECTION = Path(__file__).parents[2] / "deploy/ansible"


def load(kind: str, name: str) -> ModuleType:
    """Return a plugin; ``kind`` is its directory, such as ``filter`` or ``modules``."""
    path = COLLECTION / "plugins" / kind / f"{name}.py"
    spec = importlib.util.spec_from_file_location(f"rollout_{kind}_{name}", path)
    assert spec is not None
    assert spec.loader is not None
    plugin = importlib.util.module_from_spec(spec)
    sys.modules["ansible.module_utils.basic"] = mock.Mock()
    try:
        spec.loader.exec_module(plugin)
    finally:
        del sys.modules["ansible.module_utils.basic"]
    return plugin


class FakeAnsibleModule:
    """What a module uses of ``AnsibleModule``. Commands are really run."""

    def __init__(self, params: dict[str, Any], *, check_mode: bool) -> None:
        self.params = params
        self.check_mode = check_mode
        self.result: dict[str, Any] = {}
        self.run_command_environ_update: dict[str, str] = {}

    def run_command(self, argv: list[str]) -> tuple[int, str, str]:
        environment = os.environ | self.run_command_environ_update
        done = subprocess.run(argv, env=environment, capture_output=True, text=True, check=False)
        return done.returncode, done.stdout, done.stderr

    def get_bin_path(self, name: str) -> str | None:
        return shutil.which(name)

    def exit_json(self, **result: Any) -> NoReturn:
        self.result = result
        raise SystemExit

    def fail_json(self, **result: Any) -> NoReturn:
        self.exit_json(failed=True, **result)


def run_module(plugin: ModuleType, *, check_mode: bool = False, **params: Any) -> dict[str, Any]:
    """Run a module with all of its parameters, and return its result."""
    module = FakeAnsibleModule(params, check_mode=check_mode)
    with mock.patch.object(plugin, "AnsibleModule", return_value=module), suppress(SystemExit):
        plugin.main()
    return module.result

"""Run Ansible from .venv-rollout with this checkout's collection."""

import json
import os
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

REPOSITORY = Path(__file__).parents[3]
PROGRAMS = REPOSITORY / ".venv-rollout/bin"
ANSIBLE_CONFIG = REPOSITORY / "deploy/ansible/ansible.example.cfg"

needs_ansible = pytest.mark.skipif(
    not (PROGRAMS / "promtool").exists(), reason="`scripts/setup.sh rollout` makes its programs"
)


def write_script(path: Path, text: str) -> str:
    """Write an executable file, and return its path."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)
    return str(path)


@dataclass(frozen=True)
class Done:
    """The exit code and output of a program."""

    code: int
    output: str


@dataclass(frozen=True)
class ControlHost:
    """A directory that Ansible runs in."""

    directory: Path

    def make(self) -> None:
        """Put the collection and its settings where Ansible looks for them."""
        shutil.copy(ANSIBLE_CONFIG, self.directory / "ansible.cfg")
        folder = self.directory / "ansible_collections/wgmap"
        folder.mkdir(parents=True)
        (folder / "rollout").symlink_to(REPOSITORY / "deploy/ansible")

    def play(self, inventory: dict[str, Any], name: str, *arguments: str) -> Done:
        """Run a playbook of the collection."""
        path = self.directory / "inventory.yml"
        path.write_text(json.dumps(inventory))
        return self.run("ansible-playbook", "-i", str(path), f"wgmap.rollout.{name}", *arguments)

    def run(self, program: str, *arguments: str) -> Done:
        """Run a program of the Ansible environment."""
        done = subprocess.run(
            [PROGRAMS / program, *arguments],
            env=os.environ
            | {
                "ANSIBLE_COLLECTIONS_PATH": str(self.directory),
                "ANSIBLE_HOME": str(self.directory / "home"),
                "PATH": f"{os.environ['PATH']}:{PROGRAMS}",
                "ANSIBLE_NOCOLOR": "1",
                "ANSIBLE_DISPLAY_SKIPPED_HOSTS": "true",
                "ANSIBLE_LOCALHOST_WARNING": "false",
            },
            cwd=self.directory,
            capture_output=True,
            text=True,
            check=False,
        )
        return Done(done.returncode, done.stdout + done.stderr)

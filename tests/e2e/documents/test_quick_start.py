"""The quick start's commands, and so the demo, work as they are printed."""

import shutil
from pathlib import Path

import pytest

from support.documents import pages
from support.documents.pages import WORKSTATION
from support.documents.reader import follow
from support.documents.shell import PROGRAMS, shell
from support.lab import chaos, leftovers

pytestmark = [
    pytest.mark.netns,
    pytest.mark.three_servers,
    pytest.mark.slow,
    pytest.mark.real_starts,
]


def test_the_quick_starts_commands_work_as_printed(tmp_path: Path) -> None:
    (tmp_path / ".venv").symlink_to(PROGRAMS.parent)
    (tmp_path / "Makefile").symlink_to(pages.ROOT / "Makefile")
    (tmp_path / "scripts").mkdir()
    shutil.copy(pages.ROOT / "scripts/as-root", tmp_path / "scripts")
    (tmp_path / "scripts/setup.sh").symlink_to("/bin/true")  # The programs are installed already.
    try:
        with shell(tmp_path) as workstation:
            follow(("start/quickstart",), {WORKSTATION: workstation})
        assert leftovers(tmp_path / ".lab") == []
    finally:
        chaos(tmp_path / ".lab", "down")

"""The scripts behind ``make``, on a reader's machine: without apt, and in a user's checkout."""

import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from support.lab import execute

ROOT = Path(__file__).parents[2]
USER = 54321
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root to act as another user")


def set_up_without_apt(
    path: Path, profile: str, *programs: str
) -> subprocess.CompletedProcess[str]:
    """Run setup.sh with a PATH that has only its own tools, and stand-ins for these programs."""
    tools = {"bash": "bash", "dirname": "dirname"} | dict.fromkeys(programs, "true")
    for name, tool in tools.items():
        (path / name).symlink_to(str(shutil.which(tool)))
    variables = {"PATH": str(path), "PYTHON": sys.executable}
    return execute(str(ROOT / "scripts/setup.sh"), profile, env=variables)


def test_without_apt_all_missing_programs_are_named(tmp_path: Path) -> None:
    done = set_up_without_apt(tmp_path, "demo", "wg")
    assert done.returncode == 1
    missing = {line.split()[0] for line in done.stderr.splitlines()[1:]}
    assert "wg" not in missing
    assert {"gcc", "jq", "wg-quick"} <= missing


def test_without_apt_the_set_up_goes_on_if_nothing_is_missing(tmp_path: Path) -> None:
    done = set_up_without_apt(tmp_path, "bench", "iperf3", "nebula")
    assert (done.returncode, done.stderr) == (0, "")


@pytest.mark.parametrize("version", ["v20.20.2", "none"])
def test_an_old_or_missing_node_is_named_before_anything_is_installed(
    tmp_path: Path, version: str
) -> None:
    if version != "none":
        (tmp_path / "node").write_text(f"#!/bin/sh\necho {version}\n")
        (tmp_path / "node").chmod(0o755)
    done = set_up_without_apt(tmp_path, "browser", "npm")
    assert (done.returncode, done.stdout) == (1, "")
    assert f"need Node.js 26 or later, with npm (found: {version})" in done.stderr


@pytest.fixture
def checkout(tmp_path: Path) -> Path:
    """A user's checkout, with the Makefile and the script that it needs."""
    checkout = tmp_path / "checkout"
    (checkout / "scripts").mkdir(parents=True)
    for name in ("Makefile", "scripts/as-root"):
        shutil.copy(ROOT / name, checkout / name)
    os.chown(checkout, USER, USER)
    return checkout


@needs_root
def test_sudo_make_restores_the_ownership_of_its_files_even_after_a_failure(checkout: Path) -> None:
    outside = checkout.parent / "outside"
    outside.touch()
    recipe = "mkdir -p build/roots .lab/state .lab/log; ln -s ../outside link; exit 7"
    done = execute("make", "-C", str(checkout), f"--eval=fail: ; {recipe}", "fail")
    assert done.stderr.rstrip().endswith(" 7")
    of_root = {path for path in (outside, *checkout.rglob("*")) if path.lstat().st_uid == 0}
    assert of_root == {outside, checkout / "build/roots", checkout / ".lab/state"}


@needs_root
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_command_cleans_up_before_file_ownership_is_restored(
    checkout: Path, number: signal.Signals
) -> None:
    script = "trap 'sleep 0.1; touch last; exit 7' INT TERM; echo; while :; do sleep 0.1; done"
    with subprocess.Popen(
        ["scripts/as-root", "sh", "-c", script],
        cwd=checkout,
        stdout=subprocess.PIPE,
        start_new_session=True,
    ) as process:
        assert process.stdout is not None
        process.stdout.readline()
        # A terminal signals the whole process group, and make only its child.
        (os.killpg if number is signal.SIGINT else os.kill)(process.pid, number)
    assert process.returncode == 7
    assert (checkout / "last").stat().st_uid == USER

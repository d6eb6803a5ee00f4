"""The module ``packages`` with the real apt, all of whose directories are the test's own."""

import fcntl
import hashlib
import os
import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import IO

import pytest

from support.ansible_plugins import load, run_module
from support.processes.ansible import write_script

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not shutil.which("apt-get"), reason="this machine has no apt"),
]
PACKAGES = load("modules", "packages")
NAME = "wgmap-example"
VERSIONS = ["1.0-1+py313.311", "1.0-1+py311"]
LISTS = "var/lib/apt/lists"
ARCHIVES = "var/cache/apt/archives"


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the root of a machine that has a source with ``NAME``, but no lists yet."""
    for folder in ("etc/apt", "var/lib/dpkg", f"{LISTS}/partial", f"{ARCHIVES}/partial", "mirror"):
        (tmp_path / folder).mkdir(parents=True)
    (tmp_path / "var/lib/dpkg/status").touch()
    (tmp_path / "mirror/empty.deb").write_text("x")
    file = f"Filename: empty.deb\nSize: 1\nSHA256: {hashlib.sha256(b'x').hexdigest()}"
    index = "".join(
        f"Package: {NAME}\nVersion: {version}\nArchitecture: all\n{file}\n\n"
        for version in VERSIONS
    )
    (tmp_path / "mirror/Packages").write_text(index)
    (tmp_path / "etc/apt/sources.list").write_text(f"deb [trusted=yes] copy:{tmp_path}/mirror ./")
    (tmp_path / "apt.conf").write_text(
        f'Dir "{tmp_path}"; Dir::State::status "{tmp_path}/var/lib/dpkg/status";'
        ' APT::Sandbox::User "root";'
    )
    # The module's repair must not configure the packages of the machine that runs the test.
    dpkg = shutil.which("dpkg")
    write_script(tmp_path / "bin/dpkg", f'#!/bin/sh\n[ "$1" = --configure ] || exec {dpkg} "$@"\n')
    monkeypatch.setenv("PATH", f"{tmp_path}/bin:{os.environ['PATH']}")
    monkeypatch.setenv("APT_CONFIG", str(tmp_path / "apt.conf"))
    return tmp_path


def lock(directory: Path) -> IO[str]:
    """Take apt's lock on a directory, until the returned file is closed."""
    file = (directory / "lock").open("w")
    fcntl.lockf(file, fcntl.LOCK_EX)
    return file


@pytest.mark.parametrize("directory", [LISTS, ARCHIVES])
def test_a_download_waits_for_a_lock_that_apt_does_not_wait_for(
    root: Path, monkeypatch: pytest.MonkeyPatch, directory: str
) -> None:
    with lock(root / directory) as held:
        # The other program ends while the module waits for it.
        clock = SimpleNamespace(monotonic=lambda: 0.0, sleep=lambda _: held.close())
        monkeypatch.setattr(PACKAGES, "time", clock, raising=False)
        result = run_module(PACKAGES, names=[NAME], state="downloaded")
        assert result == {"changed": True, "names": [NAME]}
        assert held.closed
    assert [file.name for file in (root / ARCHIVES).glob("*.deb")] == [
        f"{NAME}_{VERSIONS[0]}_all.deb"
    ]


def test_a_lock_that_stays_is_named_in_the_error(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(PACKAGES, "LOCK_TIMEOUT_S", 0)
    with lock(root / LISTS):
        result = run_module(PACKAGES, names=[NAME], state="downloaded")
    assert f"Could not get lock {root}/{LISTS}/lock" in result["msg"]


@pytest.mark.usefixtures("root")
def test_listing_updates_the_lists_except_in_check_mode() -> None:
    checked = run_module(PACKAGES, check_mode=True, names=[NAME], state="listed")
    assert checked["versions"] == {NAME: []}
    listed = run_module(PACKAGES, names=[NAME], state="listed")
    assert listed == {"changed": False, "versions": {NAME: VERSIONS}}

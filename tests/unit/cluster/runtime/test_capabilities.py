"""Dropped capabilities are not regained by executing another program."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from support.waiting import TIMEOUT_S

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="needs capabilities")
PROGRAM = """
import os, pathlib, sys
from wgmap_cluster.runtime import capabilities
capabilities.drop({pathlib.Path(sys.argv[1]): os.W_OK})
os.makedirs(sys.argv[1])
os.execv("/bin/cat", ["cat", "/proc/self/status"])
"""
NOBODY = 65534
DAC_OVERRIDE = 2


@pytest.mark.parametrize(("owner", "kept"), [(0, 0), (NOBODY, DAC_OVERRIDE)])
def test_root_keeps_only_cap_dac_override_and_only_for_another_users_directory(
    tmp_path: Path, owner: int, kept: int
) -> None:
    home = tmp_path / "home"
    home.mkdir(mode=0o700)
    os.chown(home, owner, owner)
    command = sys.executable, "-c", PROGRAM, "home/lab/state"
    status = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=TIMEOUT_S)
    assert f"CapPrm:\t{kept:016x}" in status

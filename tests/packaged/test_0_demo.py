"""``make demo`` holds on the kernel's WireGuard, and on a machine as slow as the guest."""

import sys
from pathlib import Path

import pytest

from support.lab import execute

TIMEOUT_S = 1800


@pytest.mark.netns
@pytest.mark.timeout(2 * TIMEOUT_S)
def test_every_step_of_the_demo_holds_on_the_kernels_wireguard(tmp_path: Path) -> None:
    demo = sys.executable, "-m", "wgmap_chaos.demo", f"--out={tmp_path}"
    done = execute(*demo, timeout_s=TIMEOUT_S)
    assert done.returncode == 0, done.stdout + done.stderr
    first, *_, last = done.stdout.splitlines()
    assert first.endswith("on the kernel's WireGuard")
    assert last.endswith("make demo KEEP=1")

"""The unmodified PySyncObj still has the defects that our Raft layer works around.

If one of these fails after an upgrade, the library may have fixed that defect: read
docs/internals/replication.md, "Upgrading the library", before anything is removed from the layer.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

TESTS = Path(__file__).resolve().parent.parent
# These are not imported from the program, which creates a directory when it is imported.
DEFECTS = (
    "needless_truncation",
    "unmatched_commit",
    "cleared_journal",
    "in_place_compaction",
    "reused_request_ids",
    "stale_acknowledgement",
    "missing_snapshot",
    "ignored_corruption",
    "lost_callback",
    "blocked_apply",
    "oversized_entry",
    "slow_backtracking",
    "snapshot_rollback",
)


@pytest.mark.drill
@pytest.mark.parametrize("proof", DEFECTS)
def test_unmodified_pysyncobj_still_has_each_known_defect(proof: str, tmp_path: Path) -> None:
    environment = {**os.environ, "PYTHONPATH": str(TESTS), "TMPDIR": str(tmp_path)}
    command = [sys.executable, "-m", "support.processes.pysyncobj_defects", proof]
    done = subprocess.run(
        command, env=environment, capture_output=True, text=True, timeout=50, check=False
    )
    assert done.returncode == 0, f"{proof} did not appear: {done.stderr[-2000:]}"

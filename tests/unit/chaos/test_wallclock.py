"""The wall clock of one process jumps, while other clocks and timeouts are unaffected."""

import json
import os
import subprocess
import sys
import time
from pathlib import Path

import pytest

from wgmap import clock
from wgmap_chaos.faults import wallclock
from wgmap_chaos.faults.wallclock import WallClock
from wgmap_chaos.lab import topology

ROUNDING_S = 0.001  # The clocks of the wall time differ in their resolution.
# For each line of input, this program prints all clocks and the duration of a short wait.
TELLER = """
import datetime, json, sys, threading, time
for line in sys.stdin:
    begun = time.monotonic()
    threading.Event().wait(0.01)
    time.sleep(0.01)
    told = [time.time(), time.clock_gettime(time.CLOCK_REALTIME), time.time_ns() / 1e9,
            datetime.datetime.now(datetime.UTC).timestamp()]
    others = [time.monotonic(), time.clock_gettime(time.CLOCK_BOOTTIME), time.monotonic() - begun]
    print(json.dumps([told, others]), flush=True)
"""


@pytest.mark.parametrize("jump_s", [-400 * 86_400.0, -0.5, 3600.0, 400 * 86_400.0])
def test_the_wall_clock_jumps_immediately_while_monotonic_clocks_are_unaffected(
    tmp_path: Path, jump_s: float
) -> None:
    library = wallclock.build(tmp_path)
    plan = topology.plan(tmp_path, 1, 0)
    (tmp_path / "config").mkdir()
    added = wallclock.environments(library)(plan, plan.servers[0])
    clock = wallclock.of(plan.paths, "ms1")
    with subprocess.Popen(
        [sys.executable, "-c", TELLER],
        env={**os.environ, **added},
        text=True,
        bufsize=1,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    ) as process:
        for wanted in (0.0, jump_s, 0.0):
            clock.jump(wanted)
            wall_before = wall()
            monotonic_before, boot_before = clocks()
            told, (monotonic, boot, waited) = ask(process)
            wall_after = wall()
            monotonic_after, boot_after = clocks()
            for reading in told:
                assert wall_before <= reading - wanted <= wall_after + ROUNDING_S
            assert monotonic_before <= monotonic <= monotonic_after
            assert boot_before <= boot <= boot_after
            assert waited >= 0.02
        assert process.stdin is not None
        process.stdin.close()


def test_the_wall_clock_is_unchanged_without_an_offset_file(tmp_path: Path) -> None:
    library = wallclock.build(tmp_path)
    absent = {"LD_PRELOAD": str(library), "WGMAP_WALL_CLOCK": str(tmp_path / "absent")}
    argv = [sys.executable, "-c", "import time; print(time.time())"]
    before = wall()
    told = subprocess.run(argv, env={**os.environ, **absent}, capture_output=True, check=True)
    assert before <= float(told.stdout) <= wall()


def test_the_clock_of_leases_and_timers_ignores_a_wall_clock_jump(tmp_path: Path) -> None:
    library = wallclock.build(tmp_path)
    jumped = WallClock(tmp_path / "clock")
    jumped.make()
    jumped.jump(3600.0)
    added = {"LD_PRELOAD": str(library), "WGMAP_WALL_CLOCK": str(jumped.path)}
    program = "import time; from wgmap import clock; print(time.time(), clock.now())"
    argv = [sys.executable, "-c", program]
    told = subprocess.run(argv, env={**os.environ, **added}, capture_output=True, check=True)
    its_wall, its_now = map(float, told.stdout.split())
    assert its_wall == pytest.approx(wall() + 3600.0, abs=600.0)
    assert its_now == pytest.approx(clock.now(), abs=600.0)


def test_a_new_offset_file_holds_zero_and_a_jump_is_stored_in_nanoseconds(tmp_path: Path) -> None:
    clock = WallClock(tmp_path / "clock")
    clock.make()
    assert clock.path.read_bytes() == bytes(8)
    clock.jump(-1.5)
    assert int.from_bytes(clock.path.read_bytes(), sys.byteorder, signed=True) == -1_500_000_000


def ask(process: subprocess.Popen[str]) -> tuple[list[float], list[float]]:
    assert process.stdin is not None
    assert process.stdout is not None
    process.stdin.write("\n")
    told, others = json.loads(process.stdout.readline())
    return told, others


def wall() -> float:
    return time.clock_gettime(time.CLOCK_REALTIME)


def clocks() -> tuple[float, float]:
    return time.monotonic(), time.clock_gettime(time.CLOCK_BOOTTIME)

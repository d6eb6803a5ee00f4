"""The messages of an average agent to its map servers: in an hour, and when one of them dies.

Real agents and responders run in the simulator of the tests, so the counts are the same on every
machine. ``bench.sizing`` multiplies them by the prices of ``lookups``. The busiest minute of so
small a fleet includes chance, and so is an upper bound for a large one.
"""

import json
import shutil
import subprocess
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from bench.runner import ROOT, Benchmark, Run
from bench.samples import Sample, Target
from bench.support import previous_release
from bench.unit_costs import BUSIEST_MINUTE, HOUR, MEAN_MINUTE, NO_POLICY, POLICY, PREVIOUS

SIMULATION = Path("tests/support/sim/agents/fleet_load.py")


def measure(run: Run, sources: Path = ROOT, *, has_policy: bool = False) -> Iterator[Sample]:
    """Simulate a fleet with the release in ``sources``, in a process that imports only that."""
    options = run.size({}, short={"hosts": 4, "hour_s": 300}) | {"has_policy": has_policy}
    output = subprocess.check_output(
        [sys.executable, "-P", sources / SIMULATION],
        input=json.dumps(options).encode(),
        env=previous_release.environment(sources),
    )
    for period, counts in json.loads(output).items():
        for kind, count in counts.items():
            yield Sample(period, kind, count, "for each agent")


def measure_previous_release(run: Run) -> Iterator[Sample]:
    """Simulate the same fleet with the agents and responders of the previous release."""
    with previous_release.checked_out(run) as sources:
        shutil.copy(ROOT / SIMULATION, sources / SIMULATION)
        yield from measure(run, sources)


BENCHMARK = Benchmark(
    "An agent's messages in an hour, and after a server's death",
    cases={
        NO_POLICY: measure,
        POLICY: partial(measure, has_policy=True),
        PREVIOUS: measure_previous_release,
    },
    targets=[
        Target.at_most(f"{NO_POLICY}/{HOUR}", "all", 85),
        Target.at_most(f"{POLICY}/{HOUR}", "all", 125),
        Target.at_most(f"{NO_POLICY}/{MEAN_MINUTE}", "all", 0.6),
        Target.at_most(f"{NO_POLICY}/{BUSIEST_MINUTE}", "all", 1.0),
    ],
    only_counts=True,
)

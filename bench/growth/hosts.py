"""The messages of one host to three servers: at a start, in an overload, and while it is idle.

A real agent and real responders run in the simulator of the tests, so the counts are the same on
every machine.
"""

import sys
from collections.abc import Iterator
from statistics import mean

from bench.runner import ROOT, Run
from bench.samples import Sample

sys.path.append(str(ROOT / "tests"))  # The simulator is not installed.

from support.sim.agents.load import HostAndServers, Load

SITUATIONS = {  # each with its number of seeds
    "starts unchanged": (HostAndServers.boot, 20),
    "starts while 9 of 10 are dropped": (HostAndServers.boot_into_overload, 20),
    "idle for an hour": (HostAndServers.idle, 2),
}


def measure(run: Run) -> Iterator[Sample]:
    """Yield one host's mean message counts in each situation, over several seeds."""
    for case, (situation, seeds) in SITUATIONS.items():
        labs = map(HostAndServers, range(run.size(seeds, short=1)))
        loads = [lab.load_of(situation) for lab in labs]
        for metric, counts in zip(Load._fields, zip(*loads, strict=True), strict=True):
            yield Sample(case, metric, mean(counts), "for each host")

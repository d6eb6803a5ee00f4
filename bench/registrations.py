"""The rate and latency of registrations at a cluster of three servers.

Simulated clients register through real control tunnels, at the leader and at a follower. Each
sends its next registration as soon as it is its turn, with a fixed number in flight.
"""

from collections.abc import Iterator
from functools import partial

from bench.runner import Benchmark, Run
from bench.samples import Sample, quantile
from bench.support.clients import simulated_clients
from bench.support.clients.fleet import Change, Fleet
from bench.support.usage import Meter

# With fewer clients, the limit of 50 registrations per second and peer would be measured.
CLIENTS = 1200


def measure(change: Change, run: Run) -> Iterator[Sample]:
    """Measure one kind of registration with different numbers in flight."""
    seconds = run.size(1.5, short=0.3)
    with run.lab(agents=0) as lab, simulated_clients(run, lab) as fleet:
        fleet.add(run.size(CLIENTS, short=20))
        leader = lab.wait_until_healthy()
        follower = next(name for name in lab.server_names if name != leader)
        for server in (leader, follower):  # The handshakes are not to be measured.
            fleet.call(Fleet.keep_registering, server, Change.NONE, 16, 2 * seconds)
        groups = {
            f"all {role}s": [pid for name in lab.server_names for pid in lab.pids(name, (role,))]
            for role in ("replica", "responder")
        }
        groups["the clients"] = [fleet.pid]  # They share the cores, and so may limit the rate.
        for window in run.size((1, 16, 64, 1024) * 3, short=(4,)):
            for role, server in (("leader", leader), ("follower", follower)):
                case = f"{window:,} in flight/{role}"
                meter = Meter(groups)
                latencies, rate = fleet.call(
                    Fleet.keep_registering, server, change, window, seconds
                )
                for name in groups:
                    each_us = 1e6 * meter.cpu_s(name) / len(latencies)
                    yield Sample(case, f"time of {name}", each_us, "µs each")
                yield Sample(case, "rate", rate, "per second")
                yield Sample(case, "median latency", quantile(latencies, 0.5), "ms")
                yield Sample(case, "99th percentile", quantile(latencies, 0.99), "ms")


BENCHMARK = Benchmark(
    "Registrations at a cluster of three servers",
    cases={
        "renewed": partial(measure, Change.NONE),
        "committed": partial(measure, Change.NONCE),
        "changed": partial(measure, Change.WEIGHT),
    },
    takes_responders=True,
)

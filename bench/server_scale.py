"""One real map server with up to 10,000 control tunnels, all from simulated clients."""

import time
from collections.abc import Iterator

from bench.runner import Benchmark, Run
from bench.samples import Sample, quantile
from bench.support.clients import FleetProcess, simulated_clients
from bench.support.clients.client import Change
from bench.support.clients.fleet import Fleet
from bench.support.usage import Meter


def grow(run: Run, fleet: FleetProcess) -> Iterator[int]:
    """Grow a fleet of idle agents in steps, and yield its size after each."""
    for size in run.size((10, 1000, 10_000), short=(10,)):
        fleet.add(size - fleet.size)
        fleet.call(Fleet.start_idling)
        yield size


def measure_idle(run: Run) -> Iterator[Sample]:
    """Measure the cost of agents that only renew their registrations and send keepalives."""
    seconds = run.size(60.0, short=1.0)
    with run.lab(servers=1, agents=0) as lab, simulated_clients(run, lab) as fleet:
        [server] = lab.file.servers
        groups = {role: [pid] for role, pid in server.pids.items()}
        groups["wireguard-go"] = [server.wireguard[server.control_interface]]
        for size in grow(run, fleet):
            case = f"{size:,} agents"
            time.sleep(seconds / 3)  # The server finishes the work of the enrolments.
            meter = Meter(groups)
            received_bytes = fleet.call(Fleet.count_received_bytes, seconds)
            for name in groups:
                yield Sample(case, f"{name} load", meter.cpu_percent(name), "% of a core")
                yield Sample(case, f"{name} memory", meter.memory_mb(name), "MB")
            yield Sample(case, "outgoing traffic", 8 * received_bytes / seconds / 1e6, "Mbit/s")


def measure_moves(run: Run) -> Iterator[Sample]:
    """Measure how soon a new address is acknowledged.

    The server first reads all peers of its WireGuard device, to see that the control tunnel really
    comes from that address.
    """
    seconds = run.size(5.0, short=0.5)
    with run.lab(servers=1, agents=0) as lab, simulated_clients(run, lab) as fleet:
        [server] = lab.server_names
        for size in grow(run, fleet):
            for window in (1, 64):
                case = f"{window} in flight/{size:,} agents"
                latencies, rate = fleet.call(
                    Fleet.keep_registering, server, Change.ADDRESS, window, seconds
                )
                yield Sample(case, "rate", rate, "per second")
                yield Sample(case, "median latency", quantile(latencies, 0.5), "ms")
                yield Sample(case, "99th percentile", quantile(latencies, 0.99), "ms")


BENCHMARK = Benchmark(
    "One server with up to 10,000 agents",
    cases={"idle": measure_idle, "moves": measure_moves},
)

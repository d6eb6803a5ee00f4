"""The CPU time of the busiest of several responders, compared with that of a single one.

Three whole servers, with one, two and four responders, take turns at the same batches of messages
from ordinary hosts in many tenants. The busiest responder decides how much a server can do, and all
together how many cores it uses. ``bench.sizing`` computes with both ratios.

CPU time needs no free core for each process. But the servers have no tunnels, and the benchmark
does not show that a machine with enough cores reaches the rate which these times promise.
"""

import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack

import psutil

from bench.lookups import hosts
from bench.lookups.batches import BATCH, exchange, liveness_probe, start_server
from bench.lookups.fleet import FIRST_PORT, Fleet, Request, network
from bench.runner import Benchmark, Run
from bench.samples import Sample, Target
from bench.sizing import RESPONDER_COUNTS
from bench.support.usage import cpu_s


def measure(run: Run) -> Iterator[Sample]:
    """Measure each kind of message at each server in turn, after a round that warms the caches."""
    size = run.size(2000, short=400)
    count = run.size(2000, short=BATCH)
    everybody = hosts.all_hosts(size)
    rng = random.Random(1)
    kinds: dict[str, Callable[[Fleet], Request]] = {
        "contact": lambda fleet: fleet.lookup(is_contact=True),
        "lookup": lambda fleet: fleet.lookup(is_contact=False),
        "sign of life": lambda fleet: liveness_probe(fleet, rng.choice(everybody), rng),
    }
    with network(run) as udp, ExitStack() as stack:
        servers = []
        for port, responders in enumerate(RESPONDER_COUNTS, FIRST_PORT):
            server = start_server(run, udp, size, port=port, responders=responders)
            supervisor, fleet = stack.enter_context(server)
            processes = _responders_of(supervisor)
            run.prioritize(pids=[process.pid for process in processes])
            exchange(fleet, [create(fleet) for create in kinds.values() for _ in range(count)])
            servers.append((fleet, processes))
        for _ in range(run.size(5, short=1)):
            for kind, create in kinds.items():
                for fleet, processes in servers:
                    requests = [create(fleet) for _ in range(count)]
                    yield from _time(kind, fleet, requests, processes)


def _responders_of(supervisor: int) -> list[psutil.Process]:
    children = psutil.Process(supervisor).children()
    return [child for child in children if "wgmap_cluster.responder" in child.cmdline()]


def _time(
    kind: str, fleet: Fleet, requests: Sequence[Request], responders: Sequence[psutil.Process]
) -> Iterator[Sample]:
    before_s = {process: cpu_s(process) for process in responders}
    exchange(fleet, requests)
    used_us = [1e6 * (cpu_s(process) - before_s[process]) / len(requests) for process in responders]
    case = f"{kind}/{len(responders)}"
    yield Sample(case, "time of the busiest", max(used_us), "µs")
    yield Sample(case, "time of all", sum(used_us), "µs")


BENCHMARK = Benchmark(
    "CPU time of one, two and four responders for the same messages",
    cases={"batches": measure},
    targets=[
        Target(f"batches/{kind}/4", f"batches/{kind}/1", "time of the busiest", 0.6)
        for kind in ("contact", "lookup")
    ],
)

"""The CPU time of the busiest of several responders, compared with that of a single one.

Three whole servers, with one, two and four responders, take turns at the same batches of messages
from ordinary hosts in many tenants. The busiest responder decides how much a server can do, and all
together how many cores it uses. ``bench.sizing`` computes with both ratios.

CPU time needs no free core for each process. But the servers have no tunnels, and the benchmark
does not show that a machine with enough cores reaches the rate which these times promise.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from itertools import cycle, islice

import psutil

from bench.lookups import hosts
from bench.lookups.fleet import BATCH, FIRST_PORT, Fleet, Request, network
from bench.lookups.moves import start_server
from bench.runner import Benchmark, Run
from bench.samples import Sample, Target
from bench.sizing import RESPONDER_COUNTS
from bench.support.usage import Stopwatch

KINDS = {"contact": Fleet.contact, "lookup": Fleet.lookup, "check": Fleet.check}


def measure(run: Run) -> Iterator[Sample]:
    """Measure each kind of message at each server in turn, after a round that warms the caches."""
    size = run.size(2000, short=400)
    count = run.size(2000, short=BATCH)
    senders = cycle(hosts.shuffled(size))
    with network(run) as sockets, ExitStack() as stack:
        servers = []
        for port, responders in enumerate(RESPONDER_COUNTS, FIRST_PORT):
            server = start_server(run, sockets, size, port=port, responders=responders)
            supervisor, fleet = stack.enter_context(server)
            pids = _responders_of(supervisor)
            run.prioritize(pids=pids)
            for create in KINDS.values():
                fleet.exchange(create(fleet, host) for host in hosts.shuffled(size))
            servers.append((fleet, pids))
        for _ in range(run.size(5, short=1)):
            for kind, create in KINDS.items():
                some = list(islice(senders, count))
                for fleet, pids in servers:
                    yield from _time(kind, fleet, [create(fleet, host) for host in some], pids)


def _responders_of(supervisor: int) -> list[int]:
    children = psutil.Process(supervisor).children()
    return [child.pid for child in children if "wgmap_cluster.responder" in child.cmdline()]


def _time(
    kind: str, fleet: Fleet, requests: Sequence[Request], responders: Sequence[int]
) -> Iterator[Sample]:
    stopwatches = [Stopwatch(pid) for pid in responders]
    fleet.exchange(requests)
    used_us = [stopwatch.cpu_us() / len(requests) for stopwatch in stopwatches]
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

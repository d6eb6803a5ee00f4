"""The work that one real server completes, from half to five times its capacity.

Hosts without tunnels (``support.population``) offer changed registrations and first contacts,
and repeat them as real agents do. The responder gets only a part of a core, so that one process can
overload it. Its capacity is the best rate that it reaches while the load rises in small steps.
"""

from collections.abc import Iterator
from statistics import median

from bench.runner import Benchmark, Run
from bench.samples import LOST, Sample, Target
from bench.support.cpu_quota import cpu_quota
from bench.support.population import TIMEOUT_S, Population
from bench.support.population.load import CONTACTS, OFFERED, PROMPT_CONTACTS, REGISTRATIONS
from bench.support.processes import Remote
from bench.support.unprotected_server import child_pids, enrol, server_and_crowd
from bench.support.usage import Meter
from wgmap_agent.core.settings import Settings
from wgmap_chaos.lab.errors import LabError

HOSTS = 4_000
RESPONDER_SHARE = 0.15  # of a core
LOADS = (0.5, 1, 2, 3, 5)  # times the capacity
FIRST_RATE = 50.0  # operations per second, in the search for the capacity
RATE_FACTOR = 1.25
SEARCH_STEP_S = 2.0
SATURATED = 0.75  # The search ends when less than this part of the offered rate is completed.
RECOVERY_S = 8.0
WARM_UP_S = Settings().lookup_timeout_s  # Only then do the repeats have their full rate.
SAMPLE_S = 3.0
SAMPLES = 3
MIN_PART_OF_BEST = 0.7
COST = "time per completed operation"


def measure(run: Run) -> Iterator[Sample]:
    """Start the hosts, limit the responder, find its capacity, and raise the load in steps."""
    size = run.size(HOSTS, short=200)
    with server_and_crowd(run) as (server, crowd), server.running() as supervisor:
        server.wait_until_ready()
        pids = child_pids(supervisor)
        run.prioritize(pids=[crowd.pid, *pids.values()])
        enrol(crowd, server.admin_socket, size)
        crowd.call(Population.boot_all)
        crowd.call(Population.watch_return, TIMEOUT_S)
        crowd.call(Population.settle)
        crowd.call(Population.spread_timers)
        with cpu_quota(pids["responder"], RESPONDER_SHARE):
            capacity = find_capacity(run, crowd)
        yield Sample("capacity", "rate", capacity, "per second")
        # The search ends in an overload, whose backlog must not reach into the first step.
        crowd.call(Population.offer_at_rate, 0.0)
        crowd.call(Population.watch_load, run.size(RECOVERY_S, short=0.1))
        with cpu_quota(pids["responder"], RESPONDER_SHARE):
            costs_ms = []
            for load in LOADS:
                crowd.call(Population.offer_at_rate, load * capacity)
                samples = list(measure_step(run, f"{load:g} times", crowd, pids["responder"]))
                costs_ms.append(median(each.value for each in samples if each.metric == COST))
                yield from samples
            yield Sample("best", COST, min(1e3 / capacity, *costs_ms), "ms")


def find_capacity(run: Run, crowd: Remote[Population]) -> float:
    """Raise the load until the server falls behind, and return its best rate. Raises LabError."""
    capacity = 0.0
    rate = FIRST_RATE
    steps_behind = 0
    while steps_behind < 2:  # One step may have met a stall of the machine.
        crowd.call(Population.offer_at_rate, rate)
        rates, _ = crowd.call(Population.watch_load, run.size(SEARCH_STEP_S, short=0.2))
        completed = rates[REGISTRATIONS] + rates[CONTACTS]
        capacity = max(capacity, completed)
        steps_behind = steps_behind + 1 if completed < SATURATED * rate else 0
        rate *= RATE_FACTOR
    if not capacity:
        raise LabError("the server completes no operation, even without an overload")
    return capacity


def measure_step(
    run: Run, case: str, crowd: Remote[Population], responder: int
) -> Iterator[Sample]:
    """Wait until the present load has its full effect, and measure the rates."""
    crowd.call(Population.watch_load, run.size(WARM_UP_S, short=0.1))
    for _ in range(run.size(SAMPLES, short=1)):
        meter = Meter({"responder": [responder]})
        rates, lag_s = crowd.call(Population.watch_load, run.size(SAMPLE_S, short=0.3))
        completed = rates[REGISTRATIONS] + rates[CONTACTS]
        yield Sample(case, "completed", completed, "operations per second")
        for name in (OFFERED, REGISTRATIONS, CONTACTS, PROMPT_CONTACTS):
            yield Sample(case, name, rates[name], "operations per second")
        yield Sample(case, COST, 1e3 / completed if completed else LOST, "ms")
        yield Sample(case, "messages", rates["messages"], "per second")
        yield Sample(case, "responder load", meter.cpu_percent("responder"), "% of a core")
        yield Sample(case, "lag of the agents' timers", lag_s, "s")


BENCHMARK = Benchmark(
    "Completed work at up to five times a server's capacity",
    cases={"load": measure},
    targets=[Target(f"load/{LOADS[-1]} times", "load/best", COST, 1 / MIN_PART_OF_BEST)],
    x_metric=OFFERED,
)

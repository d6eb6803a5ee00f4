"""One real map server with tens of thousands of control tunnels, or 100,000 peers without any.

The agents are simulated (``support.population``), on the machine of the server. They come all
at once: when they start for the first time, when they start again after a power cut, and when the
server returns from a long outage. In between, some start from an orderly queue, whose rate is all
that ``sizing.return_s`` knows of the machine.

In the case ``sizing`` the agents have peers and make contacts. The variable WGMAP_BENCH_HOSTS sets
a smaller size for it.
"""

import asyncio
import os
import time
import tomllib
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from typing import TypeAlias

from bench import sizing, unit_costs
from bench.runner import HOSTS_VARIABLE, Benchmark, Run
from bench.samples import LOST, Sample, Target, quantile
from bench.support.clients import create_host
from bench.support.population import Population, Return, Traffic
from bench.support.processes import Remote, remote
from bench.support.unprotected_server import UnprotectedServer, child_pids, enrol, server_and_crowd
from bench.support.usage import Meter
from wgmap.protocol.cluster_key import ClusterKey
from wgmap_chaos.faults.servers import power_off, process_killed
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.observation import SERVER_ROLES
from wgmap_chaos.lab.waiting import Deadline
from wgmap_chaos.workloads import client_host, nat_paths
from wgmap_chaos.workloads.flow import Flow
from wgmap_cluster.replica.__main__ import ENDPOINTS_FILE
from wgmap_cluster.responder.service import NOTE_EVERY_S

SMALL = 1_000  # tunnels, for comparison
LARGE = 30_000  # that come at once; the process that plays them lags already
LARGEST = 50_000  # that start in a queue, and are idle; wireguard-go holds 65,536 peers
WITH_PEERS = int(os.environ.get(HOSTS_VARIABLE, LARGEST))  # in whole tenants of 100
PEERS = 100_000  # without tunnels
REGION = 25_000  # likewise, in the case that has only the power cut
QUEUED = 2_000  # agents from which the orderly rate is measured
HOSTS_START = "all hosts start"
POWER_RETURNS = "the power returns"
SERVER_RETURNS = "the server returns"
OWN_LOAD = "load without WireGuard"
CORE = "% of a core"
RETURN_TIMEOUT_S = 900.0  # above the model's time on a slow machine, which is the target
FLOW_RATE = 20.0  # packets per second between the real agents


Pids: TypeAlias = Mapping[str, int | None]  # of a server's processes, by role


def start_hosts(crowd: Remote[Population]) -> Return:
    """Start all agents at once, and wait until they are registered."""
    crowd.call(Population.boot_all)
    return crowd.call(Population.watch_return, RETURN_TIMEOUT_S)


def measure_idle(
    crowd: Remote[Population], size: int, pids: Pids, seconds: float
) -> Iterator[Sample]:
    """Measure a server's load from idle agents, which only send checks and rekey."""
    case = f"idle/{size:,} agents"
    crowd.call(Population.spread_timers)
    meter = Meter({name: [pid] for name, pid in pids.items()})
    received_bytes = crowd.call(Population.count_received_bytes, seconds)
    for name in pids:
        yield Sample(case, f"{name} load", meter.cpu_percent(name), CORE)
        yield Sample(case, f"{name} memory", meter.memory_mb(name), "MB")
    yield Sample(case, "outgoing traffic", 8 * received_bytes / seconds / 1e6, "Mbit/s")


def measure_moves(crowd: Remote[Population], size: int, seconds: float) -> Iterator[Sample]:
    """Measure the time from a change of address, through the probe, to the acknowledgement."""
    case = f"move/{size:,} agents"
    latencies = crowd.call(Population.move_in_turn, seconds)
    yield Sample(case, "median latency", quantile(latencies, 0.5), "ms")
    yield Sample(case, "99th percentile", quantile(latencies, 0.99), "ms")


def measure_queue(
    crowd: Remote[Population], case: str, start: int, stop: int, pids: Pids
) -> list[Sample]:
    """Start a slice of the agents from a queue; return their rate, and then the processes' loads.

    If the simulated agents are the busiest process, the rate is theirs and not the server's.
    """
    meter = Meter({name: [pid] for name, pid in pids.items()} | {"simulated agents": [crowd.pid]})
    rate = crowd.call(Population.boot_in_queue, start, stop)
    loads = [Sample(case, f"{name} load", meter.cpu_percent(name), CORE) for name in meter.groups]
    return [Sample(case, "rate", rate, "per second"), *loads]


def measure_model(run: Run, crowd: Remote[Population], size: int, pids: Pids) -> Iterator[Sample]:
    """Measure the rate of queued agent starts, and yield the model's time for all to register."""
    rate, *loads = measure_queue(crowd, "queue", 0, run.size(QUEUED, short=size), pids)
    yield from (rate, *loads)
    yield Sample("model", "all registered", sizing.return_s(size, rate.value), "s")


def describe_return(case: str, course: Return, pids: Pids) -> Iterator[Sample]:
    """Yield the samples of a mass reconnection. Raises LabError if it did not complete."""
    size = len(course.times_s)
    yield Sample(case, "all registered", course.times_s[-1], "s")
    yield Sample(case, "99 % registered", quantile(course.times_s, 0.99), "s")
    yield Sample(case, "half registered", quantile(course.times_s, 0.5), "s")
    for name, count in sorted(course.counters.items()):
        yield Sample(case, name, count / size, "for each agent")
    yield Sample(case, "lag of the agents' timers", course.max_lag_s, "s")
    meter = Meter({name: [pid] for name, pid in pids.items()})
    for name in pids:
        yield Sample(case, f"{name} peak memory", meter.peak_memory_mb(name), "MB")
    if missing := course.times_s.count(LOST):
        raise LabError(f"{case}: {missing} of {size} agents are still not registered")


# ------------------------------------------------------------------------------------ with tunnels


def measure_tunnels(run: Run) -> Iterator[Sample]:
    """Measure a small fleet and then a large one, beside two real agents with a direct tunnel."""
    small, size, largest = run.size((SMALL, LARGE, LARGEST), short=(10, 30, 40))
    move_s = run.size(5.0, short=0.3)
    with _lab_and_crowd(run) as (lab, crowd):
        [server] = lab.file.servers
        enrol(crowd, server.admin_socket, small)
        crowd.call(Population.boot_in_queue, 0, small)
        yield from measure_idle(crowd, small, _lab_pids(lab), run.size(15.0, short=0.3))
        yield from measure_moves(crowd, small, move_s)
        enrol(crowd, server.admin_socket, size)
        yield Sample("allowed", "lost in a tunnel", 0, "packets")
        yield from _beside_a_flow(lab, HOSTS_START, partial(start_hosts, crowd))
        yield from measure_idle(crowd, size, _lab_pids(lab), run.size(30.0, short=0.3))
        yield from measure_moves(crowd, size, move_s)
        yield from measure_model(run, crowd, size, _lab_pids(lab))
        asyncio.run(_save_endpoints(lab, size))
        yield from _beside_a_flow(lab, SERVER_RETURNS, partial(_reboot, run, lab, crowd))
        enrol(crowd, server.admin_socket, largest)
        crowd.call(Population.boot_in_queue, size, largest)
        yield from measure_idle(crowd, largest, _lab_pids(lab), run.size(20.0, short=0.3))


def measure_sizing(run: Run) -> Iterator[Sample]:
    """Measure two fleets of average agents for ``sizing``, and the rate of their orderly start.

    Each is compared with the load that the published prices give for its messages.
    """
    with _lab_and_crowd(run) as (lab, crowd):
        [server] = lab.file.servers
        started = 0
        base_percent = None
        for size in run.size((SMALL, WITH_PEERS), short=(100, 200)):
            pids = _lab_pids(lab)
            enrol(crowd, server.admin_socket, size)
            yield from measure_queue(crowd, f"queue/{size:,} agents", started, size, pids)
            crowd.call(Population.meet_peers, started, size)
            started = size
            crowd.call(Population.settle)
            crowd.call(Population.spread_timers)
            meter = Meter({name: [pid] for name, pid in pids.items()})
            traffic = crowd.call(Population.make_contacts, run.size(60.0, short=1.0))
            percent = {name: meter.cpu_percent(name) for name in pids}
            own_percent = sum(percent[name] for name in sizing.SERVER_PROCESSES)
            fleet_percent = _computed_percent(size, traffic)
            if base_percent is None:  # The processes' timers cost the same with any fleet.
                base_percent = own_percent - fleet_percent
            yield Sample(f"{size:,} agents/computed", OWN_LOAD, base_percent + fleet_percent, CORE)
            case = f"{size:,} agents/measured"
            yield Sample(case, OWN_LOAD, own_percent, CORE)
            for name in pids:
                yield Sample(case, f"{name} load", percent[name], CORE)
                yield Sample(case, f"{name} memory", meter.memory_mb(name), "MB")
            yield Sample(case, "agents with peers", size, "agents")
            yield Sample(case, "peers", traffic.peers, "for each agent")
            yield Sample(case, "messages", sum(traffic.per_s.values()), "per second")
            yield Sample(case, "lag of the agents' timers", traffic.max_lag_s, "s")


def _computed_percent(size: int, traffic: Traffic) -> float:
    """Return the load that the sizing gives for a fleet's messages and presence; 100 is a core."""
    work_cores = unit_costs.work_us(traffic.per_s, unit_costs.prices()) / 1e6
    responder_cores = unit_costs.cores_in_use(work_cores, sum(traffic.per_s.values()))
    return 100 * (responder_cores + sizing.presence_cores(size))


@contextmanager
def _lab_and_crowd(run: Run) -> Iterator[tuple[Lab, Remote[Population]]]:
    """Provide a lab with one server and two real agents, and an empty set of simulated agents."""
    with run.lab(servers=1, agents=2) as lab:
        endpoint = client_host.server_endpoint(lab.file.servers[0])
        create = partial(Population.with_tunnels, create_host(lab), endpoint, _cluster_key(lab))
        with remote(create) as crowd:
            run.prioritize(pids=[crowd.pid])
            yield lab, crowd


def _cluster_key(lab: Lab) -> ClusterKey:
    """Return the key with which hosts search for the servers."""
    identity = tomllib.loads((lab.file.agents[0].state_dir / "identity.toml").read_text())
    return ClusterKey.parse(identity["control"]["cluster_key"])


def _beside_a_flow(lab: Lab, case: str, action: Callable[[], Return]) -> Iterator[Sample]:
    """Measure a mass reconnection while the lab's two agents use a direct tunnel."""
    sender, receiver = lab.file.agents
    lab.ping(sender, receiver)
    flow = Flow(sender.netns, receiver.netns, receiver.eids[0], rate=FLOW_RATE, linger_s=5.0)

    async def run_both() -> Return:
        await nat_paths.wait_for_path(sender, receiver, "direct")
        async with flow:
            return await asyncio.to_thread(action)

    course = asyncio.run(run_both())
    yield Sample(case, "sent in a tunnel", len(flow.record.sent), "packets")
    yield Sample(case, "lost in a tunnel", len(flow.record.lost), "packets")
    yield from describe_return(case, course, _lab_pids(lab))


def _reboot(run: Run, lab: Lab, crowd: Remote[Population]) -> Return:
    """Switch the server off and on. The time counts from the start of its first process."""
    [name] = lab.server_names
    asyncio.run(power_off(lab, name))
    crowd.call(Population.skip_outage)
    with ThreadPoolExecutor() as pool:
        course = pool.submit(crowd.call, Population.watch_return, RETURN_TIMEOUT_S)
        start = pool.submit(lab.start_servers)
        # The supervisor's children inherit its priority.
        run.prioritize(pids=Deadline(30.0).wait(partial(lab.pids, name), lambda: f"{name} runs"))
        start.result()
        run.prioritize(lab)
        return course.result()


async def _save_endpoints(lab: Lab, count: int) -> None:
    """Make sure that the server has saved all agents' endpoints, as it has after some minutes."""
    [server] = lab.file.servers
    path = server.state_dir / ENDPOINTS_FILE

    def are_saved() -> bool:
        return path.exists() and path.read_text().count("\n") >= count

    if not are_saved():
        async with process_killed(lab, server.name, "replica"):  # A new one saves them first.
            pass
        await asyncio.to_thread(Deadline(120.0).wait, are_saved, lambda: "endpoints are saved", 1.0)


def _lab_pids(lab: Lab) -> dict[str, int | None]:
    [server] = lab.file.servers
    pids = {role: lab.role_pid(server.name, role) for role in SERVER_ROLES}
    if pid := server.wireguard[server.control_interface]:  # The kernel's WireGuard has no process.
        pids["wireguard-go"] = pid
    return pids


# --------------------------------------------------------------------------------- without tunnels


def measure_peers(run: Run) -> Iterator[Sample]:
    """Measure a server with ``insecure_listen`` and more peers than wireguard-go can hold."""
    size = run.size(PEERS, short=30)
    with server_and_crowd(run) as (server, crowd):
        with server.running() as supervisor:
            yield from _start_twice(run, server, supervisor, crowd, size)
            yield from measure_idle(crowd, size, child_pids(supervisor), run.size(10.0, short=0.3))
            yield from measure_model(run, crowd, size, child_pids(supervisor))
        crowd.call(Population.skip_outage)
        with server.running() as supervisor:
            course = crowd.call(Population.watch_return, RETURN_TIMEOUT_S)
            yield from describe_return(SERVER_RETURNS, course, child_pids(supervisor))


def measure_power_cut(run: Run) -> Iterator[Sample]:
    """Measure only the first start of a region's hosts and their restart, without tunnels."""
    with server_and_crowd(run) as (server, crowd), server.running() as supervisor:
        yield from _start_twice(run, server, supervisor, crowd, run.size(REGION, short=130))


def _start_twice(
    run: Run, server: UnprotectedServer, supervisor: int, crowd: Remote[Population], size: int
) -> Iterator[Sample]:
    """Start new hosts at once. When they have settled, start them again with their addresses."""
    server.wait_until_ready()
    pids = child_pids(supervisor)
    run.prioritize(pids=[crowd.pid, *pids.values()])
    enrol(crowd, server.admin_socket, size)
    proposed_before = 0
    for case in (HOSTS_START, POWER_RETURNS):
        course = start_hosts(crowd)
        yield from describe_return(case, course, pids)
        settling_s = crowd.call(Population.settle)
        yield Sample(case, "all settled", course.times_s[-1] + settling_s, "s")
        time.sleep(1.5 * NOTE_EVERY_S)
        counters = server.responder_counters()
        # A proposal that has timed out at the responder is usually committed all the same.
        proposed = counters["registration.committed"] + counters["registration.not_committed"]
        per_agent = (proposed - proposed_before) / size
        yield Sample(case, "registrations in the log", per_agent, "for each agent")
        proposed_before = proposed


def _targets() -> Iterator[Target]:
    for case in (HOSTS_START, SERVER_RETURNS):
        yield Target(f"tunnels/{case}", "tunnels/model", "all registered", 1)
        yield Target(f"tunnels/{case}", "tunnels/allowed", "lost in a tunnel", 1)
        yield Target(f"peers/{case}", "peers/model", "all registered", 1)
    yield Target(f"peers/{POWER_RETURNS}", "peers/model", "all registered", 1)
    fleet = f"sizing/{WITH_PEERS:,} agents"
    yield Target(f"{fleet}/measured", f"{fleet}/computed", OWN_LOAD, 1.5)
    moves = "tunnels/move"
    yield Target(f"{moves}/{LARGE:,} agents", f"{moves}/{SMALL:,} agents", "median latency", 1.5)


BENCHMARK = Benchmark(
    "One server with 50,000 tunnels, or 100,000 peers",
    cases={
        "tunnels": measure_tunnels,
        "peers": measure_peers,
        "power cut": measure_power_cut,
        "sizing": measure_sizing,
    },
    targets=list(_targets()),
)

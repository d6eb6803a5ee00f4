"""The two engines of the replicated log: the embedded one, and three members of etcd.

Simulated clients register at three servers through real control tunnels. etcd has its default
timing, and shares the cores and the disk with them.
"""

import asyncio
from collections.abc import Iterator

from bench.failover import kill_and_watch, longest_pause_s, watch, watching_clients
from bench.runner import Benchmark, Run
from bench.samples import Sample, Target
from bench.support.clients import FleetProcess, simulated_clients
from bench.support.clients.fleet import Change, Fleet
from bench.support.usage import Meter
from wgmap.clock import now
from wgmap_chaos.faults import etcd
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.topology import Engine

IN_FLIGHT = 64
CLIENTS = 256  # Each may register 50 times a second.
MIN_RATE_RATIO = 0.7
ELECTION_TIMEOUT_MS = 1000.0  # etcd's default


def measure_registrations(run: Run) -> Iterator[Sample]:
    """Commit registrations at each server in turn and then at all, with each engine."""
    seconds = run.size(1.5, short=0.3)
    for engine in (Engine.EMBEDDED, Engine.ETCD):
        with run.lab(agents=0, engine=engine) as lab, simulated_clients(run, lab) as fleet:
            fleet.add(run.size(CLIENTS, short=20))
            for name in lab.server_names:  # The handshakes are not to be measured.
                fleet.call(Fleet.keep_registering, name, Change.NONE, 16, seconds)
            groups = {
                "replicas": [server.pids["replica"] for server in lab.file.servers],
                "etcd": [member.pid for member in lab.etcd.members] if lab.file.etcd else [],
            }
            run.prioritize(lab)
            for server in run.size(2, short=1) * [*lab.server_names, None]:
                case = engine.value if server else f"{engine.value}, all servers"
                meter = Meter(groups)
                latencies, rate = fleet.call(
                    Fleet.keep_registering, server, Change.NONCE, IN_FLIGHT, seconds
                )
                yield Sample(case, "time per registration", 1e6 / rate, "µs")
                for name in groups:
                    each_us = 1e6 * meter.cpu_s(name) / len(latencies)
                    yield Sample(case, f"time of {name}", each_us, "µs each")


def measure_leading_server(run: Run) -> Iterator[Sample]:
    """Kill the map server that leads, while simulated clients keep registering at all servers."""
    for engine in Engine:
        with run.lab(agents=0, engine=engine) as lab, watching_clients(run, lab) as fleet:
            for _ in range(run.size(3, short=1)):
                leader = lab.wait_until_healthy()
                run.prioritize(lab)
                pause_s = asyncio.run(kill_and_watch(run, lab, fleet, [leader]))["registrations"]
                yield Sample(engine.value, "pause in registrations", 1e3 * pause_s, "ms")


def measure_election(run: Run) -> Iterator[Sample]:
    """Kill etcd's leader, while simulated clients keep registering at all servers."""
    yield Sample("election timeout", "pause in registrations", ELECTION_TIMEOUT_MS, "ms")
    with run.lab(agents=0, engine=Engine.ETCD) as lab, watching_clients(run, lab) as fleet:
        for _ in range(run.size(3, short=1)):
            lab.wait_until_healthy()
            run.prioritize(lab)
            pauses = asyncio.run(_kill_leader_and_watch(lab, fleet))
            for service, pause_s in pauses.items():
                yield Sample("leader killed", f"pause in {service}", 1e3 * pause_s, "ms")


async def _kill_leader_and_watch(lab: Lab, fleet: FleetProcess) -> dict[str, float]:
    """Return the longest pause of each service in seconds. The member returns only afterwards."""
    leader = lab.etcd.leader()
    watching = asyncio.create_task(asyncio.to_thread(fleet.call, watch, 6.0))
    await asyncio.sleep(1.0)
    killed_at = now()
    async with etcd.killed(lab, [leader]):
        answers, ended_at = await watching
    return {
        service: longest_pause_s(times, killed_at, ended_at) for service, times in answers.items()
    }


BENCHMARK = Benchmark(
    "The embedded log and etcd",
    cases={
        "registrations": measure_registrations,
        "election": measure_election,
        "leading server": measure_leading_server,
    },
    targets=[
        Target(
            "registrations/etcd",
            "registrations/embedded",
            "time per registration",
            1 / MIN_RATE_RATIO,
        ),
        Target(
            "election/leader killed", "election/election timeout", "pause in registrations", 3.0
        ),
    ],
    takes_responders=True,
)

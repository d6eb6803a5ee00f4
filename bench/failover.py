"""The effect of failing servers on lookups, registrations and first packets.

The cluster has three servers, and the underlay a one-way delay of 20 ms.
"""

import asyncio
import itertools
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager
from typing import TypeAlias

from bench.runner import Benchmark, Run
from bench.samples import Sample, Target, first_reply_sample
from bench.support.clients import FleetProcess, simulated_clients
from bench.support.clients.fleet import Fleet
from wgmap.clock import now
from wgmap.identifiers import DEFAULT_TENANT, TenantId
from wgmap_chaos.crowd.events import Answer
from wgmap_chaos.crowd.host import Host
from wgmap_chaos.faults import networks, servers
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.workloads import client_host
from wgmap_chaos.workloads.first_packet import cold_pings_ms

DELAY_MS = 20
PERIOD_S = 0.02  # between two requests of a client
RETRY_S = 0.1  # of a registration; an agent's backoff would lengthen the pause
Fault: TypeAlias = Callable[[Lab, str], AbstractAsyncContextManager[object]]


def measure_pauses(run: Run) -> Iterator[Sample]:
    """Kill servers and start them again, while simulated clients keep asking all of them.

    A pause is the longest time without an answer from any server, because an agent asks the other
    servers too.
    """
    with (
        run.lab(agents=0, delay_ms=DELAY_MS) as lab,
        watching_clients(run, lab) as fleet,
    ):
        for _ in range(run.size(3, short=1)):
            for case in ("nobody", "a follower", "the leader", "a majority"):
                victims = choose_victims(lab, case)
                run.prioritize(lab)
                pauses = asyncio.run(kill_and_watch(run, lab, fleet, victims))
                for service, pause_s in pauses.items():
                    yield Sample(case, f"pause in {service}", 1e3 * pause_s, "ms")


@contextmanager
def watching_clients(run: Run, lab: Lab) -> Iterator[FleetProcess]:
    """Provide the clients for ``watch``: one that looks up, and one to register at each server."""
    tenant = DEFAULT_TENANT
    if run.responders > 1:  # The default tenant's messages would never leave the first responder.
        [tenant] = map(TenantId, asyncio.run(client_host.add_tenants(lab, 1)))
    with simulated_clients(run, lab, RETRY_S) as fleet:
        fleet.add(1 + len(lab.server_names), tenant)
        fleet.call(watch, 1.0)  # The handshakes with all servers are not to be measured.
        yield fleet


def choose_victims(lab: Lab, case: str) -> list[str]:
    """Wait until the cluster is healthy, and return the servers to kill."""
    leader = lab.wait_until_healthy()
    follower = next(name for name in lab.server_names if name != leader)
    return {
        "nobody": [],
        "a follower": [follower],
        "the leader": [leader],
        "a majority": [leader, follower],
    }[case]


async def kill_and_watch(
    run: Run, lab: Lab, fleet: FleetProcess, victims: Sequence[str]
) -> dict[str, float]:
    """Keep servers down for a while, and return the longest pause of each service in seconds."""
    before_s, down_s, after_s = run.size((1.5, 3.0, 7.0), short=(0.5, 0.5, 0.5))
    watching = asyncio.create_task(
        asyncio.to_thread(fleet.call, watch, before_s + down_s + after_s)
    )
    await asyncio.sleep(before_s)
    killed_at = now()
    if victims:
        async with servers.killed(lab, victims):
            await asyncio.sleep(down_s)
    answers, ended_at = await watching
    return {
        service: longest_pause_s(times, killed_at, ended_at) for service, times in answers.items()
    }


def longest_pause_s(answer_times: Sequence[float], start: float, end: float) -> float:
    """Return the longest time without an answer that ends after ``start``.

    A pause that lasts until ``end`` counts too, so a service that never recovers cannot look good.
    """
    last_before = max((time for time in answer_times if time <= start), default=start)
    edges = [last_before, *sorted(time for time in answer_times if time > start), end]
    return max(later - earlier for earlier, later in itertools.pairwise(edges))


async def watch(fleet: Fleet, seconds: float) -> tuple[dict[str, list[float]], float]:
    """Send lookups and registrations to every server; runs in the simulated clients' process.

    Returns the times of the answers by service, and the time at which the watch ended.
    """
    asker, *registrants = fleet.crowd.hosts
    [eid] = asker.identity.eids
    answers = list[Answer]()
    acknowledged: list[float] = []

    async def keep_registering(host: Host, server: str) -> None:
        while True:
            await fleet.crowd.register(host, only=server)
            acknowledged.append(now())
            await asyncio.sleep(PERIOD_S)

    tasks = [
        asyncio.create_task(keep_registering(host, server))
        for host, server in zip(registrants, fleet.server_names, strict=True)
    ]
    end = now() + seconds
    while now() < end:
        for server in fleet.server_names:
            asker.look_up(now(), eid, done=answers.append, only=server)
        await asyncio.sleep(PERIOD_S)
    for task in tasks:
        task.cancel()
    times = {
        "lookups": [answer.time for answer in answers if answer.server is not None],
        "authoritative lookups": [answer.time for answer in answers if answer.is_authoritative],
        "registrations": acknowledged,
    }
    return times, now()


def killed_with_another(lab: Lab, name: str) -> AbstractAsyncContextManager[object]:
    """Kill a server and a second one, which leaves no quorum."""
    other = next(other for other in lab.server_names if other != name)
    return servers.killed(lab, [name, other])


FAULTS: dict[str, Fault] = {
    "killed": servers.one_killed,
    "unreachable": networks.black_holed,
    "stopped": servers.paused,
    "slow": networks.slowed,
    "killed with a second server": killed_with_another,
}


def measure_first_replies(run: Run) -> Iterator[Sample]:
    """Ping a new peer repeatedly, before and during a fault of the agent's preferred server."""
    count = run.size(20, short=2)
    with run.lab(agents=2, delay_ms=DELAY_MS) as lab:
        source, target = lab.file.agents

        async def ping_during(fault: Fault) -> list[float | None]:
            async with fault(lab, lab.preferred_server(source).name):
                return await asyncio.to_thread(cold_pings_ms, source, target, count)

        for name, fault in FAULTS.items():
            lab.wait_until_healthy()
            run.prioritize(lab)
            before = cold_pings_ms(source, target, count)
            during = asyncio.run(ping_during(fault))
            for case, replies in ((f"{name}/before", before), (f"{name}/during", during)):
                yield from (first_reply_sample(case, reply_ms) for reply_ms in replies)
                yield Sample(case, "lost", replies.count(None), "packets")


BENCHMARK = Benchmark(
    "Pauses in service and first replies while servers fail",
    cases={"pauses": measure_pauses, "first reply": measure_first_replies},
    # An agent asks the other servers after two round trips, as long as a first reply takes.
    targets=[
        Target(f"first reply/{name}/during", f"first reply/{name}/before", metric, max_ratio=2.0)
        for name in FAULTS
        for metric in ("first reply", "lost")
    ],
    takes_responders=True,
)

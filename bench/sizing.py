"""The model behind the sizing tables in the documents. It measures nothing itself.

Every agent has a control tunnel to every server, so an idle agent costs each server about the same,
however many servers there are. Those costs are extended along a straight line through the two
fleets with tunnels in the published case ``sizing`` of ``server_scale``. Contacts, moves and the
messages of shared gateways cost as much as in the case ``batches`` of ``lookups``, because a server
near its limit is busy. Contacts are shared out among the servers; the others are not.

The machines are sized for the busiest minute after one server's death. The survivors then also
replace its subscriptions, which is several times their usual work for lookups. Several responders
divide the work by the ratios of the benchmark ``responders``.

The one server of ``server_scale`` also got all renewals and registrations, which a cluster shares
out. The line probably overestimates CPU time for larger fleets for another reason too: a busy
process is woken less often per message. It knows nothing of the kernel's WireGuard.
"""

from collections.abc import Callable
from enum import Enum, auto
from functools import cache, partial
from statistics import median
from typing import NamedTuple

from bench.samples import NotPublishedError, Series, group, read_published
from wgmap.protocol.shared_gateways import SEATS
from wgmap_agent.core.control.registration import MAX_RETRY_S
from wgmap_agent.shared_gateway.placement import MAX_TENANTS_PER_WORKER
from wgmap_chaos.run.fleet import CONTACTS_PER_HOUR, MOVES_PER_DAY, PEERS

SMALL_RUN = 1_000  # agents
LARGE_RUN = 20_000
SERVER_PROCESSES = ("supervisor", "replica", "responder", "admin")
PROCESSES = (*SERVER_PROCESSES, "wireguard-go")
TENANTS_IN_LARGE_RUN = 100_000  # in ``large_cluster``
ENGINES = ("embedded", "etcd")  # likewise
RESPONDER_COUNTS = (1, 2, 4)  # in ``responders``

# An average agent's rates are those of the scenario ``fleet``.
RENEWALS_PER_HOUR = 20  # of mappings: half of its peers stay for hours
# The part of a dead server's subscriptions that are replaced in the busiest minute, as seen by the
# busiest survivor. ``tests/sim/test_server_load.py`` checks it.
REPLACED_IN_A_MINUTE = 0.7
# WireGuard's assumed time, relative to the responder's for a contact that comes singly, and for a
# lookup in a batch.
WIREGUARD_FACTOR = 1.0
ADVISED_LOAD = 0.75  # of the busiest responder's core; beyond it, more responders are advised
HEADROOM = 2  # for the memory of subscriptions, and for a crowd after an outage
MIN_CORES = 2
MIN_MEMORY_GB = 2
PAIR_CORES = 16  # of each machine of a large shared gateway


class Phase(Enum):
    """The state of a cluster, which decides the load of its busiest server."""

    NORMAL = auto()
    ONE_DOWN = auto()  # after the dead server's subscriptions have been replaced
    FAILOVER = auto()  # the busiest minute after a server's death


class Requests(NamedTuple):
    """The requests of one agent that one server gets in a second."""

    contacts: float
    lookups: float  # without those of contacts


class Needs(NamedTuple):
    """The resources that each server of a cluster uses, and the time for all agents to return."""

    responders: int
    cores: float
    responder_share: float  # of the one core that the busiest responder can use; part of ``cores``
    replica_share: float  # likewise
    memory_gb: float
    outgoing_mbit_per_s: float
    return_s: float

    @property
    def machine(self) -> tuple[int, int]:
        """The cores and gigabytes to buy. The responders get at most half of the cores."""
        cores = _round_up(max(HEADROOM * self.cores, 2 * self.responders), MIN_CORES)
        return cores, _round_up(HEADROOM * self.memory_gb, MIN_MEMORY_GB)


class PairNeeds(NamedTuple):
    """The resources that each machine of an idle shared gateway uses, and its times to recover."""

    tenants: int
    idle_cores: float
    memory_gb: float  # with the kernel's share, and without wireguard-go
    wireguard_go_gb: float
    failover_s: float  # of all tenants
    start_s: float  # likewise, on a machine that has none
    worker_restart_s: float


class IdleLoad(NamedTuple):
    """The load of idle tenants of shared gateways on one server."""

    agents: int  # their members
    datagrams_per_s: float
    responder_share: float  # of a single responder's core


def requests_per_s(servers: int, phase: Phase) -> Requests:
    """Return the requests that the busiest of two or more equally near servers gets of an agent."""
    alive = servers if phase is Phase.NORMAL else servers - 1
    # Both ends of a contact subscribe at a second server. Subscriptions last for the TTL, an hour.
    lookups_per_hour = 2 * CONTACTS_PER_HOUR + RENEWALS_PER_HOUR
    lookups = lookups_per_hour / 3600 / alive
    if phase is Phase.FAILOVER:
        lost_subscriptions = PEERS * 2 / servers
        lookups += lost_subscriptions / alive * REPLACED_IN_A_MINUTE / 60
    return Requests(CONTACTS_PER_HOUR / 3600 / alive, lookups)


def estimate(
    agents: int, servers: int, responders: int = 1, phase: Phase = Phase.FAILOVER
) -> Needs:
    """Estimate the CPU, memory and bandwidth of the busiest server, by default at its worst.

    ``responders`` is one of RESPONDER_COUNTS. Several need many tenants of similar size.
    """
    scale = _published("server_scale")
    extrapolate = partial(_idle_cost, agents=agents)
    others = [
        name
        for name in PROCESSES
        if name != "responder" and (f"sizing/idle/{SMALL_RUN:,} agents", f"{name} load") in scale
    ]
    requests = requests_per_s(servers, phase)
    contacts_per_s = agents * requests.contacts
    moves_per_s = agents * MOVES_PER_DAY / 86_400
    lookup_cores = agents * requests.lookups * _cost_s("lookup")
    single_contact_us = median(_published("lookups")["contacts/100,000 peers", "processor time"])
    wireguard_cores = WIREGUARD_FACTOR * (contacts_per_s * single_contact_us / 1e6 + lookup_cores)
    # A responder only applies the moves that came to another server, so this is an upper bound.
    move_cores = moves_per_s * _cost_s("move")
    request_cores = contacts_per_s * _cost_s("contact") + lookup_cores + move_cores
    single_responder_cores = extrapolate("responder load") / 100 + request_cores
    responder_cores = single_responder_cores * responder_ratio(responders, "time of all")
    replica_cores = moves_per_s * _cost_s("move", "replica")
    idle_cores = sum(extrapolate(f"{process} load") for process in others) / 100
    memory_mb = sum(extrapolate(f"{process} memory") for process in others)
    return Needs(
        responders=responders,
        cores=idle_cores + wireguard_cores + responder_cores + replica_cores,
        responder_share=single_responder_cores * responder_ratio(responders, "time of the busiest"),
        replica_share=extrapolate("replica load") / 100 + replica_cores,
        memory_gb=(memory_mb + responders * extrapolate("responder memory")) / 1000,
        outgoing_mbit_per_s=extrapolate("outgoing traffic"),
        return_s=return_s(agents, median(scale[f"sizing/queue/{LARGE_RUN:,} agents", "rate"])),
    )


def advise(agents: int, servers: int) -> Needs | None:
    """Return the needs with the fewest responders that keep to ADVISED_LOAD, or None if none do."""
    choices = [estimate(agents, servers, responders) for responders in RESPONDER_COUNTS]
    return next((needs for needs in choices if needs.responder_share <= ADVISED_LOAD), None)


def responder_ratio(responders: int, metric: str) -> float:
    """Return a metric of the benchmark ``responders`` as a multiple of a single responder's.

    The worst kind of message counts.
    """
    measured = _published("responders")
    kinds = {case.rpartition("/")[0] for case, _ in measured}
    return max(
        median(measured[f"{kind}/{responders}", metric]) / median(measured[f"{kind}/1", metric])
        for kind in kinds
    )


def peak_memory_gb(engine: str, process: str) -> float:
    """Return the most memory that a server's process has used in any step of ``large_cluster``."""
    prefix = f"{engine}/{TENANTS_IN_LARGE_RUN:,} tenants/"
    peaks_mb = (
        max(values)
        for (case, metric), values in _published("large_cluster").items()
        if case.startswith(prefix) and metric == f"{process} peak memory"
    )
    return max(peaks_mb) / 1000


def memory_for_tenants(tenants: int) -> tuple[float, int]:
    """Return the gigabytes that a server uses for tenants with two hosts each, and those to buy.

    The use is in proportion to the peak in ``large_cluster``, whose hosts have no tunnels.
    """
    measured_gb = max(
        sum(peak_memory_gb(engine, process) for process in SERVER_PROCESSES) for engine in ENGINES
    )
    in_use_gb = measured_gb * tenants / TENANTS_IN_LARGE_RUN
    return in_use_gb, _round_up(HEADROOM * in_use_gb, MIN_MEMORY_GB)


def memory_for_further_responder(tenants: int) -> float:
    """Return the gigabytes to buy for each further responder, for tenants with two hosts each."""
    measured_gb = max(peak_memory_gb(engine, "responder") for engine in ENGINES)
    return HEADROOM * measured_gb * tenants / TENANTS_IN_LARGE_RUN


def responder_limit(servers: int, responders: int) -> int:
    """Return the number of agents that fills the busiest responder's core in a failover."""
    return _agents_that_fill(lambda agents: estimate(agents, servers, responders).responder_share)


def replica_limit(servers: int) -> int:
    """Return the number of agents that fills the replica's core."""
    return _agents_that_fill(lambda agents: estimate(agents, servers).replica_share)


def idle_tenant_load(tenants: int) -> IdleLoad:
    """Return the load that idle tenants of shared gateways put on each server.

    Each tenant's members cost as much as idle agents. Their measured messages are added at the
    price of a poll, although an idle agent sends some of them too. Raises NotPublishedError.
    """
    agents = len(SEATS) * tenants
    agents_share = (_idle_cost("responder load", agents) - _idle_cost("responder load", 0)) / 100
    messages_per_s = tenants * _of_pair("idle", "messages of a tenant") / 60
    return IdleLoad(
        agents=agents,
        datagrams_per_s=tenants * _of_pair("idle", "datagrams of a tenant") / 60,
        responder_share=agents_share + messages_per_s * _cost_s("poll"),
    )


def measured_pair() -> PairNeeds:
    """Return the figures of the largest pair that has run. Raises NotPublishedError.

    Its two machines, their server and their devices shared the cores of one lab.
    """
    largest = partial(_of_pair, "largest")
    return PairNeeds(
        tenants=int(largest("tenants")),
        idle_cores=largest("load") / 1e3,
        memory_gb=(largest("memory") + largest("memory of the kernel")) / 1e3,
        wireguard_go_gb=largest("memory of wireguard-go") / 1e3,
        failover_s=max(
            _of_pair("failover", "time"),
            _of_pair("failover", "time until all devices have replies"),
        ),
        start_s=largest("time to add all"),
        worker_restart_s=_of_pair("worker", "time"),
    )


def estimate_pair(tenants: int) -> PairNeeds:
    """Return the needs of a shared gateway with this many tenants, and PAIR_CORES in each machine.

    All costs grow in proportion to those of ``measured_pair``, and the work divides evenly among
    the cores. In the lab, the new holder had all cores for its failover, and each machine half of
    them for its start. A worker uses one core, and is no larger on a larger pair.
    Raises NotPublishedError.
    """
    measured = measured_pair()
    origin = next(each.origin for each in read_published("devices") if each.top_case == "tenants")
    speed = PAIR_CORES / int(origin.machine.split()[0])
    factor = tenants / measured.tenants
    worker_factor = MAX_TENANTS_PER_WORKER / _of_pair("worker", "tenants")
    return PairNeeds(
        tenants=tenants,
        idle_cores=factor * measured.idle_cores,
        memory_gb=factor * measured.memory_gb,
        wireguard_go_gb=factor * measured.wireguard_go_gb,
        failover_s=factor * measured.failover_s / speed,
        start_s=factor * measured.start_s / len(SEATS) / speed,
        worker_restart_s=worker_factor * measured.worker_restart_s,
    )


def return_s(agents: int, rate: float) -> float:
    """Return the time within which agents that return at once are all registered.

    ``rate`` is the number of agents per second that the server starts from an orderly queue. In a
    crowd it may spend as long again on messages that are repeated or come too late. The last agent
    may have just begun its longest pause.
    """
    return 2 * agents / rate + 1.1 * MAX_RETRY_S


@cache
def _published(benchmark: str) -> Series:
    return group(read_published(benchmark))


def _idle_cost(metric: str, agents: int) -> float:
    """Return a server's metric with idle agents, on the line through the two measured fleets."""
    scale = _published("server_scale")
    small = median(scale[f"sizing/idle/{SMALL_RUN:,} agents", metric])
    large = median(scale[f"sizing/idle/{LARGE_RUN:,} agents", metric])
    return large + (large - small) / (LARGE_RUN - SMALL_RUN) * (agents - LARGE_RUN)


def _of_pair(step: str, metric: str) -> float:
    """Return a figure of the case ``tenants`` of ``devices``. Raises NotPublishedError."""
    if values := _published("devices").get((f"tenants/{step}", metric)):
        return median(values)
    raise NotPublishedError("devices")


def _cost_s(kind: str, role: str = "responder") -> float:
    """Return the CPU time that a process spends on one message in a batch."""
    return median(_published("lookups")[f"batches/{kind}", f"time of the {role}"]) / 1e6


def _agents_that_fill(share: Callable[[int], float]) -> int:
    """Return the fleet size at which the CPU estimate reaches one core, floored to 1,000."""
    agents = int((1 - share(0)) / (share(1) - share(0)))
    return agents - agents % 1_000


def _round_up(value: float, minimum: int) -> int:
    """Double ``minimum`` until it is at least ``value``."""
    size = minimum
    while size < value:
        size *= 2
    return size

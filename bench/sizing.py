"""The model behind the sizing tables in the documents. It measures nothing itself.

Three servers are sized for the minutes after one of them has died. Start with ``estimate``.

- A *responder's* work is an average agent's count of each kind of message, times its price
  (``unit_costs``), and the moves. Several divide it by the ratios of the benchmark ``responders``.
- The *replica* has the moves, and presence at the cost in ``growth``.
- *WireGuard* has all those messages, and the handshakes, keepalives and quiet NAT probes that no
  responder sees. The kernel's prices are computed, as no large fleet has run on it. Up to the limit
  of wireguard-go, that one's measured cost counts if it is higher.
- *Memory* lies on the line through the two fleets in the case ``sizing`` of ``server_scale``. A
  responder's is at least that of the case ``million`` of ``lookups``, in proportion.

Left out are relayed traffic, names, operators' requests, and the log's batches of renewals.
"""

from collections.abc import Callable, Mapping
from enum import Enum
from functools import partial
from typing import NamedTuple

from bench import unit_costs
from bench.samples import NotPublishedError, read_published
from bench.unit_costs import figure, prices, published
from wgmap.protocol.shared_gateways import SEATS
from wgmap.wg import userspace
from wgmap_agent.core.control.registration import MAX_RETRY_S
from wgmap_agent.shared_gateway.placement import DEFAULT_TENANTS_PER_WORKER
from wgmap_chaos.run.fleet import MOVES_PER_DAY, PEERS

SERVERS = 3  # as in the benchmark ``messages``
MILLION = 1_000_000
SERVER_PROCESSES = ("supervisor", "replica", "responder", "admin")
TENANTS_IN_LARGE_RUN = 100_000  # in ``large_cluster``
ENGINES = ("embedded", "etcd")  # likewise
RESPONDER_COUNTS = (1, 2, 4)  # in ``responders``
ADVISED_LOAD = 0.5  # of the busiest responder's capacity; the rest is for its busiest minute
HEADROOM = 2  # for bursts, and for a crowd after an outage
MIN_CORES = 2
MIN_MEMORY_GB = 2
PAIR_CORES = 16  # of each machine of a large shared gateway

# The kernel's WireGuard. It finds a peer in hash tables of a fixed size, whose chains grow with the
# fleet. Each link of a chain is assumed to miss all caches.
HANDSHAKE_US = 4 * 45.0  # four X25519 operations
PACKET_US = 10.0  # assumed, for the network stack and the cipher
LINK_US = 0.5  # assumed
KEY_BUCKETS = 2048  # by public key, for a handshake
INDEX_BUCKETS = 8192  # by session index, for a packet
KERNEL_PEER_KB = 2.0


class Phase(Enum):
    """The state of a cluster: a period of ``messages``, and its seconds at all its servers."""

    NORMAL = unit_costs.HOUR, SERVERS * 3600
    ONE_DOWN = unit_costs.MEAN_MINUTE, 60


class Needs(NamedTuple):
    """The resources that each server of a cluster uses, and the time for all agents to return."""

    responders: int
    process_cores: float
    wireguard_cores: float
    responder_share: float  # of the busiest responder's capacity
    replica_share: float  # of the one core that the replica can use
    memory_gb: float
    outgoing_mbit_per_s: float
    return_s: float

    @property
    def machine(self) -> tuple[int, int]:
        """The cores and gigabytes to buy. The responders get at most half of the cores."""
        in_use = self.process_cores + self.wireguard_cores
        cores = _round_up(max(HEADROOM * in_use, 2 * self.responders), MIN_CORES)
        return cores, _round_up(HEADROOM * self.memory_gb, MIN_MEMORY_GB)


class PairNeeds(NamedTuple):
    """The resources that each machine of an idle shared gateway uses, and its times to recover."""

    tenants: int
    idle_cores: float
    memory_gb: float  # with the kernel's share, and without wireguard-go
    wireguard_go_gb: float
    failover_s: float  # of all tenants
    start_s: float  # likewise, on a machine that has none
    worker_restart_s: float  # of a worker of the default size


class IdleLoad(NamedTuple):
    """The load of idle tenants of shared gateways on one server."""

    agents: int  # their members
    datagrams_per_s: float
    responder_share: float  # of a single responder's core


def estimate(
    agents: int, responders: int = 1, phase: Phase = Phase.ONE_DOWN, *, has_policy: bool = False
) -> Needs:
    """Estimate the CPU, memory and bandwidth of the busiest server. Raises NotPublishedError.

    ``responders`` is one of RESPONDER_COUNTS. Several need many tenants of similar size.
    ``has_policy`` says that all tenants have access rules.
    """
    period, seconds = phase.value
    counts = unit_costs.counts(unit_costs.POLICY if has_policy else unit_costs.NO_POLICY, period)
    load = {kind: agents * count / seconds for kind, count in counts.items()}  # in a second
    moves_per_s = agents * MOVES_PER_DAY / 86_400
    work_cores = (unit_costs.work_us(load, prices()) + moves_per_s * _move_us()) / 1e6
    each_cores = work_cores * responder_ratio(responders, "time of all") / responders
    responder_cores = responders * unit_costs.cores_in_use(each_cores, load["all"] / responders)
    move_cores = moves_per_s * figure("lookups", "moves/replica", "processor time") / 1e6
    replica_cores = presence_cores(agents) + move_cores
    small, large = measured_fleets()
    base_cores = sum(_of_fleet(small, f"{each} load") for each in SERVER_PROCESSES) / 100
    return Needs(
        responders=responders,
        process_cores=base_cores + responder_cores + replica_cores,
        wireguard_cores=_wireguard_cores(agents, load),
        responder_share=work_cores * responder_ratio(responders, "time of the busiest"),
        replica_share=_of_fleet(small, "replica load") / 100 + replica_cores,
        memory_gb=_memory_mb(agents, responders) / 1000,
        outgoing_mbit_per_s=8 * load["sent bytes"] / 1e6,
        return_s=return_s(agents, figure("server_scale", f"sizing/queue/{large:,} agents", "rate")),
    )


def advise(agents: int) -> Needs:
    """Return the needs with the fewest responders that keep to ADVISED_LOAD, or with the most."""
    choices = [estimate(agents, responders) for responders in RESPONDER_COUNTS]
    return next((needs for needs in choices if needs.responder_share <= ADVISED_LOAD), choices[-1])


def measured_fleets() -> tuple[int, int]:
    """Return the sizes of the two fleets that have run with tunnels. Raises NotPublishedError."""
    series = published("server_scale").items()
    sizes = [int(values[0]) for (_, metric), values in series if metric == "agents with peers"]
    if not sizes:
        raise NotPublishedError("server_scale")
    return min(sizes), max(sizes)


def presence_cores(agents: int) -> float:
    """Return the load of presence in the leader's replica."""
    return agents / MILLION * figure("growth", f"presence/{MILLION:,} hosts", "load")


def responder_ratio(responders: int, metric: str) -> float:
    """Return a metric of the benchmark ``responders`` as a multiple of a single responder's.

    The worst kind of message counts.
    """
    kinds = {case.rpartition("/")[0] for case, _ in published("responders")}
    return max(
        figure("responders", f"{kind}/{responders}", metric)
        / figure("responders", f"{kind}/1", metric)
        for kind in kinds
    )


def further_peer() -> tuple[float, float]:
    """Return upper bounds for a peer's microseconds in a check, and its bytes in a responder."""
    cached_mb = _of_million("memory") - _of_million("memory of the tables")
    return prices()["check"].us / PEERS, 1e6 * cached_mb / MILLION / PEERS


def peak_memory_gb(engine: str, process: str) -> float:
    """Return the most memory that a server's process has used in any step of ``large_cluster``."""
    prefix = f"{engine}/{TENANTS_IN_LARGE_RUN:,} tenants/"
    peaks_mb = (
        max(values)
        for (case, metric), values in published("large_cluster").items()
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


def responder_limit(responders: int) -> int:
    """Return the number of agents that fills the busiest responder while a server is down."""
    return _agents_that_fill(lambda agents: estimate(agents, responders).responder_share)


def replica_limit() -> int:
    """Return the number of agents that fills the replica's core."""
    return _agents_that_fill(lambda agents: estimate(agents).replica_share)


def largest_fleet() -> int:
    """Return the agents that the measured cores carry while a server is down, up to a million."""
    return min(MILLION, responder_limit(max(RESPONDER_COUNTS)), replica_limit())


def idle_tenant_load(tenants: int) -> IdleLoad:
    """Return the load that idle tenants of shared gateways put on each server.

    Their measured messages have the price of a poll or of a check, whichever is higher. Raises
    NotPublishedError.
    """
    messages_per_s = tenants * _of_pair("idle", "messages of a tenant") / 60
    return IdleLoad(
        agents=len(SEATS) * tenants,
        datagrams_per_s=tenants * _of_pair("idle", "datagrams of a tenant") / 60,
        responder_share=messages_per_s * max(prices()["poll"].us, prices()["check"].us) / 1e6,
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
        worker_restart_s=figure("devices", f"workers/{DEFAULT_TENANTS_PER_WORKER}", "time"),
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
    return PairNeeds(
        tenants=tenants,
        idle_cores=factor * measured.idle_cores,
        memory_gb=factor * measured.memory_gb,
        wireguard_go_gb=factor * measured.wireguard_go_gb,
        failover_s=factor * measured.failover_s / speed,
        start_s=factor * measured.start_s / len(SEATS) / speed,
        worker_restart_s=measured.worker_restart_s,
    )


def return_s(agents: int, rate: float) -> float:
    """Return the time within which agents that return at once are all registered.

    ``rate`` is the number of agents per second that the server starts from an orderly queue. In a
    crowd it may spend as long again on messages that are repeated or come too late. The last agent
    may have just begun its longest pause.
    """
    return 2 * agents / rate + 1.1 * MAX_RETRY_S


def _move_us() -> float:
    """Return each responder's time for a move.

    Only one server gets the registration, so this is an upper bound. Each gets the host's check,
    and notifies all its peers. Each notification and acknowledgement count as contact and lookup.
    """
    notifications_us = PEERS * (prices()["contact"].us + prices()["lookup"].us)
    registration_us = figure("lookups", "moves/responder", "processor time")
    return registration_us + prices()["check"].us + notifications_us


def _wireguard_cores(agents: int, load: Mapping[str, float]) -> float:
    """Return WireGuard's load, given the counts of each kind in a second."""
    # A message has an answer, and a contact also a notification.
    packets = 2 * load["all"] + load["contact"]
    packets += sum(load[kind] for kind in unit_costs.KERNEL_PACKETS)
    handshake_us = HANDSHAKE_US + LINK_US * agents / KEY_BUCKETS
    search_us = LINK_US * agents / INDEX_BUCKETS / 2  # A hit ends halfway on average.
    searches = load["all"] + load["keepalive"]  # Only a packet that arrives in a tunnel needs one.
    kernel_us = load["handshake"] * handshake_us + packets * PACKET_US + searches * search_us
    kernel_cores = kernel_us / 1e6
    if not _may_use_wireguard_go(agents):
        return kernel_cores
    return max(kernel_cores, _on_the_line("wireguard-go load", agents) / 100)


def _memory_mb(agents: int, responders: int) -> float:
    """Return a server's memory. Each responder has all tables, and its own tenants' caches."""
    responder_mb = max(
        _on_the_line("responder memory", agents), _of_million("memory") * agents / MILLION
    )
    tables_mb = _on_the_line("responder memory", 0)
    tables_mb += _of_million("memory of the tables") * agents / MILLION
    others = (each for each in SERVER_PROCESSES if each != "responder")
    others_mb = sum(_on_the_line(f"{each} memory", agents) for each in others)
    wireguard_mb = KERNEL_PEER_KB * agents / 1000
    if _may_use_wireguard_go(agents):
        wireguard_mb = _on_the_line("wireguard-go memory", agents)
    return responder_mb + (responders - 1) * tables_mb + others_mb + wireguard_mb


def _may_use_wireguard_go(agents: int) -> bool:
    """Return whether wireguard-go holds a fleet, and the measured ones have run on it."""
    is_measured = any(metric == "wireguard-go load" for _, metric in published("server_scale"))
    return is_measured and agents <= userspace.MAX_PEERS


def _on_the_line(metric: str, agents: int) -> float:
    """Return a server's metric on the line through the two measured fleets, which never falls."""
    small, large = measured_fleets()
    slope = max(0.0, _of_fleet(large, metric) - _of_fleet(small, metric)) / (large - small)
    return _of_fleet(small, metric) + slope * (agents - small)


def _of_fleet(agents: int, metric: str) -> float:
    return figure("server_scale", f"sizing/{agents:,} agents/measured", metric)


def _of_million(metric: str) -> float:
    return figure("lookups", f"million/{MILLION:,} hosts", metric)


def _of_pair(step: str, metric: str) -> float:
    """Return a figure of the case ``tenants`` of ``devices``. Raises NotPublishedError."""
    return figure("devices", f"tenants/{step}", metric)


def _agents_that_fill(share: Callable[[int], float]) -> int:
    """Return the fleet size at which a share of a core reaches 1, floored to 10,000."""
    agents = int((1 - share(0)) / (share(1) - share(0)))
    return agents - agents % 10_000


def _round_up(value: float, minimum: int) -> int:
    """Double ``minimum`` until it is at least ``value``."""
    size = minimum
    while size < value:
        size *= 2
    return size

"""The model behind the sizing table in docs/requirements.md. It measures nothing itself.

Every agent has a control tunnel to every server, so an idle agent costs each server about the same,
however many servers there are. Those costs are extended along a straight line through the smallest
and the largest fleet with tunnels in the published run of ``server_scale``. First contacts are
shared out among the servers, and cost a responder as much as in the case ``contacts`` of
``lookups``. A changed endpoint costs every replica as much as in ``registrations``.

The one server of that run also got all renewals and registrations, which a cluster shares out. The
line probably overestimates processor time for larger fleets for another reason too: a busy process
is woken less often per message. It knows nothing of the kernel's WireGuard.
"""

from statistics import median
from typing import NamedTuple

from bench.samples import group, read_published
from wgmap_agent.core.control.registration import MAX_RETRY_S

SMALL_RUN = 1_000  # agents
LARGE_RUN = 50_000
PROCESSES = ("supervisor", "replica", "responder", "admin", "wireguard-go")
REPLICAS_MEASURED = 3  # in ``registrations``

# The assumed behaviour of an average agent. It makes 20 first contacts an hour, and renews 20
# mappings an hour, each for half the cost of a first contact.
CONTACTS_PER_HOUR = 20 + 20 / 2
MOVES_PER_DAY = 2
WIREGUARD_PER_CONTACT = 1.0  # its assumed time for the four datagrams, relative to the responder's
HEADROOM = 2  # for subscriptions, which idle agents lack, and for a crowd after an outage
MIN_CORES = 2
MIN_MEMORY_GB = 2


class Needs(NamedTuple):
    """The resources that each server of a cluster uses, and the time for all agents to return."""

    cores: float
    responder_share: float  # of the one core that the responder can use; part of ``cores``
    memory_gb: float
    outgoing_mbit_per_s: float
    return_s: float

    @property
    def machine(self) -> tuple[int, int]:
        """The cores and gigabytes to buy."""
        cores = _round_up(HEADROOM * self.cores, MIN_CORES)
        return cores, _round_up(HEADROOM * self.memory_gb, MIN_MEMORY_GB)


def estimate(agents: int, servers: int) -> Needs:
    """Return the needs of each of these servers with this many agents."""
    scale = group(read_published("server_scale"))
    contacts = group(read_published("lookups"))
    commits = group(read_published("registrations"))

    def extrapolate(metric: str) -> float:
        small = median(scale[f"tunnels/idle/{SMALL_RUN:,} agents", metric])
        large = median(scale[f"tunnels/idle/{LARGE_RUN:,} agents", metric])
        return large + (large - small) / (LARGE_RUN - SMALL_RUN) * (agents - LARGE_RUN)

    processes = [
        name
        for name in PROCESSES
        if (f"tunnels/idle/{SMALL_RUN:,} agents", f"{name} load") in scale
    ]
    contact_us = median(contacts["contacts/100,000 peers", "processor time"])
    replicas_us = median(commits["committed/64 in flight/leader", "time of all replicas"])
    commit_us = replicas_us / REPLICAS_MEASURED
    contacts_per_s = agents * CONTACTS_PER_HOUR / 3600 / servers
    moves_per_s = agents * MOVES_PER_DAY / 86_400
    idle_cores = sum(extrapolate(f"{process} load") for process in processes) / 100
    contact_cores = contacts_per_s * contact_us / 1e6
    move_cores = moves_per_s * commit_us / 1e6
    return Needs(
        cores=idle_cores + (1 + WIREGUARD_PER_CONTACT) * contact_cores + move_cores,
        responder_share=extrapolate("responder load") / 100 + contact_cores,
        memory_gb=sum(extrapolate(f"{process} memory") for process in processes) / 1000,
        outgoing_mbit_per_s=extrapolate("outgoing traffic"),
        return_s=return_s(agents, median(scale["tunnels/queue", "rate"])),
    )


def max_agents(servers: int) -> int:
    """Return the number of agents that fill each responder's core, rounded down to 10,000."""
    base = estimate(0, servers).responder_share
    per_agent = estimate(1, servers).responder_share - base
    agents = int((1 - base) / per_agent)
    return agents - agents % 10_000


def return_s(agents: int, rate: float) -> float:
    """Return the time within which agents that return at once are all registered.

    ``rate`` is the number of agents per second that the server starts from an orderly queue. In a
    crowd it may spend as long again on messages that are repeated or come too late. The last agent
    may have just begun its longest pause.
    """
    return 2 * agents / rate + 1.1 * MAX_RETRY_S


def _round_up(value: float, minimum: int) -> int:
    """Double ``minimum`` until it is at least ``value``."""
    size = minimum
    while size < value:
        size *= 2
    return size

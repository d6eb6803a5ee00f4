"""The model behind the sizing table in docs/requirements.md. It measures nothing itself.

Every agent has a control tunnel to every server, so an idle agent costs each server the same,
however many servers there are. Those costs are extended along a straight line through the
published runs of ``server_scale`` with 1,000 and 10,000 agents. First contacts are spread over the
servers, and cost as much as in ``agent_scale``. A changed endpoint costs every replica as much as
in ``registrations``.

The line probably overestimates processor time for larger fleets, because a busy process is woken
less often per message.
"""

from statistics import median
from typing import NamedTuple

from bench.samples import group, read_published
from wgmap_agent.core.registration import MAX_RETRY_S

SMALL_RUN = 1_000  # agents
LARGE_RUN = 10_000
SERVERS = 3
PROCESSES = ("responder", "replica", "wireguard-go")

# The assumed behaviour of an average agent. It makes 20 first contacts an hour, and renews 20
# mappings an hour, each for half the cost of a first contact.
CONTACTS_PER_HOUR = 20 + 20 / 2
MOVES_PER_DAY = 2


class Needs(NamedTuple):
    """The resources that each server of a cluster uses."""

    cores: float
    memory_gb: float
    outgoing_mbit_per_s: float


def estimate(agents: int) -> Needs:
    """Return the needs of each of three servers with this many agents."""
    idle = group(read_published("server_scale"))
    contacts = group(read_published("agent_scale"))
    commits = group(read_published("registrations"))

    def extrapolate(metric: str) -> float:
        small = median(idle[f"idle/{SMALL_RUN:,} agents", metric])
        large = median(idle[f"idle/{LARGE_RUN:,} agents", metric])
        return large + (large - small) / (LARGE_RUN - SMALL_RUN) * (agents - LARGE_RUN)

    contact_us = sum(
        median(contacts["tunnels/first contacts/up to 5,000", f"{process} time"])
        for process in ("responder", "server's wireguard-go")
    )
    commit_us = median(commits["committed/64 in flight/leader", "time of all replicas"]) / SERVERS
    contacts_per_s = agents * CONTACTS_PER_HOUR / 3600 / SERVERS
    moves_per_s = agents * MOVES_PER_DAY / 86_400
    idle_cores = sum(extrapolate(f"{process} load") for process in PROCESSES) / 100
    return Needs(
        cores=idle_cores + (contacts_per_s * contact_us + moves_per_s * commit_us) / 1e6,
        memory_gb=sum(extrapolate(f"{process} memory") for process in PROCESSES) / 1000,
        outgoing_mbit_per_s=extrapolate("outgoing traffic"),
    )


def return_s(agents: int, rate: float) -> float:
    """Return the time within which agents that return at once are all registered.

    ``rate`` is the number of agents per second that the server starts from an orderly queue. In a
    crowd it may spend as long again on messages that are repeated or come too late. The last agent
    may have just begun its longest pause.
    """
    return 2 * agents / rate + 1.1 * MAX_RETRY_S

"""The size and the rates of the crowd in a scenario with ``fleet = true``."""

import os
from typing import NamedTuple, Self

import psutil

from wgmap.wg.userspace import MAX_PEERS

# The assumed behaviour of an average agent, here and in the sizing.
PEERS = 20  # to which it has a tunnel at any time
CONTACTS_PER_HOUR = 20
MOVES_PER_DAY = 2

HOSTS_PER_TENANT = 25  # A host can still have all its peers after a few revocations.
MIN_HOSTS = 3_000
HOSTS_PER_CORE = 1_500  # The cores carry all servers, and the crowd too.
HOSTS_PER_GB = 1_500  # A host takes about 0.3 MB in three servers and the crowd; half stays free.
# Each server's wireguard-go has a peer for every host, and for the lab's agents and other clients.
MAX_HOSTS = MAX_PEERS - 2_000
MAX_CHOSEN_HOSTS = 18_000  # The crowd is one process, so further cores do not help it.


class Machine(NamedTuple):
    """The resources that a run may use."""

    cores: int
    memory_gb: float

    @classmethod
    def this(cls) -> Self:
        """Return the cores that this process may use, and the machine's memory."""
        return cls(len(os.sched_getaffinity(0)), psutil.virtual_memory().total / 1e9)

    @property
    def hosts(self) -> int:
        """The number of hosts for a fleet whose size is not set."""
        by_memory = HOSTS_PER_GB * int(self.memory_gb)
        return max(MIN_HOSTS, min(HOSTS_PER_CORE * self.cores, by_memory, MAX_CHOSEN_HOSTS))


def complete(given: dict[str, float], machine: Machine) -> dict[str, float]:
    """Return the given keys of ``[load]``, and a fleet's size and rates where they are missing.

    If only the hosts or only the tenants are given, the others follow them. ``tenants`` does not
    count the default tenant, which has its share of the hosts too.
    """
    by_tenants = HOSTS_PER_TENANT * (given["tenants"] + 1) if "tenants" in given else machine.hosts
    hosts = given.get("clients", by_tenants)
    defaults = {
        "clients": hosts,
        "tenants": max(1, hosts // HOSTS_PER_TENANT - 1),
        "peers": PEERS,
        "contacts_per_hour": CONTACTS_PER_HOUR,
        "moves_per_day": MOVES_PER_DAY,
    }
    return defaults | given

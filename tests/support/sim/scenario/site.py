"""The hosts of the random scenario, and a naive model of what their operator has asked for."""

import itertools
from ipaddress import ip_address, ip_network
from random import Random
from typing import NamedTuple

from support.builders import groups
from support.builders.state_machine import set_instance
from support.sim.agents.host import HOSTS_PER_TENANT, OVERLAY, Host
from support.sim.agents.lab import Lab
from wgmap_cluster.state.commands import Command, Done
from wgmap_cluster.state.peer_spec import GroupSpec

DELAYS = 0.0, 0.002, 0.02, 0.08  # one way, in seconds
NATS = "none", "none", "keep", "change", "symmetric", "cgnat", "firewall"
TAGS = "web", "db"
TENANT = 1
GROUP = 1  # its peer number
LAN = ip_network("10.66.200.0/24")  # of the group
PRINTER = ip_address("10.66.200.7")


class Rule(NamedTuple):
    """The hosts with one tag may open a port at those with another."""

    source: str
    destination: str
    port: str


class Site:
    """Three servers, a pair of routers with three clients, and a tenant with the same addresses.

    Attributes:
        rng: Makes the scenario's choices. The network has its own, for loss and jitter.
        numbers: Unused numbers for keys and addresses.
        policies: The rules of each instance that has a policy.
    """

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.numbers = itertools.count(100)
        self.lab = Lab(seed=seed, delay=self.rng.choice(DELAYS), agents=0)
        self.policies: dict[int, list[Rule]] = {}
        self.tags: dict[Host, str] = {}
        self.revoked: list[Host] = []
        self.suspended_hosts: list[Host] = []
        self.suspended_instances: set[int] = set()
        self.expired: list[Host] = []
        self.has_quorum = True
        settings = GroupSpec(groups.FLOATING.packed)
        self.commit(groups.add(groups.group("lan", str(LAN), settings=settings)))
        self.commit(set_instance(TENANT, str(OVERLAY)))
        self.members = [self._add_host(number, "none") for number in (1, 2)]
        self.clients = [self._add_host(number, self.rng.choice(NATS)) for number in (3, 4, 5)]
        for number in (3, 4):
            self._add_host(HOSTS_PER_TENANT + number, self.rng.choice(NATS), TENANT)
        for member in self.members:
            self.lab.set_peer(member, group=GROUP)
        self.master = self.members[0]  # VRRP's choice for the group's address
        self.master.set_group_address(has_address=True)
        self.lab.start()

    def _add_host(self, number: int, nat: str, instance: int = 0) -> Host:
        host = self.lab.add_host(number, nat=nat, instance=instance)
        self.tag(host)
        return host

    def commit(self, command: Command) -> None:
        """Apply an operator's command, which must succeed."""
        result = self.lab.apply(command)
        assert isinstance(result, Done), (command, result)

    def tag(self, host: Host) -> None:
        """Give a host a random tag in place of its present one."""
        self.tags[host] = self.rng.choice(TAGS)
        self.lab.set_peer(host, tags=(self.tags[host],))

    def neighbours(self, host: Host) -> list[Host]:
        """Return the other hosts of a host's instance."""
        hosts = self.lab.hosts
        return [other for other in hosts if other.instance == host.instance and other is not host]

    def is_served(self, host: Host) -> bool:
        """Return whether a host is neither revoked nor suspended."""
        is_barred = host in self.revoked or host in self.suspended_hosts
        return not is_barred and host.instance not in self.suspended_instances

    def ports(self, source: Host, destination: Host) -> set[str] | None:
        """Return the ports that one host may open at another, or None without a policy."""
        if source.instance not in self.policies:
            return None
        ends = self.tags[source], self.tags[destination]
        rules = self.policies[source.instance]
        return {rule.port for rule in rules if (rule.source, rule.destination) == ends}

    def may_meet(self, first: Host, second: Host) -> bool:
        """Return whether two hosts of one instance may have a tunnel."""
        if not (self.is_served(first) and self.is_served(second)):
            return False
        return self.ports(first, second) != set() or self.ports(second, first) != set()

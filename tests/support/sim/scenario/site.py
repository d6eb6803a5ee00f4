"""The hosts and devices of the random scenario, and a naive model of their operator's intent."""

import itertools
from collections.abc import Sequence
from ipaddress import ip_address, ip_network
from random import Random
from typing import NamedTuple

from support.builders.state_machine import set_tenant
from support.sim.agents.device import GATEWAY_EID, POOL, Device
from support.sim.agents.host import HOSTS_PER_TENANT, OVERLAY, Host
from support.sim.agents.lab import Lab, Node
from support.sim.agents.member import Member
from support.sim.agents.thief import Thief
from wgmap.identifiers import PeerNumber, TenantId
from wgmap_cluster.state.commands import Command, Done

DELAYS = 0.0, 0.002, 0.02, 0.08  # one way, in seconds
NATS = "none", "none", "keep", "change", "symmetric", "cgnat", "firewall"
DEVICE_NATS = "keep", "change", "symmetric", "cgnat"
TAGS = "web", "db"
TENANT = TenantId(1)
GROUP = PeerNumber(1)  # its peer number
LAN = ip_network("10.66.200.0/24")  # of the group
PRINTER = ip_address("10.66.200.7")


class Rule(NamedTuple):
    """An access rule: nodes with one tag may connect to a port of nodes with another tag."""

    source: str
    destination: str
    port: str


class Site:
    """Three servers, two gateways with devices, three clients, and a tenant with their addresses.

    With every third seed, the first tenant is signed.

    Attributes:
        rng: Makes the scenario's choices. The network has its own, for loss and jitter.
        numbers: Unused numbers for keys and addresses.
        devices: All that were ever enrolled. A revoked one goes on as an attacker's would.
        thieves: All attackers that took a server. Only a signed site gets any.
        policies: The rules of each tenant that has a policy.
    """

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.numbers = itertools.count(100)
        self.lab = Lab(
            seed=seed,
            delay=self.rng.choice(DELAYS),
            agents=0,
            is_signed=seed % 3 == 0,
            responders=2 if seed % 4 == 3 else 1,
        )
        self.thieves = list[Thief]()
        self.policies: dict[int, list[Rule]] = {}
        self.tags: dict[Node, str] = {}
        self.revoked: list[Node] = []
        self.suspended_nodes: list[Node] = []
        self.suspended_tenants: set[int] = set()
        self.expired: list[Host] = []
        self.has_quorum = True
        self.lab.add_gateway_group(str(LAN))
        self.commit(set_tenant(TENANT, str(OVERLAY)))
        self.members = [self.lab.add_member(number) for number in (1, 2)]
        self.clients = [self._add_host(number, self.rng.choice(NATS)) for number in (3, 4, 5)]
        for number in (3, 4):
            self._add_host(HOSTS_PER_TENANT + number, self.rng.choice(NATS), TENANT)
        for member in self.members:
            self.tag(member)
        self.master = self.members[0]  # VRRP's choice for the group's address
        self.master.set_group_address(has_address=True)
        self.lab.start()
        self.devices: list[Device] = []
        self.add_device()
        self.add_device()

    @property
    def standby(self) -> Member:
        return next(member for member in self.members if member is not self.master)

    @property
    def enrolled_devices(self) -> list[Device]:
        return [device for device in self.devices if device not in self.revoked]

    def add_device(self) -> Device:
        """Enrol and connect a device. It gets the first free address, often a revoked one's."""
        taken = {GATEWAY_EID, *(device.eid for device in self.enrolled_devices)}
        eid = next(address for address in POOL.hosts() if address not in taken)
        device = self.lab.add_device(next(self.numbers), eid, self.rng.choice(DEVICE_NATS))
        self.devices.append(device)
        self.tag(device)
        device.up()
        return device

    def _add_host(self, number: int, nat: str, tenant: int = 0) -> Host:
        host = self.lab.add_host(number, nat=nat, tenant=tenant)
        self.tag(host)
        return host

    def commit(self, command: Command) -> None:
        """Apply an operator's command, which must succeed."""
        result = self.lab.apply(command)
        assert isinstance(result, Done), (command, result)

    def tag(self, node: Node) -> None:
        """Give a host or device a random tag in place of its present one."""
        self.tags[node] = self.rng.choice(TAGS)
        self.lab.set_peer(node, tags=(self.tags[node],))

    def neighbours(self, host: Host) -> list[Host]:
        """Return the other hosts of a host's tenant."""
        hosts = self.lab.hosts
        return [other for other in hosts if other.tenant == host.tenant and other is not host]

    def device_pairs(self) -> list[tuple[Node, Node]]:
        """Return each client and server of which at least one is a device."""
        nodes: list[Node] = [*self.devices, *self.members, *self.clients]
        pairs = itertools.permutations(nodes, 2)
        return [
            (client, server)
            for client, server in pairs
            if client in self.devices or server in self.devices
        ]

    def is_served(self, node: Node) -> bool:
        """Return whether a host or device is neither revoked nor suspended."""
        is_barred = node in self.revoked or node in self.suspended_nodes
        return not is_barred and node.tenant not in self.suspended_tenants

    def ports(self, sources: Sequence[Node], destinations: Sequence[Node]) -> set[str]:
        """Return the ports that a policy opens from any of some nodes to any of some others."""
        return {
            rule.port
            for source, destination in itertools.product(sources, destinations)
            for rule in self.policies[source.tenant]
            if (rule.source, rule.destination) == (self.tags[source], self.tags[destination])
        }

    def pool_of(self, host: Host) -> list[Device]:
        """Return the devices that a gateway member serves. A standby has the holder's rights."""
        return self.enrolled_devices if host in self.members else []

    def may_meet(self, first: Host, second: Host) -> bool:
        """Return whether two hosts of one tenant may have a tunnel."""
        if not (self.is_served(first) and self.is_served(second)):
            return False
        if first.tenant not in self.policies:
            return True
        near: list[Node] = [first, *self.pool_of(first)]
        far: list[Node] = [second, *self.pool_of(second)]
        return bool(self.ports(near, far) or self.ports(far, near))

    def may_pass_gateway(self, client: Node, server: Node) -> bool:
        """Return whether a client may reach a server, if at least one of them is a device."""
        if not all(map(self.is_served, (client, server, self.master))):
            return False
        return 0 not in self.policies or bool(self.ports([client], [server]))

"""A simulated network with map servers and agents. This is what tests start with.

>>> lab = start_lab(delay=0.02)
>>> alice, bob = lab.hosts
>>> lab.network.faults.append(Fault("data.init"))  # The first initiation is lost.
>>> assert lab.time_ping(alice, bob) < 0.1
"""

import itertools
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Generic, TypeVar

from support.builders.endpoints import first_endpoint
from support.lanes import slow
from support.sim.agents.host import TTL_MINUTES, Host
from support.sim.agents.invariants import Invariants
from support.sim.agents.map_server import Log, MapServer
from support.sim.agents.network import Fault, Network
from support.sim.agents.server import ServerHost
from support.sim.agents.world import World
from wgmap.addresses import IPAddress, host_prefix
from wgmap.lisp.messages import Eid, Locator, Record
from wgmap_agent.core.settings import Settings

DELAYS = (0.0, 0.02, *slow(0.002, 0.08))  # the usual one-way delays of tests, in seconds
ROUNDING_S = 1e-6  # the tolerance for times that should be exact
START_S = 3.0
MAX_SMALL_LAB = 80  # Hosts up to this number share 192.0.2.0/24 with the servers.
Server = TypeVar("Server", bound=ServerHost)


class BaseLab(ABC, Generic[Server]):
    """Hosts and map servers of any kind on one network.

    Attributes:
        checks_invariants: Whether ``Invariants`` are asserted. That is slow in large labs.
    """

    def __init__(self, seed: int, delay: float, settings: Settings | None) -> None:
        self.world = World(seed)
        self.network = Network(self.world, delay)
        self.settings = settings or Settings()
        self.servers: list[Server] = []
        self.hosts: list[Host] = []
        self.checks_invariants = True
        self._invariants = Invariants(self.hosts)
        self.after = self.world.after
        self.trace = self.world.format_log  # for the message of an assertion

    @property
    def now(self) -> float:
        return self.world.now

    def add_host(
        self,
        number: int,
        *addresses: IPAddress | str,
        nat: str | None = None,
        subnets: Iterable[str] = (),
        settings: Settings | None = None,
    ) -> Host:
        """Create and enrol a host. Its agent is not started yet.

        Args:
            number: Determines its name, its overlay address and its data key.
            addresses: Its underlay addresses; by default one public IPv4 address.
            nat: Puts it into a network of its own instead (see ``Network.add_site``).
            subnets: Its overlay prefixes besides its address.
            settings: Those of its agent, if they differ from the lab's.
        """
        if nat is not None:
            addresses = (self.network.add_site(number, nat), *addresses)
        first_address = IPv4Address("192.0.2.10" if number <= MAX_SMALL_LAB else "198.18.0.0")
        host = Host(
            self.network,
            number,
            tuple(map(ip_address, addresses)) or (first_address + number,),
            control_address=self._control_address(number),
            servers=tuple(server.info for server in self.servers),
            settings=settings or self.settings,
            check=self._check,
        )
        host.prefixes += tuple(map(ip_network, subnets))
        self.hosts.append(host)
        self._enrol(host)
        for server in self.servers:
            server.admit(host)
        return host

    @abstractmethod
    def _control_address(self, number: int) -> IPv6Address:
        """Return the control address of a host."""

    @abstractmethod
    def _enrol(self, host: Host) -> None:
        """Allow a host to register its prefixes."""

    def start(self) -> None:
        """Start the agents that do not run, and wait until their control tunnels are up."""
        for host in self.hosts:
            if not host.is_running:
                host.start()
        self.wait_until(self.is_registered, START_S)
        self.run(START_S)

    def run(self, seconds: float) -> None:
        self.world.run(seconds)
        for host in self.hosts:
            host.check_invariants()

    def wait_until(self, condition: Callable[[], object], limit_s: float) -> None:
        """Run until a condition is true, and fail if that takes longer than the limit."""
        assert self.world.run(limit_s, condition), self.trace()

    def time_ping(self, sender: Host, receiver: Host, limit_s: float = 30.0) -> float:
        """Send one ping, run until it is answered, and return its round-trip time."""
        return self.time_answer(sender, [sender.app.ping(receiver.eid)], limit_s)

    def time_answer(self, sender: Host, pings: Sequence[int], limit_s: float = 30.0) -> float:
        """Run until any of these pings is answered; return the time from the first ping to then."""
        app = sender.app
        numbers = set(pings)
        self.wait_until(lambda: app.answered.keys() & numbers, limit_s)
        answered_at = min(app.answered[number] for number in app.answered.keys() & numbers)
        return answered_at - app.pings[pings[0]]

    def time_outage(self, sender: Host, receiver: Host, seconds: float = 10.0) -> float:
        """Ping every 50 ms for some time from now on; return the time until the first answer."""
        pings = sender.app.ping_every(0.05, receiver.eid, int(seconds / 0.05))
        return self.time_answer(sender, pings, seconds)

    def is_registered(self) -> bool:
        """Return whether every agent runs and knows that it is registered."""
        return all(host.is_running and host.agent.is_registered(self.now) for host in self.hosts)

    def is_up(self, *hosts: Host) -> bool:
        """Return whether all tunnels between these hosts, or else between all hosts, are up."""
        pairs = itertools.permutations(hosts or self.hosts, 2)
        return all(host.tunnel_state(peer) in {"up", "silent"} for host, peer in pairs)

    def resets(self) -> int:
        """Return how often any agent has removed a peer from its data interface."""
        return sum(host.data.removals for host in self.hosts)

    def assert_quiet(self) -> None:
        """Assert that no packet waits in an agent, and that no data tunnel has keepalives on."""
        for host in self.hosts:
            assert host.counter("now.queued_packets") == 0, self.trace()
            assert all(peer.keepalive_s == 0 for peer in host.data.peers.values()), self.trace()

    def _check(self, host: Host) -> None:
        if self.checks_invariants:
            self._invariants.check(host)


class Lab(BaseLab[MapServer]):
    """A lab with the model of the map servers. Its agents run after ``start``."""

    def __init__(
        self,
        *,
        seed: int = 0,
        delay: float = 0.0,
        agents: int = 2,
        servers: int = 3,
        settings: Settings | None = None,
        server_ip_version: int = 4,
    ) -> None:
        """``delay`` is one way, in seconds."""
        super().__init__(seed, delay, settings)
        self.log = Log()
        for number in range(1, servers + 1):
            self.servers.append(MapServer(self.network, number, self.log, server_ip_version))
        self.log.server_list = server_list(self.servers)
        for number in range(1, agents + 1):
            self.add_host(number)

    def _control_address(self, number: int) -> IPv6Address:
        return IPv6Address(f"fd77:676d:6170::a:{number}")

    def _enrol(self, host: Host) -> None:
        self.log.enrolled[host.control_address] = host.prefixes

    @property
    def first_contact_s(self) -> float:
        """The round-trip time of a first packet without faults."""
        return 4 * self.network.delay_s

    @property
    def hedge_s(self) -> float:
        """The time after which an agent also asks a second server."""
        round_trip_s = 2 * self.network.delay_s
        return max(self.settings.hedge_min_s, self.settings.hedge_rtts * round_trip_s)

    def kill_servers(self) -> None:
        for server in self.servers:
            server.die()

    def revive_servers(self) -> None:
        for server in self.servers:
            server.revive()

    def registered_addresses(self, host: Host) -> list[str]:
        """Return the underlay addresses in the mapping of a host."""
        record = self.log.records_of(host.control_address)[0]
        return [str(locator.address) for locator in record.locators]

    def lookup_nonce(self, flags: int) -> int:
        """Return a nonce as an agent would put it into a Map-Request now, with these two flags."""
        milliseconds = int(1000 * self.world.wall_time)
        return flags | milliseconds << 16


def server_list(servers: Iterable[ServerHost]) -> tuple[Record, ...]:
    """Return the records by which map servers tell agents which servers exist."""
    infos = [server.info for server in servers]
    return tuple(
        Record(
            Eid(host_prefix(info.control_address)),
            (Locator(*first_endpoint(info), info.control_key),),
            TTL_MINUTES,
        )
        for info in infos
    )


def start_lab(
    delay: float,
    *faults: Fault,
    seed: int = 0,
    agents: int = 2,
    servers: int = 3,
    settings: Settings | None = None,
) -> Lab:
    """Return a lab whose agents are registered. The faults begin after that."""
    lab = Lab(seed=seed, delay=delay, agents=agents, servers=servers, settings=settings)
    lab.start()
    lab.network.faults += [replace(fault) for fault in faults]  # A copy counts from zero.
    return lab

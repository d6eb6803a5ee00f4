"""A population: a crowd of up to 100,000 ordinary hosts of one server, and what happens to it.

An ordinary host is in a tenant of 100, has two overlay addresses, and is behind a NAT of its own.
The hosts run in one process on the server's machine. If that process falls behind, the server gets
less than real agents would send, so each result says how late the timers were.
"""

import asyncio
import gc
import socket
from collections import defaultdict
from functools import cached_property
from ipaddress import IPv6Address, IPv6Network
from statistics import mean
from typing import NamedTuple, TypeAlias

from bench.samples import LOST
from bench.support.population.load import HOSTS_PER_TENANT, Load
from wgmap.clock import now
from wgmap.identifiers import TenantId
from wgmap.protocol.cluster_key import ClusterKey
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap_agent.core.nonces import Purpose
from wgmap_agent.core.schedule import NEVER
from wgmap_chaos.crowd.crowd import Crowd
from wgmap_chaos.crowd.environment import Environment
from wgmap_chaos.crowd.events import Acknowledgement
from wgmap_chaos.crowd.host import Host
from wgmap_chaos.crowd.identity import EndpointKind, Identity, ServerEndpoint, tenant_name
from wgmap_chaos.crowd.members import OVERLAY, Member
from wgmap_chaos.lab.namespace import socket_in
from wgmap_chaos.run.fleet import CONTACTS_PER_HOUR, PEERS
from wgmap_chaos.workloads import circles

OVERLAY6 = IPv6Network("fd66::1:0:0/96")
QUEUE_WINDOW = 32  # agents that start at a time; with more, they would repeat their messages
BOOT_SPREAD_S = 1.0  # of agents that start "at once"
SETTLE_POLL_S = 0.1
TIMEOUT_S = 900.0

Bodies: TypeAlias = list[dict[str, object]]  # for the admin API


class Return(NamedTuple):
    """The measurements of a mass reconnection, in which all agents register after an outage."""

    times_s: list[float]  # from its start to each agent's registration, in order; LOST for none
    counters: dict[str, int]  # of the messages that all agents sent and received
    max_lag_s: float  # of the crowd's timers


class Traffic(NamedTuple):
    """The messages that agents with peers have sent to their server."""

    per_s: dict[str, float]  # messages, by kind
    peers: float  # of the average agent
    max_lag_s: float  # of the crowd's timers


class Population:
    """The hosts of a crowd, and the measurements on them. Create it on a running loop."""

    def __init__(self, crowd: Crowd) -> None:
        gc.disable()  # A collection would stop all agents for seconds.
        self._crowd = crowd
        self._hosts = crowd.hosts
        self._environment = crowd.environment
        self._awaited = list[asyncio.Future[Acknowledgement]]()

    @classmethod
    def with_tunnels(
        cls, netns: str, server: ServerEndpoint, cluster_key: ClusterKey
    ) -> "Population":
        """Return agents with control tunnels, in a namespace that has their underlay addresses."""
        environment = Environment(cluster_key=cluster_key, active_s=0.0)
        return cls(Crowd(socket_in(netns, socket.AF_INET), [server], environment))

    @classmethod
    def without_tunnels(
        cls, endpoint: tuple[str, int], server_address: IPv6Address
    ) -> "Population":
        """Return agents for ``insecure_listen``. All their control addresses must be local."""
        sock = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        server = ServerEndpoint("server", endpoint, PrivateKey.generate().public, server_address)
        return cls(Crowd(sock, [server], Environment(has_tunnels=False, active_s=0.0)))

    async def create(self, size: int) -> tuple[Bodies, Bodies]:
        """Create agents until there are ``size``, and return the new tenants and the new peers."""
        tenants: Bodies = []
        peers: Bodies = []
        for number in range(len(self._hosts), size):
            identity = self._identity(number)
            self._crowd.add(identity)
            if number % HOSTS_PER_TENANT == 0:
                tenant = identity.tenant
                tenants.append({"name": tenant_name(tenant), "instance_id": tenant})
            peers.append(identity.enrolment())
            await asyncio.sleep(0)
        return tenants, peers

    async def boot_in_queue(self, start: int, stop: int) -> float:
        """Start a slice of the agents without overloading the server; return their rate per second.

        Raises TimeoutError.
        """
        await self._switch_off(start, stop)
        queue = iter(self._hosts[start:stop])

        async def work() -> None:
            for host in queue:
                await self._crowd.start(host)

        started_at = now()
        async with asyncio.timeout(TIMEOUT_S):
            await asyncio.gather(*(work() for _ in range(QUEUE_WINDOW)))
        return (stop - start) / (now() - started_at)

    async def meet_peers(self, start: int, stop: int) -> None:
        """Give the agents of some whole tenants the sizing's peers, for good. Raises StuckError."""
        for host in self._hosts[start:stop]:
            host.active_s = NEVER
        queue = iter(range(start, stop))

        async def work() -> None:
            for number in queue:
                await circles.meet(self._crowd, self._hosts[number], self._circle(number))

        await asyncio.gather(*(work() for _ in range(QUEUE_WINDOW)))

    async def make_contacts(self, seconds: float) -> Traffic:
        """Let the agents contact their peers at the sizing's rate, and count what they send."""
        rng = self._environment.rng
        counters = self._environment.counters
        counters.clear()
        self._crowd.max_lag_s = 0.0
        contacts = 0
        rate = len(self._hosts) * CONTACTS_PER_HOUR / 3600
        started_at = next_at = now()
        while (next_at := next_at + rng.expovariate(rate)) < started_at + seconds:
            await asyncio.sleep(next_at - now())
            number = rng.randrange(len(self._hosts))
            peer = rng.choice(self._circle(number))
            self._hosts[number].look_up(now(), peer.identity.eids[0], Purpose.CONTACT)
            contacts += 1
        await asyncio.sleep(started_at + seconds - now())
        checks = counters["check_sent"]
        others = counters["messages"] - checks - contacts
        counts = {"contact": contacts, "check": checks, "other": others}
        per_s = {kind: count / (now() - started_at) for kind, count in counts.items()}
        peers = mean(host.active_peers for host in self._hosts)
        return Traffic(per_s, peers, self._crowd.max_lag_s)

    async def settle(self) -> float:
        """Wait until all agents have finished their start, and return the seconds that it took.

        Raises TimeoutError.
        """
        started_at = now()
        async with asyncio.timeout(TIMEOUT_S):
            for host in self._hosts:
                while not host.is_settled:  # noqa: ASYNC110  # An event for each would cost more.
                    await asyncio.sleep(SETTLE_POLL_S)
        return now() - started_at

    async def spread_timers(self) -> None:
        """Bring all agents' periodic messages to random phases, as after hours of running."""
        for host in self._hosts:
            self._crowd.spread_timers(host)
            await asyncio.sleep(0)

    async def move_in_turn(self, seconds: float) -> list[float]:
        """Move one agent after another, and return the times until they are registered, in ms.

        Raises TimeoutError.
        """
        latencies = []
        ends_at = now() + seconds
        async with asyncio.timeout(TIMEOUT_S):
            while (moved_at := now()) < ends_at:
                acknowledgement = await self._crowd.move(self._environment.rng.choice(self._hosts))
                latencies.append(1e3 * (acknowledgement.time - moved_at))
        return latencies

    async def count_received_bytes(self, seconds: float) -> int:
        """Wait, and return the bytes that arrived meanwhile, including IP and UDP headers."""
        before = self._crowd.received_bytes
        await asyncio.sleep(seconds)
        return self._crowd.received_bytes - before

    async def boot_all(self) -> None:
        """Let all agents start anew within a second, as after a power cut."""
        await self._switch_off(0, len(self._hosts))
        gc.collect()  # The state of the former runs has cycles.
        loop = asyncio.get_running_loop()
        self._awaited = [loop.create_future() for _ in self._hosts]
        for host, future in zip(self._hosts, self._awaited, strict=True):
            start_at = now() + self._environment.rng.uniform(0, BOOT_SPREAD_S)
            self._environment.timers.call_at(start_at, host.start, future.set_result)

    async def skip_outage(self) -> None:
        """Put all agents into the state that they have after a long time without the server."""
        self._awaited = [self._crowd.skip_outage(host) for host in self._hosts]

    async def watch_return(self, timeout_s: float) -> Return:
        """Wait until all agents are registered, after ``boot_all`` or ``skip_outage``."""
        started_at = now()
        counters = self._environment.counters
        counters.clear()
        self._crowd.max_lag_s = 0.0
        done, missing = await asyncio.wait(self._awaited, timeout=timeout_s)
        times_s = sorted(future.result().time - started_at for future in done)
        return Return(times_s + [LOST] * len(missing), dict(counters), self._crowd.max_lag_s)

    async def offer_at_rate(self, rate: float) -> None:
        """Start this many registrations and contacts per second. All agents must be registered."""
        self._load.offer_at_rate(now(), rate)

    async def watch_load(self, seconds: float) -> tuple[dict[str, float], float]:
        """Wait; return the counts of operations and messages per second, and the timers' lag."""
        started_at = now()
        self._load.counts.clear()
        self._environment.counters.clear()
        self._crowd.max_lag_s = 0.0
        await asyncio.sleep(seconds)
        elapsed_s = now() - started_at
        counts = self._load.counts + self._environment.counters
        rates = {name: count / elapsed_s for name, count in counts.items()}
        return defaultdict(float, rates), self._crowd.max_lag_s

    @cached_property
    def _load(self) -> Load:
        load = Load(self._environment, self._hosts)
        self._environment.observer = load
        return load

    def _circle(self, number: int) -> list[Host]:
        first = number - number % HOSTS_PER_TENANT
        tenant = self._hosts[first : first + HOSTS_PER_TENANT]
        return circles.circle_of(self._hosts[number], tenant, PEERS)

    async def _switch_off(self, start: int, stop: int) -> None:
        for host in self._hosts[start:stop]:
            self._crowd.stop(host)
            await asyncio.sleep(0)

    def _identity(self, number: int) -> Identity:
        member = Member(number)
        tenant, place = divmod(number, HOSTS_PER_TENANT)
        eids = OVERLAY[place], OVERLAY6[number]  # All tenants use the same IPv4 addresses.
        # A server without tunnels answers no probes.
        kind = EndpointKind.BEHIND_NAT if self._environment.has_tunnels else EndpointKind.ALLOWED
        return Identity(
            f"c{number}",
            member.control_key,
            PublicKey(2 * eids[1].packed),
            eids,
            member.underlay,
            TenantId(1 + tenant),
            kind,
        )

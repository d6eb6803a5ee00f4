"""A crowd: up to 100,000 simulated agents of one server, each of which follows an agent's timers.

They run in one process on the server's machine. If that process falls behind, the server gets less
than real agents would send, so each result says how late the timers were.
"""

import asyncio
import gc
import socket
from collections import defaultdict
from collections.abc import Callable
from functools import cached_property
from ipaddress import IPv6Address
from typing import NamedTuple, TypeAlias

from bench.samples import LOST
from bench.support.clients.members import PORT, Member
from bench.support.clients.shared_socket import SharedSocket
from bench.support.crowd.agent import SimulatedAgent
from bench.support.crowd.load import Load
from bench.support.crowd.messages import HOSTS_PER_TENANT, Host
from bench.support.crowd.tunnel import Context
from wgmap.clock import now
from wgmap.lisp.messages import LISP_PORT
from wgmap.protocol.cluster_key import ClusterKey
from wgmap_chaos.lab.namespace import socket_in
from wgmap_chaos.workloads.tunnel import ServerEndpoint

TICK_S = 0.005
MAX_TIMERS_PER_TURN = 64  # Then the socket is read.
HEADER_BYTES = 20 + 8  # IPv4 and UDP
QUEUE_WINDOW = 32  # agents that start at a time; with more, they would repeat their messages
BOOT_SPREAD_S = 1.0  # of agents that start "at once"
SETTLE_POLL_S = 0.1
TIMEOUT_S = 600.0

Bodies: TypeAlias = list[dict[str, object]]  # for the admin API


class Return(NamedTuple):
    """The measurements of a mass reconnection, in which all agents register after an outage."""

    times_s: list[float]  # from its start to each agent's registration, in order; LOST for none
    counters: dict[str, int]  # of the messages that all agents sent and received
    max_lag_s: float  # of the crowd's timers


class Crowd:
    """Many simulated agents with their timers and one socket. Create it on a running loop."""

    def __init__(
        self,
        sock: socket.socket,
        endpoint: tuple[str, int],
        server: ServerEndpoint | None,
        context: Context,
    ) -> None:
        gc.disable()  # A collection would stop all agents for seconds.
        self._context = context
        self._endpoint = endpoint
        self._server = server
        self._socket = SharedSocket(sock, PORT if server else LISP_PORT, self._on_datagram)
        self._agents: list[SimulatedAgent] = []
        self._by_address: dict[bytes, SimulatedAgent] = {}
        self._awaited: dict[SimulatedAgent, asyncio.Future[float]] = {}
        self._received_bytes = 0
        self._max_lag_s = 0.0
        self._task = asyncio.create_task(self._run_timers())

    @classmethod
    def with_tunnels(cls, netns: str, server: ServerEndpoint, cluster_key: ClusterKey) -> "Crowd":
        """Return agents with control tunnels, in a namespace that has their underlay addresses."""
        context = Context(server.control, cluster_key)
        return cls(socket_in(netns, socket.AF_INET), server.endpoint, server, context)

    @classmethod
    def without_tunnels(cls, endpoint: tuple[str, int], server_address: IPv6Address) -> "Crowd":
        """Return agents for ``insecure_listen``. All their control addresses must be local."""
        sock = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        return cls(sock, endpoint, None, Context(server_address))

    async def create(self, size: int) -> tuple[Bodies, Bodies]:
        """Create agents until there are ``size``, and return the new tenants and the new peers."""
        tenants: Bodies = []
        peers: Bodies = []
        for number in range(len(self._agents), size):
            member = Member(number)
            host = Host(member)
            agent = SimulatedAgent(self._context, host, self._server, self._send, self._on_done)
            self._agents.append(agent)
            for address in member.underlay if self._server else (member.control_address,):
                self._by_address[address.packed] = agent
            enrolment = agent.enrolment
            if number % HOSTS_PER_TENANT == 0:
                tenants.append({"name": enrolment["tenant"], "instance_id": host.tenant})
            peers.append(enrolment)
            await asyncio.sleep(0)
        return tenants, peers

    async def boot_in_queue(self, start: int, stop: int) -> float:
        """Start a slice of the agents without overloading the server; return their rate per second.

        Raises TimeoutError.
        """
        queue = iter(self._agents[start:stop])

        async def work() -> None:
            for agent in queue:
                await self._expect(agent, agent.boot, 0.0)

        started_at = now()
        async with asyncio.timeout(TIMEOUT_S):
            await asyncio.gather(*(work() for _ in range(QUEUE_WINDOW)))
        return (stop - start) / (now() - started_at)

    async def settle(self) -> float:
        """Wait until all agents have finished their start, and return the seconds that it took.

        Raises TimeoutError.
        """
        started_at = now()
        async with asyncio.timeout(TIMEOUT_S):
            for agent in self._agents:
                while not agent.is_settled:  # noqa: ASYNC110  # An event for each would cost more.
                    await asyncio.sleep(SETTLE_POLL_S)
        return now() - started_at

    async def spread_timers(self) -> None:
        """Bring all agents' periodic messages to random phases, as after hours of running."""
        for agent in self._agents:
            agent.spread_timers(now())

    async def move_in_turn(self, seconds: float) -> list[float]:
        """Move one agent after another, and return the times until they are registered, in ms.

        Raises TimeoutError.
        """
        latencies = []
        ends_at = now() + seconds
        async with asyncio.timeout(TIMEOUT_S):
            while (moved_at := now()) < ends_at:
                agent = self._context.rng.choice(self._agents)
                latencies.append(1e3 * (await self._expect(agent, agent.move, 0.0) - moved_at))
        return latencies

    async def count_received_bytes(self, seconds: float) -> int:
        """Wait, and return the bytes that arrived meanwhile, including IP and UDP headers."""
        before = self._received_bytes
        await asyncio.sleep(seconds)
        return self._received_bytes - before

    async def boot_all(self) -> None:
        """Let all agents start anew within a second, as after a power cut."""
        for agent in self._agents:
            self._expect(agent, agent.boot, self._context.rng.uniform(0, BOOT_SPREAD_S))

    async def skip_outage(self) -> None:
        """Put all agents into the state that they have after a long time without the server."""
        for agent in self._agents:
            self._expect(agent, agent.skip_outage, 0.0)

    async def watch_return(self, timeout_s: float) -> Return:
        """Wait until all agents are registered, after ``boot_all`` or ``skip_outage``."""
        started_at = now()
        self._context.counters.clear()
        self._max_lag_s = 0.0
        done, missing = await asyncio.wait(self._awaited.values(), timeout=timeout_s)
        times_s = sorted(future.result() - started_at for future in done) + [LOST] * len(missing)
        return Return(times_s, dict(self._context.counters), self._max_lag_s)

    async def offer_at_rate(self, rate: float) -> None:
        """Start this many registrations and contacts per second. All agents must be registered."""
        self._load.offer_at_rate(now(), rate)

    async def watch_load(self, seconds: float) -> tuple[dict[str, float], float]:
        """Wait; return the counts of operations and messages per second, and the timers' lag."""
        started_at = now()
        self._load.counts.clear()
        self._context.counters.clear()
        self._max_lag_s = 0.0
        await asyncio.sleep(seconds)
        elapsed_s = now() - started_at
        counts = self._load.counts + self._context.counters
        rates = {name: count / elapsed_s for name, count in counts.items()}
        return defaultdict(float, rates), self._max_lag_s

    @cached_property
    def _load(self) -> Load:
        return Load(self._context, self._agents)

    def _expect(
        self, agent: SimulatedAgent, action: Callable[[float], None], delay_s: float
    ) -> asyncio.Future[float]:
        """Run an agent's method, and return a future of the time of its next registration."""
        future = asyncio.get_running_loop().create_future()
        self._awaited[agent] = future
        if delay_s:
            self._context.timers.call_at(now() + delay_s, action)
        else:
            action(now())
        return future

    def _on_done(self, agent: SimulatedAgent) -> None:
        if future := self._awaited.pop(agent, None):
            future.set_result(now())

    def _send(self, source: bytes, datagram: bytes) -> None:
        self._socket.send(source, datagram, self._endpoint)

    def _on_datagram(self, destination: bytes, data: bytes, _source: tuple[str, int]) -> None:
        self._received_bytes += len(data) + HEADER_BYTES
        if agent := self._by_address.get(destination):
            agent.on_datagram(now(), data)

    async def _run_timers(self) -> None:
        timers = self._context.timers
        while True:
            self._max_lag_s = max(self._max_lag_s, now() - timers.deadline())
            # Real hosts answer at once, however many there are. If answers waited here for timers,
            # the crowd would collapse by itself, and so tell nothing about the server.
            is_behind = not self._socket.read_batch() or all(
                timers.run_next(now()) for _ in range(MAX_TIMERS_PER_TURN)
            )
            await asyncio.sleep(0 if is_behind else TICK_S)

"""The settings, timers, random numbers and counters that all hosts of a crowd share."""

import random
from collections import Counter
from collections.abc import Callable, Hashable
from dataclasses import dataclass, field, replace
from functools import cached_property
from ipaddress import IPv6Address

from wgmap import clock
from wgmap.addresses import IPNetwork
from wgmap.limits.token_bucket import RateLimiter
from wgmap.protocol.cluster_key import ClusterKey
from wgmap.protocol.parts import Reassembly
from wgmap_agent.core.nonces import Nonces
from wgmap_agent.core.schedule import NEVER, Callback, Timers
from wgmap_agent.core.settings import Settings
from wgmap_agent.core.types import ServerInfo
from wgmap_chaos.crowd.events import Observer
from wgmap_chaos.lab.topology import OVERLAY
from wgmap_cluster.responder import searches


class SharedTimers(Timers):
    """Timers that tell their runner, through ``on_set``, the time of each one that is set."""

    def __init__(self) -> None:
        super().__init__()
        self.on_set: Callable[[float], None] = lambda _: None

    def call_at(self, at: float, callback: Callback, *arguments: Hashable) -> None:
        """Set a timer, or move it. The time NEVER cancels it."""
        super().call_at(at, callback, *arguments)
        self.on_set(at)


class HostTimers(Timers):
    """The timers of one host, of which those without a delay can overtake overdue ones."""

    def run_immediate(self, now: float) -> bool:
        """Run a timer that is set for exactly ``now``, and return whether there was one."""
        if self.deadline() > now:
            return False
        for (callback, arguments), at in self._due.items():
            if at == now:
                self.cancel(callback, *arguments)
                callback(now, *arguments)
                return True
        return False


@dataclass(kw_only=True)
class Environment:
    """The shared state of a crowd's hosts. Its creator may choose the first group of fields."""

    settings: Settings = field(default_factory=Settings)  # of the agents
    # For searches while no server answers. A host also learns it from the list of servers.
    cluster_key: ClusterKey | None = None
    overlay: tuple[IPNetwork, ...] = OVERLAY
    # A peer stays active, and so subscribed to, for this time after a contact in either direction.
    active_s: float = Settings().idle_timeout_s
    # A fixed wait between the copies of a Map-Register. The agent's hedge and backoff would be
    # measured in place of a server's capacity, or of its pause.
    registration_retry_s: float | None = None
    has_tunnels: bool = True  # Otherwise there is one server, with ``insecure_listen``.
    observer: Observer = field(default_factory=Observer)  # of all hosts; it may be replaced
    rng: random.Random = field(default_factory=lambda: random.Random(1))
    epoch: float = field(default_factory=lambda: clock.wall_time() - clock.now())

    servers: tuple[ServerInfo, ...] = ()  # as configured (``Crowd.set_servers``)
    timers: SharedTimers = field(default_factory=SharedTimers)
    # Those of the agent's core, "messages" for all that the hosts send, and those of the tunnels.
    counters: Counter[str] = field(default_factory=Counter)
    reassembly: Reassembly = field(default_factory=Reassembly)
    # A server without tunnels answers no searches, so the crowd applies that server's limit itself.
    search_limit: RateLimiter = field(default_factory=lambda: RateLimiter(searches.TOTAL_RATE))

    @cached_property
    def nonces(self) -> Nonces:
        """The source of the lookups' nonces, of which no two in a crowd are the same."""
        return Nonces(self.epoch, self.rng)

    @cached_property
    def core_settings(self) -> Settings:
        """The settings without the periodic dump of the interface, which a crowd cannot afford."""
        return replace(self.settings, poll_s=NEVER)

    def address_of(self, name: str) -> IPv6Address:
        """Return a configured server's control address, which its replacement inherits.

        Raises KeyError.
        """
        return {server.name: server.control_address for server in self.servers}[name]

    def name_of(self, server: ServerInfo) -> str:
        """Return a server's configured name. The lists that hosts get from servers have none."""
        for known in self.servers:
            if known.control_address == server.control_address:
                return known.name
        return server.name

"""First contacts before and after something happened to servers; and without any server."""

import asyncio
import re
import statistics
import subprocess
import time
from collections.abc import Iterator, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    AsyncExitStack,
    contextmanager,
    suppress,
)
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from wgmap.clock import now
from wgmap.errors import UnavailableError
from wgmap_agent.core.settings import Settings
from wgmap_agent.host.control_client import request
from wgmap_chaos.faults import networks, servers
from wgmap_chaos.lab import inventory, observation, topology
from wgmap_chaos.lab.inventory import AgentEntry, Inventory, ServerEntry
from wgmap_chaos.lab.lab import Lab, forget
from wgmap_chaos.lab.ping import first_reply_ms
from wgmap_chaos.lab.waiting import Deadline
from wgmap_chaos.workloads.flow import Flow

REPLY_S = 3.0  # a first contact that takes longer counts as lost
READY_S = 60.0
RESPONSE_S = 180.0  # at rest WireGuard's handshake, every 120 s, shows that a server lives
_UNREACHABLE = re.compile(r"(Host|Address) [Uu]nreachable")
FAULTS = {
    "killed": servers.one_killed,
    "black-holed": networks.black_holed,
    "stopped": servers.paused,
    "slow": networks.slowed,
}


@contextmanager
def _blocking(fault: AbstractAsyncContextManager[object]) -> Iterator[None]:
    with asyncio.Runner() as runner:
        stack = AsyncExitStack()
        runner.run(stack.enter_async_context(fault))
        try:
            yield
        finally:
            runner.run(stack.aclose())


def all_killed(directory: Path, victims: Sequence[ServerEntry]) -> AbstractContextManager[None]:
    """Kill servers during the block."""
    return _blocking(servers.killed(Lab(directory), [server.name for server in victims]))


@dataclass
class Measured:
    """The first contacts of one case, in ms; None: lost."""

    fault: str
    delay_ms: float
    led: bool  # whether the server was the leader
    hedge_ms: float  # after which the others are asked
    before: list[float | None] = field(default_factory=list)
    after: list[float | None] = field(default_factory=list)
    # of the dead server, as the status says it, twice
    response_age_s: tuple[float, float] | None = None

    @property
    def lost(self) -> int:
        """Return how many first contacts came to nothing."""
        return [*self.before, *self.after].count(None)

    @property
    def growth_ms(self) -> float:
        """Return by how much the median grew."""
        before, after = self.median_ms
        return after - before

    @property
    def median_ms(self) -> tuple[float, float]:
        """Return the medians before and after; infinite where all were lost."""
        return _median(self.before), _median(self.after)

    @property
    def worst_ms(self) -> tuple[float, float]:
        """Return the worst before and after, of those that came."""
        return _worst(self.before), _worst(self.after)

    @property
    def held(self) -> bool:
        """Say whether nothing was lost and the median grew by one hedge delay at most."""
        return not self.lost and self.growth_ms <= self.hedge_ms


@dataclass(frozen=True, slots=True)
class Alone:
    """What agents do without any server."""

    family: int
    flow_sent: int
    flow_lost: int
    refused_after_s: float | None  # a new contact; None: no error arrived
    configured_s: float


# In the overlay and nobody's: an agent reaches known peers from its cache.
UNKNOWN_EIDS = ("10.66.250.1", "fd66::fa")


class Ground:
    """A running lab with three servers."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory

    @property
    def lab(self) -> Inventory:
        """``lab.json`` as it is now."""
        return inventory.read(topology.paths(self.directory).inventory)

    def measure(self, fault: str, delay_ms: float, contacts: int) -> Measured:
        """Make contacts, let a fault befall the server that is preferred, make as many again."""
        self.settle()
        initiator, target = self.lab.agents[:2]
        server = self.preferred(initiator)
        hedge_ms = hedge_delay_ms(status(initiator), server.name)
        measured = Measured(fault, delay_ms, server.name == self.leader(), hedge_ms)
        measured.before = contacts_ms(initiator, target, contacts)
        with _blocking(FAULTS[fault](Lab(self.directory), server.name)):
            measured.after = contacts_ms(initiator, target, contacts)
            if fault != "slow":
                measured.response_age_s = self._heard_twice(initiator, server)
        return measured

    def measure_two(self, delay_ms: float, contacts: int) -> Measured:
        """Measure the same with two servers killed, the preferred one among them."""
        self.settle()
        initiator, target = self.lab.agents[:2]
        first = self.preferred(initiator)
        other = next(one for one in self.lab.servers if one.name != first.name)
        hedge_ms = hedge_delay_ms(status(initiator), first.name)
        led = self.leader() in (first.name, other.name)
        measured = Measured("two killed", delay_ms, led, hedge_ms)
        measured.before = contacts_ms(initiator, target, contacts)
        with all_killed(self.directory, (first, other)):
            measured.after = contacts_ms(initiator, target, contacts)
        return measured

    async def without_any(self, family: int, seconds: float, configured_s: float) -> Alone:
        """Kill every server: an established flow continues, a new contact is refused in the end.

        ``family``: 0 for IPv4, 1 for IPv6.
        """
        await asyncio.to_thread(self.settle)
        source, target = self.lab.agents[:2]
        if first_reply_ms(source.netns, str(target.eids[family]), REPLY_S) is None:
            raise TimeoutError("no tunnel to begin with")
        async with servers.killed(Lab(self.directory), [s.name for s in self.lab.servers]):  # noqa: SIM117
            async with Flow(source.netns, target.netns, target.eids[family]) as flow:
                refused = asyncio.create_task(
                    asyncio.to_thread(refused_after_s, source, UNKNOWN_EIDS[family], configured_s)
                )
                await asyncio.sleep(seconds)
                took = await refused
        record = flow.record
        return Alone((4, 6)[family], len(record.sent), len(record.lost), took, configured_s)

    # ------------------------------------------------------------------------- what is there

    def settle(self) -> None:
        """Wait for a leader, and until all servers are authoritative and answer every agent."""
        Deadline(READY_S).wait(self._is_settled, lambda: f"servers and agents: {self.describe()}")

    def describe(self) -> str:
        """Say what servers and agents know, for an error."""
        agents = [observation.agent_status(agent.socket) for agent in self.lab.agents]
        return f"leader {self.leader()}, agents {agents}"

    def leader(self) -> str | None:
        """Return the name of the server that all the others agree on."""
        views = [server_view(one) for one in self.lab.servers]
        leaders = {None if view is None else view.get("leader") for view in views}
        return leaders.pop() if len(leaders) == 1 else None

    def preferred(self, agent: AgentEntry) -> ServerEntry:
        """Return the server that an agent asks first."""
        names = [one["name"] for one in status(agent)["servers"] if one["preferred"]]
        return self.lab.server(names[0])

    def _is_settled(self) -> bool:
        views = [server_view(one) for one in self.lab.servers]
        if self.leader() is None or any(not _all_authoritative(view) for view in views):
            return False
        return all(_reaches_all_servers(agent) for agent in self.lab.agents)

    def _heard_twice(self, agent: AgentEntry, server: ServerEntry) -> tuple[float, float]:
        """Read twice how long ago a server responded, a second and more apart.

        Its WireGuard device outlives it, and a handshake counts as a response. There is one for a
        new session and one when the agent resets the tunnel, so of three seconds one is without.
        """
        first = later = last_response_s(agent, server)
        for _ in range(3):
            time.sleep(1.0)  # the interval that is measured
            first, later = later, last_response_s(agent, server)
            if later >= first + 1.0:
                break
        return first, later


def contacts_ms(initiator: AgentEntry, target: AgentEntry, count: int) -> list[float | None]:
    """Make first contacts in a row, over IPv4 and IPv6 in turns; ms until the first reply."""
    found: list[float | None] = []
    for number in range(count):
        forget(initiator, target)
        found.append(first_reply_ms(initiator.netns, str(target.eids[number % 2]), REPLY_S))
    return found


def refused_after_s(source: AgentEntry, eid: str, configured_s: float) -> float | None:
    """Ping an unknown address once; return when the ICMP error arrived."""
    argv = ["ip", "netns", "exec", source.netns, "ping", "-n", "-c", "1"]
    argv += ["-W", str(int(configured_s) + 10), eid]
    began = now()
    with subprocess.Popen(argv, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        for line in process.stdout:
            if _UNREACHABLE.search(line):
                return now() - began
    return None


def hedge_delay_ms(told: Any, server: str) -> float:
    """Return the longest after which the others are asked, from the round trip in a status."""
    settings = Settings()
    rtt_ms = next(one["rtt_ms"] for one in told["servers"] if one["name"] == server)
    return max(settings.hedge_min_s * 1e3, settings.hedge_rtts * float(rtt_ms))


def status(agent: AgentEntry) -> Any:
    """Return an agent's status; raises UnavailableError."""
    return request(agent.socket, {"op": "status"})


def last_response_s(agent: AgentEntry, server: ServerEntry) -> float:
    """Return how long ago an agent heard a server, as it says itself."""
    told = status(agent)["servers"]
    return float(next(one["last_response_s"] for one in told if one["name"] == server.name) or 0)


def server_view(server: ServerEntry) -> Any:
    """Return what a server says of the cluster; None where it does not answer."""
    with suppress(UnavailableError):
        return observation.admin_get(server.admin_socket, "/v1/status")
    return None


def _all_authoritative(view: Any) -> bool:
    return view is not None and all(one["authoritative"] for one in view["servers"])


def _reaches_all_servers(agent: AgentEntry) -> bool:
    told = observation.agent_status(agent.socket)
    if told is None or not told["registered"]:
        return False
    heard = [one["last_response_s"] for one in told["servers"]]
    some_preferred = any(one["preferred"] for one in told["servers"])
    return some_preferred and all(one is not None and one < RESPONSE_S for one in heard)


def _worst(values: Sequence[float | None]) -> float:
    return max((value for value in values if value is not None), default=float("inf"))


def _median(values: Sequence[float | None]) -> float:
    known = [value for value in values if value is not None]
    return statistics.median(known) if known else float("inf")

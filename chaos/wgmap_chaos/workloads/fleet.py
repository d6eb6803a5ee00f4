"""A fleet of simulated clients that register, look up and refresh at given rates."""

import asyncio
from collections.abc import Callable, Coroutine, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address
from random import Random
from typing import Any

from wgmap.clock import now
from wgmap.identifiers import TenantId
from wgmap_chaos.history.records import Call, Op
from wgmap_chaos.workloads.background import Pace
from wgmap_chaos.workloads.client import Identity, SimulatedClient

FIRST_EID = IPv4Address("10.66.208.0")  # above those of the lab's agents, devices and LAN
# The registered endpoints are placeholders: no agent has a tunnel to a simulated client.
FIRST_UNDERLAY = IPv4Address("192.0.2.11")
HOT = 8  # this many clients get HOT_SHARE of all calls, which makes calls on one EID overlap
HOT_SHARE = 0.5
RETIRED_SHARE = 0.1  # of the calls concern clients that are revoked, or about to be
TRESPASS_SHARE = 0.03  # of the lookups ask in another tenant, if there is one
MAX_PENDING = 2000  # further calls are skipped


@dataclass(frozen=True, slots=True)
class Rates:
    """Calls per second of the whole fleet."""

    registers: float
    lookups: float
    refreshes: float
    askers: int  # clients that send lookups, each of which subscribes for an hour


def identity(number: int, tenants: Sequence[int]) -> Identity:
    """Return a new client's identity. Tenants are assigned round robin, and reuse the same EIDs."""
    offset, turn = divmod(number, len(tenants))
    underlay = FIRST_UNDERLAY + number % 200
    return Identity(f"l{number}", FIRST_EID + offset, underlay, tenant=TenantId(tenants[turn]))


class Fleet:
    """Drives the clients, and passes each completed call to ``record``."""

    def __init__(
        self, rates: Rates, pace: Pace, rng: Random, record: Callable[[Call], None]
    ) -> None:
        self._rates = rates
        self._pace = pace
        self._rng = rng
        self._record = record
        self.clients: list[SimulatedClient] = []
        self.retired: list[SimulatedClient] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._stopped = asyncio.Event()

    def add(self, client: SimulatedClient) -> None:
        """Add a simulated client to the workload."""
        self.clients.append(client)

    @property
    def silent(self) -> list[SimulatedClient]:
        """The clients that never send lookups."""
        return self.clients[self._rates.askers :]

    def retire(self, client: SimulatedClient) -> None:
        """Mark a client for revocation; it is still looked up, and still tries to register."""
        self.clients.remove(client)
        self.retired.append(client)

    async def run(self) -> None:
        """Run until stopped, then wait for the pending calls."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._repeat(self._rates.registers, self._register))
            tasks.create_task(self._repeat(self._rates.lookups, self._lookup))
            tasks.create_task(self._repeat(self._rates.refreshes, self._refresh))
        await asyncio.gather(*self._tasks)

    def stop(self) -> None:
        """Start no further call."""
        self._stopped.set()

    async def _repeat(self, rate: float, call: Callable[[], Coroutine[Any, Any, Call]]) -> None:
        due = now()
        while not self._stopped.is_set() and rate > 0:
            due = max(due + self._rng.expovariate(rate * self._pace.share), now() - 1.0)
            await asyncio.sleep(max(0.0, due - now()))
            if len(self._tasks) < MAX_PENDING:
                self._start(call())

    def _start(self, call: Coroutine[Any, Any, Call]) -> None:
        async def work() -> None:
            self._record(await call)

        task = asyncio.create_task(work())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _register(self) -> Call:
        return await self._target().register()

    async def _lookup(self) -> Call:
        return await self._ask(Op.LOOKUP)

    async def _refresh(self) -> Call:
        return await self._ask(Op.REFRESH)

    async def _ask(self, op: Op) -> Call:
        target = self._target().identity
        askers = self.clients[: self._rates.askers]
        other_tenants = [asker for asker in askers if asker.identity.tenant != target.tenant]
        same_tenant = [asker for asker in askers if asker not in other_tenants]
        if other_tenants and self._rng.random() < TRESPASS_SHARE:
            return await self._rng.choice(other_tenants).ask(target, Op.TRESPASS)
        return await self._rng.choice(same_tenant).ask(target, op)

    def _target(self) -> SimulatedClient:
        if self.retired and self._rng.random() < RETIRED_SHARE:
            return self._rng.choice(self.retired)
        return self._choose(self.clients)

    def _choose(self, clients: Sequence[SimulatedClient]) -> SimulatedClient:
        if self._rng.random() < HOT_SHARE:
            clients = clients[:HOT]
        return self._rng.choice(clients)

"""The workload of the simulated clients, which are hosts of a crowd: who calls whom, and when.

The *checked calls* come at rates of the whole fleet, and half of them concern a few hosts, so that
calls on one EID overlap. Besides, each host may move and make contacts in its tenant at its own
rates. All of it is recorded alike. The hosts may also begin with a number of peers (``circles``),
which they then keep. The fleet has a process of its own (``fleet_process``).

An agent soon avoids a server that is cut off, and prefers any answer with authority. That would
hide the answers that the checkers most need to see. So some checked lookups are *audited*: they are
sent once more, to one random server, whose answer is recorded whatever it is.

An agent never repeats an older registration, so the servers would seldom get two out of order.
Hence some checked registrations *race* an older one, which has just been sent to a random server.
"""

import asyncio
import gc
import os
from collections import defaultdict
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import suppress
from functools import partial
from ipaddress import IPv4Address
from random import Random
from typing import Any, NamedTuple, TypeVar

from wgmap.clock import now
from wgmap_agent.core.nonces import Purpose
from wgmap_agent.core.schedule import NEVER
from wgmap_chaos.crowd.host import Host
from wgmap_chaos.crowd.identity import Identity, ServerEndpoint
from wgmap_chaos.crowd.members import PORT, Member
from wgmap_chaos.history.records import CROWD, Call, Late, Op, Record
from wgmap_chaos.lab import priority
from wgmap_chaos.lab.waiting import until, until_true
from wgmap_chaos.workloads import circles, probes, recorded_crowd
from wgmap_chaos.workloads.background import Pace, running
from wgmap_chaos.workloads.census import Census
from wgmap_chaos.workloads.missed_changes import MissedChanges
from wgmap_chaos.workloads.recorded_crowd import RecordedCrowd

FIRST_EID = IPv4Address("10.66.208.0")  # above those of the lab's agents, devices and LAN
FIRST_WITNESS_EID = IPv4Address("10.66.207.0")
# The numbers of ``Member``. The probes have those below.
FIRST_WITNESS = 100
DEAF = 199
FIRST_CLIENT = 200
HOT = 8  # this many clients get HOT_SHARE of the checked calls
HOT_SHARE = 0.5
RETIRED_SHARE = 0.1  # of the calls concern clients that are revoked, or about to be
TRESPASS_SHARE = 0.03  # of the lookups ask in another tenant, if there is one
AUDIT_SHARE = 0.5  # of the checked lookups and refreshes
RACE_SHARE = 0.25  # of the checked registrations
MIN_SPARE = 4  # clients that are no askers; with fewer, none is revoked
MAX_PENDING = 2000  # further calls are skipped
WINDOW = 32  # hosts that start, or are read at the end, at a time

Item = TypeVar("Item")


class Plan(NamedTuple):
    """The size and the rates of a fleet, with the names and units of a scenario's ``[load]``."""

    netns: str
    seed: int
    responders: int  # of each server
    tenants: Sequence[int]  # instance IDs: that of the default tenant, then consecutive ones
    clients: int
    askers: int
    peers: int
    registers: float
    lookups: float
    refreshes: float
    checks: float
    moves_per_day: float
    contacts_per_hour: float
    has_probes: bool  # whose registrations are read at the end too

    def client(self, number: int) -> Identity:
        """Return a client's identity. Tenants are assigned round robin, and reuse the same EIDs."""
        offset, turn = divmod(number, len(self.tenants))
        member = Member(FIRST_CLIENT + number)
        return recorded_crowd.identity(f"l{number}", member, FIRST_EID + offset, self.tenants[turn])

    def witnesses(self) -> list[Identity]:
        """Return the hosts that watch the responders, at least one for each that has a tenant."""
        return [
            recorded_crowd.identity(
                f"witness{number}", Member(FIRST_WITNESS + number), FIRST_WITNESS_EID, tenant
            )
            for number, tenant in enumerate(self.tenants[: self.responders + 1])
        ]

    def deaf(self) -> Identity:
        """Return the host of ``missed_changes``, which is in the tenant of the first client."""
        return recorded_crowd.identity("deaf", Member(DEAF), FIRST_WITNESS_EID + 1)

    def enrolments(self) -> list[dict[str, object]]:
        """Return the entries for ``POST /v1/imports`` of all hosts that the fleet starts with."""
        hosts = (*self.witnesses(), self.deaf(), *map(self.client, range(self.clients)))
        return [host.enrolment() for host in hosts]


class Fleet:
    """Drives the clients. The harness calls its public methods through ``FleetProcess``."""

    def __init__(
        self, plan: Plan, servers: Sequence[ServerEndpoint], record: Callable[[Record], None]
    ) -> None:
        """Create the hosts on the running loop; nothing is sent yet."""
        self._plan = plan
        self._record = record
        self._servers = [server.name for server in servers]
        self._rng = Random(f"fleet {plan.seed}")  # noqa: S311  # must be reproducible
        hosts_rng = Random(f"hosts {plan.seed}")  # noqa: S311  # as above
        self._calls = RecordedCrowd(plan.netns, PORT, servers, hosts_rng, record)
        self._crowd = self._calls.crowd
        if plan.peers:
            self._crowd.environment.active_s = NEVER
        self._witnesses = [self._crowd.add(witness) for witness in plan.witnesses()]
        self._clients: list[Host] = []
        self._retired: list[Host] = []
        self._by_tenant = defaultdict[int, list[Host]](list)  # the clients, the askers first
        for number in range(plan.clients):
            self._admit(self._crowd.add(plan.client(number)))
        self._askers = set(self._clients[: max(plan.askers, len(plan.tenants))])
        self._census = Census(self._witnesses, self._clients, plan.responders)
        deaf = self._crowd.add(plan.deaf())
        self._missed_changes = MissedChanges(self._calls, deaf, self._clients[0], record)
        self._pace = Pace()
        self._tasks: set[asyncio.Task[object]] = set()
        self._stopped = asyncio.Event()

    async def set_servers(self, servers: Sequence[ServerEndpoint]) -> None:
        """Tell the hosts the keys of servers that were replaced."""
        self._crowd.set_servers(servers)

    async def start(self) -> None:
        """Start the enrolled hosts, a few at a time, and give them peers. Raises StuckError."""

        async def start(host: Host) -> None:
            await self._calls.start(host)
            await until_true(lambda: host.is_settled, f"{host.identity.name} has started")
            self._crowd.spread_timers(host)

        async def meet(host: Host) -> None:
            await circles.meet(self._crowd, host, self._circle(host))

        await _for_each(start, self._crowd.hosts)
        await _for_each(meet, self._clients)
        gc.freeze()  # A collection that visited all hosts would make them miss their timers.
        # Real hosts have cores of their own, and do not wait while the servers start.
        with suppress(PermissionError):
            priority.favour([os.getpid()])

    async def run(self) -> None:
        """Make calls until stopped, then wait until no registration is left. Raises StuckError."""
        plan = self._plan
        checked = (
            (plan.registers, self._register),
            (plan.lookups, partial(self._ask, Op.LOOKUP)),
            (plan.refreshes, partial(self._ask, Op.REFRESH)),
            (plan.checks, lambda: self._spawn(self._missed_changes.miss_one())),
        )
        own = (
            (plan.clients * plan.moves_per_day / 86_400, self._move),
            (plan.clients * plan.contacts_per_hour / 3_600, self._contact),
        )
        async with running(
            self._pace.run(lambda _: None),
            self._census.run(self._servers, self._record),
            self._record_lateness(),
            *(self._repeat(rate, self._pace, call) for rate, call in checked if rate),
            *(self._repeat(rate, Pace(), call) for rate, call in own if rate),
        ):
            await self._stopped.wait()
        await asyncio.gather(*self._tasks)
        # A host repeats its registration for ever, and would change the state while that is read.
        # Only the askers are waited for: if another's enrolment is lost, the reading must show it.
        spare = self._clients[len(self._askers) :]
        for host in self._retired + [host for host in spare if not host.is_settled]:
            self._crowd.stop(host)
        await until_true(
            lambda: all(host.is_settled for host in self._askers), "all askers are registered"
        )

    async def stop(self) -> None:
        """Start no further call."""
        self._stopped.set()

    async def close(self) -> None:
        """End the pending calls, of which the registrations are still recorded, and the hosts."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        self._crowd.close()

    async def add(self, number: int) -> None:
        """Start a further client, which an operator has enrolled."""
        host = self._crowd.add(self._plan.client(number))
        self._spawn(self._calls.start(host))
        await asyncio.sleep(0)  # No other call may find the host switched off.
        self._admit(host)

    async def retire(self) -> str | None:
        """Choose a client for revocation, and return its name; None if there are too few.

        It is still looked up, and still tries to register.
        """
        spare = self._clients[len(self._askers) :]
        if len(spare) < MIN_SPARE:
            return None
        host = self._rng.choice(spare)
        self._clients.remove(host)
        self._by_tenant[host.identity.tenant].remove(host)
        self._census.remove(host)
        self._retired.append(host)
        return host.identity.name

    async def responder_problem(self, server: str) -> str:
        """Query one server's responders directly, and describe a failure; return "" if they work.

        The workload's lookups fail over to other servers, and so would hide a dead responder.
        """
        hosts = self._witnesses + self._clients[: min(self._plan.askers, HOT)]
        answers = await asyncio.gather(
            *(self._crowd.look_up(host, host.identity.eids[0], only=server) for host in hosts)
        )
        unanswered = ", ".join(
            host.identity.name
            for host, answer in zip(hosts, answers, strict=True)
            if not answer.is_authoritative
        )
        return f"no authoritative answer for {unanswered}" if unanswered else ""

    async def registration_numbers(self, server: str) -> dict[str, int]:
        """Return the number of each EID's registration, as one server reports it with authority.

        Raises StuckError.
        """
        numbers = {}
        # One refresh of each EID shows the linearizability checker the end of its history.
        op = Op.REFRESH if server == self._servers[0] else Op.LOOKUP

        async def ask(target: Identity) -> Call | None:
            asker = self._by_tenant[target.tenant][0]
            call = await self._calls.ask_at(server, asker, target, op)
            return call if call.authoritative else None

        async def read(target: Identity) -> None:
            call = await until(partial(ask, target), f"{server} answers authoritatively")
            numbers[call.key] = call.result or 0

        targets = [host.identity for host in self._crowd.hosts]
        await _for_each(read, targets + (probes.identities() if self._plan.has_probes else []))
        return numbers

    def _admit(self, host: Host) -> None:
        self._clients.append(host)
        self._by_tenant[host.identity.tenant].append(host)

    async def _record_lateness(self) -> None:
        """Record each second's longest delay of the hosts' timers, which lowers their load."""
        while True:
            self._crowd.max_lag_s = 0.0
            await asyncio.sleep(1.0)
            if (lag_s := self._crowd.max_lag_s) > probes.LATE_S:
                self._record(Late(who=CROWD, at=now() - lag_s, by_s=lag_s))

    async def _repeat(self, rate: float, pace: Pace, call: Callable[[], None]) -> None:
        due = now()
        while True:
            due = max(due + self._rng.expovariate(rate * pace.share), now() - 1.0)
            await asyncio.sleep(max(0.0, due - now()))
            if len(self._tasks) < MAX_PENDING:
                call()

    def _spawn(self, call: Coroutine[Any, Any, object]) -> None:
        task = asyncio.create_task(call)
        self._tasks.add(task)
        task.add_done_callback(self._on_done)

    def _on_done(self, task: asyncio.Task[object]) -> None:
        if task.cancelled() or task.exception() is None:  # ``run`` raises the error of another.
            self._tasks.discard(task)

    def _move(self) -> None:
        self._spawn(self._calls.move(self._rng.choice(self._clients)))

    def _contact(self) -> None:
        host = self._rng.choice(self._clients)
        if others := self._circle(host) or self._neighbours(host):
            target = self._rng.choice(others).identity
            self._spawn(self._calls.ask(host, target, Op.LOOKUP, Purpose.CONTACT))

    def _register(self) -> None:
        host = self._target()
        if self._rng.random() < RACE_SHARE:
            self._spawn(self._calls.register(host, only=self._rng.choice(self._servers)))
        self._spawn(self._calls.register(host))

    def _ask(self, op: Op) -> None:
        target = self._target()
        identity = target.identity
        server = self._rng.choice(self._servers)
        # A server ignores a trespass, and a client would take it for dead. A witness knows better.
        strangers = [each for each in self._witnesses if each.identity.tenant != identity.tenant]
        if strangers and self._rng.random() < TRESPASS_SHARE:
            stranger = self._rng.choice(strangers)
            self._spawn(self._calls.ask_at(server, stranger, identity, Op.TRESPASS))
            return
        others = self._neighbours(target)
        askers = [host for host in others if host in self._askers]
        asker = self._rng.choice(askers or others or [target])
        self._spawn(self._calls.ask(asker, identity, op, Purpose.CONTACT))
        if self._rng.random() < AUDIT_SHARE:
            self._spawn(self._calls.ask_at(server, asker, identity, op))

    def _circle(self, host: Host) -> list[Host]:
        return circles.circle_of(host, self._by_tenant[host.identity.tenant], self._plan.peers)

    def _neighbours(self, host: Host) -> list[Host]:
        return [other for other in self._by_tenant[host.identity.tenant] if other is not host]

    def _target(self) -> Host:
        if self._retired and self._rng.random() < RETIRED_SHARE:
            return self._rng.choice(self._retired)
        is_hot = self._rng.random() < HOT_SHARE
        return self._rng.choice(self._clients[:HOT] if is_hot else self._clients)


async def _for_each(action: Callable[[Item], Awaitable[None]], items: Iterable[Item]) -> None:
    """Run an action on all items, on WINDOW at a time, so that no server is overloaded."""
    queue = iter(items)

    async def work() -> None:
        for item in queue:
            await action(item)

    await asyncio.gather(*(work() for _ in range(WINDOW)))

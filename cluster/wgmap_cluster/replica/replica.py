"""The replica as a whole: which parts there are, and how they hang together."""

import asyncio
import os
import random
from collections.abc import Callable, Coroutine, Iterable
from datetime import UTC, datetime
from functools import partial
from typing import Any, TypeAlias

from msgspec.structs import replace

from wgmap.addresses import IPAddress, prefix_to_bytes
from wgmap.clock import now
from wgmap.daemon import collector
from wgmap.daemon.log import Log
from wgmap_cluster.bootstrap import bootstrap_command
from wgmap_cluster.config import ServerConfig
from wgmap_cluster.interfaces.control import ControlPeers
from wgmap_cluster.log.interface import Outcome, ReplicatedLog, Role
from wgmap_cluster.replica.expiry import TICK_S, LeaderClock
from wgmap_cluster.replica.publisher import Publisher
from wgmap_cluster.state.commands import Command, Refused, SetServer
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.prefixes import text
from wgmap_cluster.stream.messages import SOCKET_NAME, CountersView, ReplicaStatus
from wgmap_cluster.stream.proposer import Proposer, ServerNote, UpgradeRequiredError, free_bytes

BOOTSTRAP_RETRY_S = 0.3
PUBLISH_S = 0.1
RENEWALS = 8  # of a lease within its length, and so many under way at most
FULL_GC_EVERY = 360  # collections, an hour: operators' requests leave more behind than datagrams
# Between two counts of the agents that can be reached: 60 times what one takes, for that grows
# with the peers (mostly for the device), within these bounds.
REACHABLE_S, REACHABLE_MOST_S, REACHABLE_REST = 1.0, 30.0, 60
_LOG = Log("replica")
Part: TypeAlias = Callable[[], Coroutine[Any, Any, None]]


class Replica:
    """Runs until it is cancelled or a part of it fails."""

    def __init__(
        self,
        config: ServerConfig,
        machine: Machine,
        log: ReplicatedLog,
        control: ControlPeers | None,
        moved: Callable[[], Iterable[tuple[str, IPAddress]]] = tuple,
    ) -> None:
        """Put the parts together; nothing is read or started yet.

        ``control``: the peers of that interface; None: there is none. ``moved``: the servers that
        come from another address than the table has.
        """
        self._config, self._moved = config, moved
        self._control = control
        self.machine = machine
        self.log = log
        self._proposer = Proposer(config.server.name, log)
        self._lease_until = 0.0  # by this server's own clock
        self._held_lease = False
        self.feeder = Publisher(machine, log, self._proposer, self.glance)
        log.on_asked(self.feeder.contacts)
        self._reachable: int | None = None
        self._caught_up = asyncio.Event()

    def note(self) -> ServerNote:
        """Return what this server tells others about itself, as of now."""
        status = self.log.status()
        return ServerNote(
            applied=status.applied,
            authoritative=now() < self._lease_until,
            reachable_agents=self._reachable,
            candidate=status.role is Role.CANDIDATE,
            served=self.feeder.served(),
            free_bytes=free_bytes(self._config.server.state_dir),
            wall_s=int(datetime.now(UTC).timestamp()),
        )

    def glance(self) -> ReplicaStatus:
        """Return what operators are shown; responders reported their counters a second ago."""
        histograms = self.log.histograms()
        for responder in self.feeder.responders:
            histograms |= responder.histograms
        counters: CountersView = {
            "replica": dict(self.feeder.counters),
            "log": self.log.stats(),
            "responders": [one.counters for one in self.feeder.responders],
            "histograms": histograms,
        }
        state = self.log.status(), self.log.members(), self.note().encode()
        return ReplicaStatus(*state, self.feeder.responding(), counters)

    async def run(self, *others: Part) -> None:
        """Open the log and serve, with ``others`` as well; raises LogError, groups."""
        parts: list[Part] = [
            partial(collector.collect, full_every=FULL_GC_EVERY),
            partial(self.feeder.serve, self._config.server.state_dir / SOCKET_NAME),
            self._keep_lease,
            self._found,
            self._publish,
            self._count,
            self._keep_tunnels,
            self._keep_clock,
        ]
        await self.log.start()
        try:
            _LOG.info("replica running", server=self._config.server.name, index=self.machine.index)
            async with asyncio.TaskGroup() as group:
                for part in (*parts, *others):
                    group.create_task(part())
        finally:
            await self.log.stop()

    async def _keep_lease(self) -> None:
        """Keep this server's answers authoritative, without comparing the clocks of two machines.

        A read barrier that was asked for at this server's own time r proves, once it has been
        passed, that all that was acknowledged before r is applied here: so until r + staleness no
        answer is older than the staleness bound. Renewals overlap, for each takes four times the
        way to a leader that is far away.
        """
        async with asyncio.TaskGroup() as renewals:
            while True:
                renewals.create_task(self._renew_lease())
                await asyncio.sleep(self._config.server.staleness_s / RENEWALS)

    async def _renew_lease(self) -> None:
        staleness_s = self._config.server.staleness_s
        until = now() + staleness_s
        index = await self.log.read_barrier(staleness_s)
        if index is not None and max(now(), self._lease_until) < until:
            self._lease_until = until
            self._caught_up.set()
            self.feeder.lease(until)
        holds = now() < self._lease_until
        if holds != self._held_lease:
            self._held_lease = holds
            (_LOG.info if holds else _LOG.warning)("lease " + ("acquired" if holds else "expired"))

    async def _found(self) -> None:
        """Found the cluster where there is none: every server tries, one takes effect."""
        cluster_id = os.urandom(16)
        while not self.machine.state.cluster.id:
            if await self.log.read_barrier() is not None and not self.machine.state.cluster.id:
                origin = self._proposer.origin("bootstrap")
                await self._propose(bootstrap_command(self._config, cluster_id, origin))
            await asyncio.sleep(BOOTSTRAP_RETRY_S * random.uniform(0.5, 1.5))  # noqa: S311
        state = self.machine.state
        _LOG.info(
            "cluster created",
            servers=",".join(sorted(state.servers)),
            overlay=" ".join(map(text, state.cluster.overlay)),
        )
        if set(state.cluster.overlay) != set(map(prefix_to_bytes, self._config.overlay.prefixes)):
            _LOG.warning("overlay.prefixes differs from the cluster's overlay and is ignored")

    async def _publish(self) -> None:
        while True:
            self.log.publish(self.note().encode())
            self.feeder.look()
            await asyncio.sleep(PUBLISH_S)

    async def _count(self) -> None:
        """Keep what the note says of the agents that can be reached."""
        while self._control is not None:
            began = now()
            self._reachable = await self._control.count_reachable()
            rest = REACHABLE_REST * (now() - began)
            await asyncio.sleep(min(max(REACHABLE_S, rest), REACHABLE_MOST_S))

    async def _keep_tunnels(self) -> None:
        """Leave the tunnels as they are until this server has caught up.

        Before that its table may be empty or old: established tunnels would be torn down.
        """
        await self._caught_up.wait()
        if self._control is not None:
            await self._control.run()

    async def _keep_clock(self) -> None:
        clock = LeaderClock()
        while True:
            await asyncio.sleep(TICK_S)
            status = self.log.status()
            term = status.term if status.role is Role.LEADER else None
            command = clock.tick(now(), term, self.machine.state)
            if command is not None:
                await self._propose(command)
            await self._follow_servers(status.leader)

    async def _follow_servers(self, leader: str | None) -> None:
        """Have the table name the address from which another server comes: it has moved.

        The leader sees to that, and for a leader that has moved the others.
        """
        own = self._config.server.name
        for name, address in self._moved():
            row = self.machine.state.servers.get(name)
            if row is not None and leader in {own, name}:
                _LOG.info("server moved", server=name, addresses=address)
                new = replace(row, underlay=address.packed)
                await self._propose(SetServer(new, self._proposer.origin()))

    async def _propose(self, command: Command) -> None:
        try:
            proposal = await self._proposer.propose(command)
        except UpgradeRequiredError:
            self.feeder.counters["housekeeping.needs_upgrade"] += 1
            return
        if proposal.outcome is not Outcome.APPLIED:
            self.feeder.counters["housekeeping.not_committed"] += 1
        if isinstance(proposal.result, Refused):
            _LOG.debug("refused", command=type(command).__name__, reason=proposal.result)

"""Keeps the log's voting members, and the membership file, in line with the table of servers.

Operators change only the table. The leader alone changes the members, one round after the other,
so a promotion never crosses a removal, and a new leader finishes what its predecessor began:

- A server that joins gets a row first, which gives it the tunnels that it needs to catch up.
- A retiring server keeps its row until it has lost its vote, because the others must reach it for
  as long as it votes.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

from wgmap.addresses import Endpoint
from wgmap_cluster import membership_file
from wgmap_cluster.log.interface import Member, Outcome, RefusedError, ReplicatedLog, Role
from wgmap_cluster.membership_file import SavedMembership
from wgmap_cluster.state.commands import Command, RemoveServer
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Server
from wgmap_cluster.stream.proposer import Proposer
from wgmap_cluster.stream.watch import follow

ROUND_PAUSE_S = 0.1
ATTEMPT_TIMEOUT_S = 1.0


def member_of(server: Server, raft_port: int) -> Member:
    """Return a server as a member of the log."""
    return Member(server.name, str(Endpoint(ip_address(server.mesh_address), raft_port)))


class Voters:
    """On the leader, gives new servers their vote and removes retiring ones."""

    def __init__(
        self,
        machine: Machine,
        log: ReplicatedLog,
        proposer: Proposer,
        propose: Callable[[Command], Awaitable[None]],
        raft_port: int,
    ) -> None:
        """``propose`` makes one attempt at a command; a failure is retried in the next round."""
        self._machine = machine
        self._log = log
        self._proposer = proposer
        self._propose = propose
        self._raft_port = raft_port

    async def run(self) -> None:
        """Run rounds until cancelled."""
        while True:
            await asyncio.sleep(ROUND_PAUSE_S)
            if self._log.status().role is not Role.LEADER or not self._pending():
                continue
            # A new leader's table may be older than its members.
            if await self._log.read_barrier() is not None:
                await asyncio.gather(*map(self._change, self._pending()))

    def _pending(self) -> list[Server]:
        voters = {member.name for member in self._log.members()}
        servers = self._machine.state.servers.values()
        return [server for server in servers if server.retiring or server.name not in voters]

    async def _change(self, server: Server) -> None:
        if not server.retiring:
            await self._log.add_member(member_of(server, self._raft_port), ATTEMPT_TIMEOUT_S)
        elif server.name == self._proposer.name:
            with suppress(RefusedError):
                await self._log.hand_over()
        else:
            removal = await self._log.remove_member(server.name, ATTEMPT_TIMEOUT_S)
            if removal.outcome is Outcome.APPLIED:
                await self._propose(RemoveServer(server.name, self._proposer.origin()))


async def keep_file(machine: Machine, directory: Path, saved: SavedMembership, own: Server) -> None:
    """Save the table of servers whenever it changes, until cancelled.

    A table without this server is not saved: either the log is being replayed from before it
    joined, or it was removed. A table that a restart replays may be older than the file, which is
    harmless, because the log has the rest.
    """
    async for _ in follow(machine, Server):
        current = SavedMembership.of(machine.state)
        is_listed = any(server.mesh_key == own.mesh_key for server in current.servers)
        if is_listed and current != saved and membership_file.save(directory, current):
            saved = current

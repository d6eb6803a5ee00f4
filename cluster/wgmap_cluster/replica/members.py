"""Keeps the log's voting members, and the membership file, in line with the table of servers.

Operators change only the table. The leader alone changes the members, one round after the other,
so a promotion never crosses a removal, and a new leader finishes what its predecessor began:

- A server that joins gets a row first, which gives it the tunnels that it needs to catch up.
- A retiring server keeps its row until it has lost its vote, because the others must reach it for
  as long as it votes. It keeps its vote until it has reported the bytes that it has relayed.

On etcd there are no votes, so only the second step is left: the leader deletes the row.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path

from wgmap.addresses import Endpoint
from wgmap.clock import now
from wgmap_cluster.log.interface import Outcome, ReplicatedLog
from wgmap_cluster.log.voters import Member, VoterChangeError, Voters, voter_names
from wgmap_cluster.membership import membership_file
from wgmap_cluster.membership.membership_file import SavedMembership
from wgmap_cluster.state.commands import Command, RemoveServer
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Server
from wgmap_cluster.stream.notes import ServerNote, connected_notes
from wgmap_cluster.stream.proposer import Proposer
from wgmap_cluster.stream.watch import follow

ROUND_PAUSE_S = 0.1
ATTEMPT_TIMEOUT_S = 1.0
USAGE_WAIT_S = 10.0  # for the last report of a retiring server, which needs about a second


def member_of(server: Server, raft_port: int) -> Member:
    """Return the Raft member (name and mesh endpoint) for a server's row."""
    return Member(server.name, str(Endpoint(ip_address(server.mesh_address), raft_port)))


class MemberKeeper:
    """On the leader, promotes new servers to Raft voters, and removes retiring servers."""

    def __init__(  # noqa: PLR0913
        self,
        machine: Machine,
        log: ReplicatedLog,
        voters: Voters | None,
        proposer: Proposer,
        propose: Callable[[Command], Awaitable[None]],
        *,
        raft_port: int,
        own_note: Callable[[], ServerNote],
    ) -> None:
        """``propose`` makes one attempt at a command; a failure is retried in the next round."""
        self._machine = machine
        self._log = log
        self._voters = voters
        self._proposer = proposer
        self._propose = propose
        self._raft_port = raft_port
        self._own_note = own_note
        # By a retiring server's row: an index of the log that has the row, and the end of the wait.
        self._usage_waits: dict[Server, tuple[int, float]] = {}

    async def run(self) -> None:
        """Reconcile the Raft members with the table of servers, periodically until cancelled."""
        while True:
            await asyncio.sleep(ROUND_PAUSE_S)
            if self._log.status().leader != self._proposer.name or not self._pending():
                continue
            # A new leader's table may be older than its members.
            if await self._log.read_barrier() is not None:
                await asyncio.gather(*map(self._change, self._pending()))

    def _pending(self) -> list[Server]:
        servers = self._machine.state.servers
        members = voter_names(self._voters, servers)
        return [row for row in servers.values() if row.retiring or row.name not in members]

    async def _change(self, server: Server) -> None:
        voters = self._voters
        if server.retiring and self._awaits_usage(server):
            return
        if voters is None:
            await self._delete_row(server)
        elif not server.retiring:
            await voters.add_member(member_of(server, self._raft_port), ATTEMPT_TIMEOUT_S)
        elif server.name == self._proposer.name:
            with suppress(VoterChangeError):
                await voters.hand_over()
        else:
            removal = await voters.remove_member(server.name, ATTEMPT_TIMEOUT_S)
            if removal.outcome is Outcome.APPLIED:
                await self._delete_row(server)

    def _awaits_usage(self, server: Server) -> bool:
        """Return whether a retiring server runs, and may still report relayed bytes."""
        start = self._machine.index, now() + USAGE_WAIT_S
        index, deadline = self._usage_waits.setdefault(server, start)
        notes = connected_notes(self._log.status()) | {self._proposer.name: self._own_note()}
        note = notes.get(server.name)
        return note is not None and now() < deadline and (note.applied < index or note.owes_usage)

    async def _delete_row(self, server: Server) -> None:
        await self._propose(RemoveServer(server.name, self._proposer.origin()))


class Roster:
    """Tells the etcd log which map servers exist: by the state, or at first the membership file."""

    def __init__(self, machine: Machine, saved: SavedMembership, own: Server) -> None:
        self.name = own.name
        self.cluster_id = saved.cluster_id
        self._machine = machine
        self._saved = saved
        self._own = own

    def names(self) -> Collection[str]:
        """Return the names of all servers."""
        return self._machine.state.servers.keys() or [row.name for row in self._saved.servers]

    def is_removed(self) -> bool:
        """Return whether this server's row is gone, or belongs to a successor."""
        if self._machine.index < self._saved.index:
            return False  # A stale answer of etcd may be from before this server joined.
        row = self._machine.state.servers.get(self.name)
        return row is None or row.mesh_key != self._own.mesh_key


async def keep_file(machine: Machine, directory: Path, saved: SavedMembership, own: Server) -> None:
    """Save the table of servers to the membership file at each change, until cancelled.

    An older table than the file's is not saved, because the log is only being replayed. Nor is a
    table without this server, which must still start after its removal, to say so.
    """
    async for _ in follow(machine, Server):
        current = SavedMembership.of(machine.state, machine.index)
        is_listed = any(server.mesh_key == own.mesh_key for server in current.servers)
        is_newer = current.index > saved.index and current.servers != saved.servers
        if is_listed and is_newer and membership_file.save(directory, current):
            saved = current

"""The set of servers as operators change it: the log's members and the table of servers in step.

Two records say who the servers are. The members of the log vote; the table (``rows.Server``)
gives the mesh its tunnels and agents their servers. They change one after the other, in the order
that leaves something harmless behind if this server dies in between:

- Adding: the table first. The others open their tunnels to the new server by it, and without these
  it could not catch up; it votes only once it has. In between it is a row that nobody counts on.
- Removing: the log first. As long as a server votes, the others must reach it. In between it is a
  row whose server is no more asked for its vote.

Either way the same request once more finishes the work, on any server.
"""

from ipaddress import ip_address

from wgmap.addresses import Endpoint
from wgmap.config import NameField, Section
from wgmap.errors import ConfigError, ConflictError, NotFoundError, UnavailableError
from wgmap_cluster.admin.requests import Do
from wgmap_cluster.admin.views import LeaderView, MemberView, ServerSetView, key_text
from wgmap_cluster.bootstrap import server_row
from wgmap_cluster.config import BootstrapServer, ServerConfig
from wgmap_cluster.log.interface import (
    LogStatus,
    Member,
    OperatorsLog,
    Outcome,
    Proposal,
    RefusedError,
)
from wgmap_cluster.state.commands import Origin, RemoveServer, SetServer
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Server

CATCH_UP_S = 120.0  # for a new server to get the whole log
CHANGE_S = 10.0


class NewLeader(Section):
    """Who is to lead; null: whoever fits."""

    target: NameField | None = None


class Servers:
    """Lists, adds and removes servers, and has another one lead.

    Methods raise WgmapErrors, as those of Operations do.
    """

    def __init__(self, config: ServerConfig, machine: Machine, log: OperatorsLog, do: Do) -> None:
        self._name, self._config = config.server.name, config
        self._machine, self._log, self._do = machine, log, do

    def show(self) -> ServerSetView:
        """List the servers: who they are, and who leads."""
        rows = self._machine.state.servers
        members = {member.name for member in self._log.members()}
        status = self._log.status()
        names = sorted({*rows, *members})
        return {
            "leader": status.leader,
            "servers": [self._view(n, rows.get(n), n in members, status) for n in names],
        }

    def _view(self, name: str, row: Server | None, member: bool, status: LogStatus) -> MemberView:
        other = status.others.get(name)
        return {
            "name": name,
            "leader": status.leader == name,
            "member": member,
            "connected": name == self._name or (other is not None and other.connected),
            "endpoint": str(Endpoint(ip_address(row.underlay), row.control_port)) if row else None,
            "mesh_address": str(ip_address(row.mesh_address)) if row else None,
            "control_address": str(ip_address(row.control_address)) if row else None,
            "mesh_key": key_text(row.mesh_key) if row else None,
            "control_key": key_text(row.control_key) if row else None,
        }

    async def add(self, body: BootstrapServer, origin: Origin) -> ServerSetView:
        """Add a server that runs with an empty state; ends when it votes.

        ConflictError for a server of that name with other values: remove it first.
        """
        if self._config.mesh is None:
            raise ConfigError("this server has no [mesh]: no other can join it")
        if any(Endpoint.parse(one.address).address.is_loopback for one in self._log.members()):
            raise ConfigError("this cluster was founded without [mesh]: no other can join it")
        row = server_row(self._config, body)
        if self._machine.state.servers.get(body.name, row) != row:
            raise ConflictError(f"{body.name} exists with other values; remove it first")
        await self._do(SetServer(row, origin))
        address = Endpoint(body.mesh_address, self._config.mesh.raft_port)
        member = Member(body.name, str(address))
        done = await self._log.add_member(member, CATCH_UP_S)
        _require(done, f"{body.name} is in the table of servers and does not vote yet")
        return self.show()

    async def remove(self, name: NameField, origin: Origin) -> ServerSetView:
        """Remove a server, which stops voting; the leader hands over first."""
        rows, members = self._machine.state.servers, self._log.members()
        if name not in rows and name not in {member.name for member in members}:
            raise NotFoundError(f"no server named {name!r}")
        if name == self._name:
            raise ConflictError(f"{name} cannot remove itself: ask another server")
        if len(members) == 1 and members[0].name == name:
            raise ConflictError("the last server cannot be removed")
        if self._log.status().leader == name:
            await self.lead(NewLeader())
        done = await self._log.remove_member(name, CHANGE_S)
        _require(done, f"{name} is not removed")
        if name in rows:
            await self._do(RemoveServer(name, origin))
        return self.show()

    async def lead(self, body: NewLeader) -> LeaderView:
        """Have another server lead."""
        target = body.target
        if target is not None and target not in {member.name for member in self._log.members()}:
            raise NotFoundError(f"no server named {target!r}")
        before = self._log.status().leader
        try:
            leader = await self._log.hand_over(target)
        except RefusedError as error:
            raise UnavailableError(f"leadership was not handed over: {error}") from error
        return {"leader": leader, "previous_leader": before}


def _require(proposal: Proposal, what: str) -> None:
    if proposal.outcome is not Outcome.APPLIED:
        reason = proposal.reason or proposal.outcome.value
        raise UnavailableError(f"{what} ({reason}); the same request again continues it")

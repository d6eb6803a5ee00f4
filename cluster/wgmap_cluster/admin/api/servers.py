"""Servers: list, add and remove them, and transfer the leadership.

Two records list the servers. The Raft members vote. The table of ``rows.Server`` gives the mesh its
tunnels and the agents their servers. They are changed one after the other, in the order that is
harmless if this server crashes in between:

- A server is added to the table first. The other servers then open tunnels to it, which it needs to
  catch up; only after that does it vote. In between, nothing depends on its row.
- A server is removed from the Raft members first, because the others must reach it for as long as
  it votes. In between, its row is merely unused.

In both cases, repeating the request on any server finishes the change.
"""

from ipaddress import ip_address

from msgspec.structs import replace
from typing_extensions import TypedDict

from wgmap.addresses import Endpoint
from wgmap.config import NameField, Section
from wgmap.errors import ConfigError, ConflictError, NotFoundError, UnavailableError
from wgmap_cluster.admin.api.executor import Execute
from wgmap_cluster.admin.api.fields import format_key
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.admin.http.tokens import Role
from wgmap_cluster.bootstrap import server_row
from wgmap_cluster.config import BootstrapServer, ServerConfig
from wgmap_cluster.endpoints import given_endpoints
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

ADD_TIMEOUT_S = 120.0  # includes the time for the new server to receive the whole log
REMOVE_TIMEOUT_S = 10.0


class NewLeader(Section):
    """The server that should become the leader. With null, any suitable server does."""

    target: NameField | None = None


class MemberView(TypedDict):
    """A server in ``wgmap server list``. Addresses and keys are null if it has no row."""

    name: str
    leader: bool
    member: bool  # whether it votes
    connected: bool  # to the server that answers the request
    endpoint: str | None
    other_endpoints: list[str] | None
    observed: str | None  # the address from which it sends, if that is none of its endpoints
    mesh_address: str | None
    control_address: str | None
    mesh_key: str | None
    control_key: str | None


class ServerSetView(TypedDict):
    """The result of ``wgmap server list``, ``add`` and ``remove``."""

    leader: str | None
    servers: list[MemberView]


class LeaderView(TypedDict):
    """The result of ``wgmap server transfer-leader``."""

    leader: str
    previous_leader: str | None


class Servers:
    """The handlers of /v1/servers and /v1/leader."""

    def __init__(
        self, config: ServerConfig, machine: Machine, log: OperatorsLog, execute: Execute
    ) -> None:
        self._name = config.server.name
        self._config = config
        self._machine = machine
        self._log = log
        self._execute = execute

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        return [
            Route("GET", "/v1/servers", self.list_servers, Role.READ),
            Route("POST", "/v1/servers", self.add_server, Role.ADMIN),
            Route("DELETE", "/v1/servers/{name}", self.remove_server, Role.ADMIN),
            Route("POST", "/v1/leader", self.transfer_leader, Role.ADMIN),
        ]

    def list_servers(self) -> ServerSetView:
        """List the servers, and name the leader."""
        voters = self._voters()
        status = self._log.status()
        names = sorted({*self._machine.state.servers, *voters})
        return {
            "leader": status.leader,
            "servers": [self._view(name, status, votes=name in voters) for name in names],
        }

    async def add_server(self, body: BootstrapServer, origin: Origin) -> ServerSetView:
        """Add a server that is running with an empty state, and wait until it votes.

        If a server of that name has other values, the status is 409: remove that server first.
        Only its other endpoints can be changed by adding it again.
        """
        if self._config.mesh is None:
            raise ConfigError("this server has no [mesh]: no other can join it")
        endpoints = (Endpoint.parse(member.address) for member in self._log.members())
        if any(endpoint.address.is_loopback for endpoint in endpoints):
            raise ConfigError("this cluster was founded without [mesh]: no other can join it")
        row = server_row(self._config, body)
        existing = self._machine.state.servers.get(body.name, row)
        if (
            replace(existing, endpoints=(existing.endpoints[0], *row.endpoints[1:]), observed=b"")
            != row
        ):
            raise ConflictError(f"{body.name} exists with other values; remove it first")
        await self._execute(SetServer(row, origin))
        address = Endpoint(body.mesh_address, self._config.mesh.raft_port)
        proposal = await self._log.add_member(Member(body.name, str(address)), ADD_TIMEOUT_S)
        _require_applied(proposal, f"{body.name} is in the table of servers and does not vote yet")
        return self.list_servers()

    async def remove_server(self, name: NameField, origin: Origin) -> ServerSetView:
        """Remove a server. If it is the leader, it transfers the leadership first."""
        rows = self._machine.state.servers
        voters = self._voters()
        if name not in rows and name not in voters:
            raise NotFoundError(f"no server named {name!r}")
        if name == self._name:
            raise ConflictError(f"{name} cannot remove itself: ask another server")
        if voters == {name}:
            raise ConflictError("the last server cannot be removed")
        if self._log.status().leader == name:
            await self.transfer_leader(NewLeader())
        proposal = await self._log.remove_member(name, REMOVE_TIMEOUT_S)
        _require_applied(proposal, f"{name} is not removed")
        if name in rows:
            await self._execute(RemoveServer(name, origin))
        return self.list_servers()

    async def transfer_leader(self, body: NewLeader) -> LeaderView:
        """Transfer the leadership to another server."""
        if body.target is not None and body.target not in self._voters():
            raise NotFoundError(f"no server named {body.target!r}")
        previous_leader = self._log.status().leader
        try:
            leader = await self._log.hand_over(body.target)
        except RefusedError as error:
            raise UnavailableError(f"leadership was not handed over: {error}") from error
        return {"leader": leader, "previous_leader": previous_leader}

    def _voters(self) -> set[str]:
        return {member.name for member in self._log.members()}

    def _view(self, name: str, status: LogStatus, *, votes: bool) -> MemberView:
        row = self._machine.state.servers.get(name)
        other = status.others.get(name)
        return {
            "name": name,
            "leader": status.leader == name,
            "member": votes,
            "connected": name == self._name or (other is not None and other.connected),
            "endpoint": str(given_endpoints(row)[0]) if row else None,
            "other_endpoints": list(map(str, given_endpoints(row)[1:])) if row else None,
            "observed": str(ip_address(row.observed)) if row and row.observed else None,
            "mesh_address": str(ip_address(row.mesh_address)) if row else None,
            "control_address": str(ip_address(row.control_address)) if row else None,
            "mesh_key": format_key(row.mesh_key) if row else None,
            "control_key": format_key(row.control_key) if row else None,
        }


def _require_applied(proposal: Proposal, failure: str) -> None:
    if proposal.outcome is not Outcome.APPLIED:
        reason = proposal.reason or proposal.outcome.value
        raise UnavailableError(f"{failure} ({reason}); the same request again continues it")

"""Servers: list, invite and remove them, and transfer the leadership.

These requests change only the table of servers. The leader then changes the voting members of the
log (``replica.members``), so an interrupted request leaves nothing half done.
"""

import asyncio
from ipaddress import ip_address

from pydantic import StrictBool
from typing_extensions import TypedDict

from wgmap.config import NameField, Section
from wgmap.errors import ConflictError, NotFoundError, UnavailableError
from wgmap_cluster.admin.api.executor import Execute
from wgmap_cluster.admin.api.fields import format_key
from wgmap_cluster.admin.api.invitations import Invitations, InvitedView, ValidField
from wgmap_cluster.admin.api.route import Barrier, Route
from wgmap_cluster.log.interface import LogStatus, OperatorsLog
from wgmap_cluster.log.voters import OperatorsVoters, VoterChangeError, voter_names
from wgmap_cluster.membership.endpoints import given_endpoints
from wgmap_cluster.state.commands import Origin, RetireServer
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Role, Server
from wgmap_cluster.stream.watch import follow

REMOVE_TIMEOUT_S = 30.0
BARRIER_TIMEOUT_S = 2.0
ANSWER_TIMEOUT_S = 5.0


class ServerInvitation(Section):
    """An invitation for one map server."""

    name: NameField
    replace: StrictBool = False  # first remove the lost server of this name
    valid_s: ValidField = 3600


class NewLeader(Section):
    """The server that should become the leader. With null, any suitable server does."""

    target: NameField | None = None


class MemberView(TypedDict):
    """A server in ``wgmap server list``. Addresses and keys are null if the state lacks it."""

    name: str
    leader: bool
    member: bool  # whether it votes; on etcd, always true
    retiring: bool  # whether it is being removed
    connected: bool  # to the server that answers the request
    endpoint: str | None
    other_endpoints: list[str] | None
    observed: str | None  # the address from which it sends, if that is none of its endpoints
    mesh_address: str | None
    control_address: str | None
    mesh_key: str | None
    control_key: str | None


class ServerSetView(TypedDict):
    """The result of ``wgmap server list`` and ``remove``."""

    leader: str | None
    servers: list[MemberView]


class LeaderView(TypedDict):
    """The result of ``wgmap server transfer-leader``."""

    leader: str
    previous_leader: str | None


class Servers:
    """The handlers of /v1/servers and /v1/leader."""

    def __init__(
        self,
        server_name: str,
        machine: Machine,
        log: OperatorsLog,
        voters: OperatorsVoters | None,
        execute: Execute,
        invitations: Invitations,
    ) -> None:
        self._name = server_name
        self._machine = machine
        self._log = log
        self._voters = voters
        self._execute = execute
        self._invitations = invitations

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        return [
            Route("GET", "/v1/servers", self.list_servers, Role.READ),
            Route("POST", "/v1/server-invitations", self.invite_server, Role.ADMIN),
            Route(
                "DELETE",
                "/v1/servers/{name}",
                self.remove_server,
                Role.ADMIN,
                barrier=Barrier.RECOVERY,
            ),
            Route("POST", "/v1/leader", self.transfer_leader, Role.ADMIN, barrier=Barrier.OPTIONAL),
        ]

    def list_servers(self) -> ServerSetView:
        """List the servers, and name the leader."""
        voters = self._voter_names()
        status = self._log.status()
        names = sorted({*self._machine.state.servers, *voters})
        return {
            "leader": status.leader,
            "servers": [self._view(name, status, votes=name in voters) for name in names],
        }

    async def invite_server(self, body: ServerInvitation, origin: Origin) -> InvitedView:
        """Create the invitation of a map server. The response is the only copy of its secret.

        With "replace", the server of that name is removed first. The status is 409 if it still
        runs, or if the name is taken without "replace".
        """
        state = self._machine.state
        name = body.name
        if body.replace and name in state.servers:
            if self._is_connected(name, self._log.status()):
                fix = f"if you mean it, first run wgmap server remove {name} on another server"
                raise ConflictError(f"{name} runs, so it is not replaced; {fix}")
            await self.remove_server(name, origin)
        elif body.replace:
            # After a replacement that has failed halfway, the same command must work again.
            invited = (row.name for row in state.invitations.values() if row.for_server)
            if name not in invited:
                raise NotFoundError(f"no server named {name!r}; to add one, omit --replace")
        return await self._invitations.invite_server(name, body.valid_s, origin)

    async def remove_server(self, name: NameField, origin: Origin) -> ServerSetView:
        """Remove a server. If it is the leader, it transfers the leadership first.

        The status is 409 if the remaining servers would have no quorum.
        """
        if name not in self._machine.state.servers:
            raise NotFoundError(f"no server named {name!r}")
        if name == self._name:
            raise ConflictError(f"{name} cannot remove itself: ask another server")
        if self._voters is not None:
            await self._require_quorum_without(name)
        await self._execute(RetireServer(name, origin))
        try:
            async with asyncio.timeout(REMOVE_TIMEOUT_S + self._log.status().extension_s):
                async for _ in follow(self._machine, Server):
                    row = self._machine.state.servers.get(name)
                    if row is None or not row.retiring:
                        break
        except TimeoutError as error:
            raise UnavailableError(
                f"{name} is not removed yet; the leader does that as soon as the other servers have"
                " a quorum without it, so see wgmap status"
            ) from error
        # The voters are not rows, and may be older than the table until the log is asked.
        await self._log.read_barrier(BARRIER_TIMEOUT_S)
        return self.list_servers()

    async def _require_quorum_without(self, name: str) -> None:
        rows = self._machine.state.servers
        retiring = {row.name for row in rows.values() if row.retiring}
        remaining = sorted(self._voter_names() - {name} - retiring)
        answers = await asyncio.gather(*map(self._answers_now, remaining))
        silent = [other for other, answered in zip(remaining, answers, strict=True) if not answered]
        if 2 * len(silent) >= len(remaining):
            raise ConflictError(
                f"{name} is not removed, because too many of the remaining servers do not answer:"
                f" {', '.join(silent)}; start or remove those first"
            )

    async def _answers_now(self, name: str) -> bool:
        """Probe a server with an empty request, because a dead one briefly stays "connected"."""
        if name == self._name:
            return True
        if not self._is_connected(name, self._log.status()):
            return False
        return await self._log.ask(name, b"", ANSWER_TIMEOUT_S) is not None

    def _is_connected(self, name: str, status: LogStatus) -> bool:
        other = status.others.get(name)
        return name == self._name or (other is not None and other.connected and not other.refusal)

    async def transfer_leader(self, body: NewLeader) -> LeaderView:
        """Transfer the leadership to another server. On etcd the status is 409."""
        if self._voters is None:
            raise ConflictError(
                "on etcd the living server with the first name leads, and any server can be stopped"
                " without a transfer"
            )
        if body.target is not None and body.target not in self._voter_names():
            raise NotFoundError(f"no server named {body.target!r}")
        previous_leader = self._log.status().leader
        try:
            leader = await self._voters.hand_over(body.target)
        except VoterChangeError as error:
            raise UnavailableError(f"leadership was not handed over: {error}") from error
        return {"leader": leader, "previous_leader": previous_leader}

    def _voter_names(self) -> set[str]:
        return voter_names(self._voters, self._machine.state.servers)

    def _view(self, name: str, status: LogStatus, *, votes: bool) -> MemberView:
        row = self._machine.state.servers.get(name)
        return {
            "name": name,
            "leader": status.leader == name,
            "member": votes,
            "retiring": row is not None and row.retiring,
            "connected": self._is_connected(name, status),
            "endpoint": str(given_endpoints(row)[0]) if row else None,
            "other_endpoints": list(map(str, given_endpoints(row)[1:])) if row else None,
            "observed": str(ip_address(row.observed)) if row and row.observed else None,
            "mesh_address": str(ip_address(row.mesh_address)) if row else None,
            "control_address": str(ip_address(row.control_address)) if row else None,
            "mesh_key": format_key(row.mesh_key) if row else None,
            "control_key": format_key(row.control_key) if row else None,
        }

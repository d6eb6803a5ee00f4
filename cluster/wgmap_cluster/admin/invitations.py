"""Invitations as operators make, list and withdraw them."""

import secrets
import time
from typing import Annotated

from pydantic import Field, StrictBool, StringConstraints
from typing_extensions import TypedDict

from wgmap.addresses import prefix_to_bytes
from wgmap.config import NameField, Section
from wgmap.protocol import joining
from wgmap_cluster.admin.requests import Do, Prefixes
from wgmap_cluster.admin.views import prefix_texts
from wgmap_cluster.state.commands import MAX_TUNNELS, Invite, Origin, Reason, Withdraw
from wgmap_cluster.state.joining import why_over
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Server

MAX_VALID_S = 366 * 86400
MAX_USES = 1 << 20
PATTERN = r"^([A-Za-z0-9]|\{host\}|\{n\})([A-Za-z0-9_.-]|\{host\}|\{n\}){0,39}$"
_RANDOM = secrets.SystemRandom()
_STATES = {Reason.WITHDRAWN: "withdrawn", Reason.USED: "used", Reason.EXPIRED: "expired"}


class InvitationView(TypedDict):
    """An invitation in ``wgmap invitation list``; its secret is not known here."""

    id: str
    name: str
    instance: int
    prefixes: list[str]  # empty: the next free addresses
    state: str  # open | used | expired | withdrawn
    uses: int
    joined: int
    last: str | None  # the peer that joined last
    expires_s: float | None  # null: it is over


class InvitedView(TypedDict):
    """The answer to ``wgmap invite``."""

    id: str
    invitation: str  # the word for the host; it is shown this once


class Invitation(Section):
    """Who may join by themselves: {host} is a host's own name, {n} the number in its addresses."""

    name: Annotated[str, StringConstraints(strict=True, pattern=PATTERN)] = "{host}"
    prefixes: Prefixes = ()
    instance: Annotated[int, Field(strict=True, ge=0, lt=1 << 32)] = 0
    uses: Annotated[int, Field(strict=True, ge=1, le=MAX_USES)] = 1
    valid_s: Annotated[int, Field(strict=True, ge=1, le=MAX_VALID_S)] = 3600
    replace: StrictBool = False  # the peer of this name gets the host's key, and keeps all else


class Invitations:
    """Methods raise WgmapErrors, as those of Operations do."""

    def __init__(self, machine: Machine, do: Do) -> None:
        self._machine, self._do = machine, do

    async def invite(self, body: Invitation, origin: Origin) -> InvitedView:
        """Let hosts join by themselves: the answer has the invitation, and its only secret."""
        state = self._machine.state
        servers = [*state.servers.values()]
        chosen = _RANDOM.sample(servers, min(joining.MAX_SERVERS, len(servers)))
        invitation = joining.Invitation(
            secrets.token_bytes(16),
            int(time.clock_gettime(time.CLOCK_REALTIME)) + body.valid_s,
            min(body.uses, MAX_TUNNELS),
            int.from_bytes(state.cluster.control_prefix[1:9]),
            tuple(map(_server, chosen)),
        )
        command = Invite(
            secrets.token_hex(4),
            body.name,
            body.instance,
            tuple(map(prefix_to_bytes, body.prefixes)),
            tuple(bytes(key.public) for key in invitation.private_keys()),
            body.valid_s,
            body.uses,
            body.replace,
            origin,
        )
        await self._do(command)
        return {"id": command.id, "invitation": invitation.write()}

    def show(self) -> list[InvitationView]:
        """List invitations: those that hosts can join by, and for a day after that."""
        return [self._view(each) for each in self._machine.state.invitations]

    async def withdraw(self, invitation: NameField, origin: Origin) -> InvitationView:
        """End an invitation; hosts that have joined by it stay."""
        await self._do(Withdraw(invitation, origin))
        return self._view(invitation)

    def _view(self, invitation: str) -> InvitationView:
        state = self._machine.state
        row = state.invitations[invitation]
        over = why_over(state, row)
        return {
            "id": row.id,
            "name": row.name,
            "instance": row.instance,
            "prefixes": prefix_texts(row.prefixes),
            "state": _STATES[over[0]] if over else "open",
            "uses": row.uses,
            "joined": row.joined,
            "last": row.last or None,
            "expires_s": None if over else row.expires - state.cluster.clock,
        }


def _server(row: Server) -> joining.InvitedServer:
    host = int.from_bytes(row.control_address[8:])
    return joining.InvitedServer(row.control_key, row.underlay, row.control_port, host)

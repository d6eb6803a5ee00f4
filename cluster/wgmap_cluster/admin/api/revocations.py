"""Revocations: revoke a peer, wait for all servers to confirm, and list past revocations."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Annotated, TypeAlias

from pydantic import Field
from typing_extensions import TypedDict

from wgmap.clock import now
from wgmap.config import NameField
from wgmap.errors import UnavailableError
from wgmap_cluster.admin.api.executor import Execute
from wgmap_cluster.admin.api.fields import Number, format_key, format_prefixes, peer_name
from wgmap_cluster.admin.api.route import Route
from wgmap_cluster.admin.http.tokens import Role
from wgmap_cluster.state.commands import Origin, Revoke
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.rows import Revocation
from wgmap_cluster.state.state import State
from wgmap_cluster.stream.proposer import ServerNote

MAX_REVOCATIONS = 1000  # in one response
POLL_S = 0.02  # between two checks of the servers' notes, whose arrival raises no event
RevocationLimit: TypeAlias = Annotated[int, Field(ge=1, le=MAX_REVOCATIONS)]
Notes: TypeAlias = dict[str, ServerNote | None]  # by the name of the server


class RevokedView(TypedDict):
    """The result of ``wgmap peer revoke``: the servers that enforce the revocation."""

    name: str
    duration_s: float  # until all servers had confirmed, or until the timeout
    confirmed: list[str]
    unconfirmed: list[str]


class RevocationView(TypedDict):
    """A numbered revocation, which tells agents to drop a peer."""

    number: int
    peer: str
    instance: int
    prefixes: list[str]
    key: str | None  # the peer's last data key


class RevocationsView(TypedDict):
    """The revocations after a number. ``last`` is the newest number in the cluster."""

    last: int
    more: bool  # whether to ask again, from the last number in this response
    revocations: list[RevocationView]


class Revocations:
    """The handlers of /v1/peers/{name}/revoke and /v1/revocations."""

    def __init__(
        self,
        machine: Machine,
        execute: Execute,
        collect_notes: Callable[[], Notes],
        staleness_s: float,
    ) -> None:
        """``collect_notes`` returns the last note of each server."""
        self._machine = machine
        self._execute = execute
        self._collect_notes = collect_notes
        self._staleness_s = staleness_s

    def routes(self) -> list[Route]:
        """Return the routes of this resource."""
        return [
            Route("POST", "/v1/peers/{name}/revoke", self.revoke_peer, Role.OPERATE),
            Route("GET", "/v1/revocations", self.list_revocations, Role.READ),
        ]

    async def revoke_peer(
        self, name: NameField, origin: Origin, revision: int | None = None
    ) -> RevokedView:
        """Revoke a peer permanently, and list the servers that have applied the revocation.

        The request ends when all servers have applied it, or after twice the staleness limit. By
        then a server that has not applied it no longer answers authoritatively.
        """
        started_at = now()
        await self._execute(Revoke(name, origin, revision))
        index = self._machine.index
        deadline = now() + 2 * self._staleness_s
        notes: Notes = dict.fromkeys(sorted(self._machine.state.servers))
        while True:
            # The peer is revoked, so a replica that restarts now must not fail the request.
            with suppress(UnavailableError):
                notes = self._collect_notes()
            confirmed = [server for server, note in notes.items() if _has_applied(note, index)]
            if len(confirmed) == len(notes) or now() >= deadline:
                break
            await asyncio.sleep(POLL_S)
        return {
            "name": name,
            "duration_s": round(now() - started_at, 3),
            "confirmed": confirmed,
            "unconfirmed": sorted(notes.keys() - confirmed),
        }

    def list_revocations(
        self, since: Number = 0, limit: RevocationLimit = MAX_REVOCATIONS
    ) -> RevocationsView:
        """List the revocations after a number, oldest first."""
        state = self._machine.state
        rows = list(state.revoked_since(since, limit))
        newest = state.cluster.last_revocation
        return {
            "last": newest,
            "more": bool(rows) and rows[-1].number < newest,
            "revocations": [_revocation_view(row, state) for row in rows],
        }


def _has_applied(note: ServerNote | None, index: int) -> bool:
    """Return whether both the replica and the responder of a server have reached ``index``."""
    return note is not None and note.served is not None and min(note.applied, note.served) >= index


def _revocation_view(row: Revocation, state: State) -> RevocationView:
    return {
        "number": row.number,
        "peer": peer_name(state, row.peer),
        "instance": row.instance,
        "prefixes": format_prefixes(row.prefixes),
        "key": format_key(row.data_key),
    }

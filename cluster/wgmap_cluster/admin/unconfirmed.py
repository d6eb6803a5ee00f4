"""Names the hosts that may still have a tunnel to a revoked peer (``responder.unconfirmed``)."""

import asyncio
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import TypeAlias

from typing_extensions import TypedDict

from wgmap.clock import now
from wgmap.errors import TooFastError, UnavailableError
from wgmap.identifiers import PeerNumber, TenantId
from wgmap_cluster.admin.responders import Responders
from wgmap_cluster.log.interface import Problem
from wgmap_cluster.state.rows import Peer
from wgmap_cluster.state.state import State
from wgmap_cluster.stream.messages import UnconfirmedQuery, UnconfirmedReply
from wgmap_cluster.stream.notes import ServerNote

FIRST_PAUSE_S = 0.02  # between two queries; it doubles, because on etcd each query is a write
Hosts: TypeAlias = dict[PeerNumber, bool]  # whether each can be reached


class UnconfirmedHostView(TypedDict):
    """A host that had a tunnel to a peer, and has not confirmed that it dropped it."""

    name: str
    reachable: bool  # whether the servers receive packets from it


async def wait_for_hosts(
    responders: Responders,
    servers: Sequence[str],
    peer: Peer,
    payer: TenantId | None,
    deadline: float,
) -> tuple[Hosts, int]:
    """Wait until the hosts that can be reached have confirmed a peer's revocation.

    Returns the hosts that have not confirmed by the deadline, and the number of servers that have
    told so. ``payer`` is as in ``Responders.ask``.
    """
    query = UnconfirmedQuery(0, peer.tenant, peer.number)
    hosts: Hosts = {}
    answers = 0
    pause_s = FIRST_PAUSE_S
    # The peer is cut off already, so nothing here may fail the request.
    with suppress(TooFastError, UnavailableError):
        while replies := await responders.ask(payer, servers, query, UnconfirmedReply):
            hosts = {}
            answers = len(replies)
            for entry in (entry for reply in replies.values() for entry in reply.hosts):
                hosts[entry.host] = entry.is_reachable or hosts.get(entry.host, False)
            if not any(hosts.values()) or now() >= deadline:
                break
            await asyncio.sleep(min(pause_s, deadline - now()))
            pause_s *= 2
    return hosts, answers


def host_views(state: State, hosts: Hosts, answers: int) -> list[UnconfirmedHostView] | None:
    """Name the unconfirmed hosts, the reachable ones first. One that never connected is omitted.

    Returns None in place of an empty list if a server gave no answer, because a new tunnel is known
    to only one server until the hosts' next checks.
    """
    views: list[UnconfirmedHostView] = [
        {"name": state.peers[host].name, "reachable": is_reachable}
        for host, is_reachable in hosts.items()
        if host in state.peers and (is_reachable or host in state.presence)
    ]
    if not views and answers < max(len(state.servers), 1):
        return None
    return sorted(views, key=lambda view: (not view["reachable"], view["name"]))


def unconfirmed_problems(
    state: State, notes: Iterable[ServerNote]
) -> Iterator[tuple[TenantId, Problem]]:
    """Describe each reachable host that has not confirmed a revocation, with its tenant."""
    entries = (entry for note in notes for entry in note.unconfirmed)
    for number, revocation_number in {each.host: each.revocation for each in entries}.items():
        host = state.peers.get(number)
        if host is None or not host.is_active:
            continue
        revocation = state.revocations.get(revocation_number)
        peer = f"the {revocation.cause.value} peer {revocation.name}" if revocation else "a peer"
        label = f" of tenant {state.tenant_label(host.tenant)}" if host.tenant else ""
        problem = Problem(
            f"{host.name}{label} may still have a tunnel to {peer}: it can be reached, but has"
            " not confirmed the end of that tunnel",
            f"start the agent on {host.name}, or see wgmap-agent status there",
        )
        yield host.tenant, problem

"""Finds the free addresses and numbers that a command needs, before it is proposed (ADR 28).

This keeps slow searches out of the commands' handlers. ``complete`` writes the results into the
command. A search is a generator over the proposing process's copy of the state, and pauses after
each time slice. The state may change meanwhile, so the handler checks each result again.
"""

from contextlib import suppress

import msgspec
from msgspec.structs import replace

from wgmap.identifiers import PeerNumber
from wgmap_cluster.state import groups, invitations, peers, pools
from wgmap_cluster.state.commands import (
    MAX_INVITATIONS,
    Command,
    Enrol,
    Expire,
    Join,
    RefusedError,
    SetPeer,
    SetTenant,
)
from wgmap_cluster.state.pools import STEPS_PER_SLICE, Search
from wgmap_cluster.state.state import State

# Of the invitations that one Expire rewrites. An Expire that fit no entry would stop the clock.
MAX_EXPIRED_BYTES = 256 * 1024


def complete(state: State, command: Command) -> Search[Command]:
    """Return the command with free addresses, numbers or due invitations filled in.

    This refuses nothing; only ``rules.decide`` does.
    """
    with suppress(RefusedError):
        match command:
            case Enrol():
                return (yield from _number_devices(state, command))
            case SetPeer():
                return (yield from _renumber_device(state, command))
            case Join():
                return (yield from _number_host(state, command))
            case SetTenant(tenant=None):
                return _number_tenant(state, command)
            case Expire():
                return (yield from _list_due_invitations(state, command))
            case _:
                pass
    return command


def advance(search: Search[Command]) -> Command | None:
    """Run one time slice of a search for free addresses; return the completed command if done."""
    try:
        next(search)
    except StopIteration as end:
        completed: Command = end.value
        return completed
    return None


def _number_devices(state: State, command: Enrol) -> Search[Enrol]:
    if not any(requested.spec.needs_addresses for requested in command.peers):
        return command
    completed = list(command.peers)
    admission = groups.Admission(state)
    # The devices before an invalid peer keep their numbers, so that the rule refuses that peer.
    with suppress(RefusedError):
        for position, requested in enumerate(command.peers):
            existing = state.peer(requested.name, requested.tenant)
            if existing is None or existing.revoked:
                peer = peers.new_row(
                    state, requested, PeerNumber(state.cluster.last_peer + 1 + position)
                )
                number = yield from admission.search(peer)
                completed[position] = replace(requested, host_number=number)
                admission.admit(peer, host_number=number)
                yield
    return replace(command, peers=tuple(completed))


def _renumber_device(state: State, command: SetPeer) -> Search[SetPeer]:
    old = state.peers.get(command.number)
    if old is None:
        return command
    tenant = old.tenant if command.move_to is None else command.move_to
    number = yield from groups.Admission(state).search(
        replace(old, tenant=tenant, spec=command.spec)
    )
    return replace(command, host_number=number)


def _number_host(state: State, command: Join) -> Search[Join]:
    invitation = state.invitations.get(command.invitation)
    if invitation is None or invitation.replaces or invitation.spec.prefixes:
        return command
    if command.control_key in state.keys or invitations.end_reason(state, invitation):
        return command
    number = yield from pools.host_numbering(state, invitation.tenant).search()
    return replace(command, host_number=number)


def _number_tenant(state: State, command: SetTenant) -> SetTenant:
    number = state.cluster.last_tenant + 1
    while number in state.tenants:  # An operator has chosen this instance ID.
        number += 1
    return replace(command, free_number=number)


def _list_due_invitations(state: State, command: Expire) -> Search[Expire]:
    due: list[str] = []
    size = 0
    for step, invitation in enumerate(list(state.invitations.values()), 1):
        if row := invitations.after_expiry(state, invitation, command):
            due.append(invitation.id)
            size += len(msgspec.msgpack.encode(row))
        if len(due) == MAX_INVITATIONS or size >= MAX_EXPIRED_BYTES:
            break
        if step % STEPS_PER_SLICE == 0:
            yield
    return replace(command, invitations=tuple(due))

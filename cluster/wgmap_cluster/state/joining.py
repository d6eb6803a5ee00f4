"""Decisions about invitations, and about the hosts that join by them."""

from collections.abc import Iterator

from msgspec.structs import replace

from wgmap_cluster.state import commands, peers
from wgmap_cluster.state.audit import record
from wgmap_cluster.state.commands import Applied, Reason, RefusedError
from wgmap_cluster.state.prefixes import nth_host
from wgmap_cluster.state.rows import (
    Allocation,
    Invitation,
    Peer,
    Place,
    Prefixes,
    Tombstone,
    tombstone,
)
from wgmap_cluster.state.state import State

MAX_KEYS = 16_384  # of all invitations: each is a WireGuard peer on every server
KEPT_S = 86400.0  # after it ends, so that a late user of an invitation learns why it fails
SEARCHED = 1 << 18  # addresses, or wider prefixes, that are tried to find a free one
# Names that others trust: hosts get them only from an operator.
TRUSTED = frozenset({"gateway", "isatap", "localhost", "wpad"})


def invite(state: State, command: commands.Invite) -> Applied:
    """Make an invitation; those that are over make room."""
    name, present = command.name, state.peer(command.name)
    if command.replaces and present is None:
        raise RefusedError(Reason.UNKNOWN_PEER, name)
    if present is not None and present.revoked:
        raise RefusedError(Reason.NAME_TAKEN, f"{name}: by a revoked peer")
    if present is not None and not command.replaces:
        advice = "a new machine takes over its name and addresses with --replace"
        raise RefusedError(Reason.NAME_TAKEN, f"{name}; {advice}")
    if command.uses > 1 and (command.prefixes or "{" not in name):
        detail = "several hosts need a name with {n} or {host}, and no prefix of their own"
        raise RefusedError(Reason.INVALID, detail)
    if command.replaces and command.prefixes:
        raise RefusedError(Reason.INVALID, f"who replaces {name} has its prefixes")
    if command.id in state.invitations:
        raise RefusedError(Reason.CHANGED, f"there is an invitation {command.id}")
    peers.check(state, Peer(0, name, b"", b"", command.instance, command.prefixes))
    row = Invitation(
        command.id,
        name,
        present.instance if present else command.instance,
        command.prefixes,
        command.keys,
        tuple(peers.address(state, key) for key in command.keys),
        state.cluster.clock + command.valid_s,
        command.uses,
        present.number if present else 0,
    )
    entry = "invite", row.id, f"{name}, {row.uses} to join"
    return Applied((*_room(state, len(row.keys)), row, *record(state, command.origin, entry)))


def withdraw(state: State, command: commands.Withdraw) -> Applied:
    """End an invitation."""
    row = state.invitations.get(command.invitation)
    if row is None:
        raise RefusedError(Reason.NO_INVITATION, command.invitation)
    if not row.uses:
        return Applied(subjects=0)
    ended = replace(row, uses=0, expires=min(row.expires, state.cluster.clock))
    noted = record(state, command.origin, ("withdraw invitation", row.id, row.name))
    return Applied((ended, *noted))


def why_over(state: State, row: Invitation) -> tuple[Reason, str] | None:
    """Say why nobody can join by an invitation any more; None: somebody can."""
    if not row.uses:
        return Reason.WITHDRAWN, ""
    if row.joined >= row.uses:
        return Reason.USED, f"{row.last} joined with it"
    return (Reason.EXPIRED, "") if row.expires <= state.cluster.clock else None


def forgotten(state: State, clock: float) -> Iterator[Tombstone]:
    """Yield what removes the invitations that ended long ago."""
    return (tombstone(row) for row in state.invitations.values() if row.expires + KEPT_S <= clock)


def _room(state: State, wanted: int) -> Iterator[Tombstone]:
    """Yield what removes invitations that are over, as many as needed; raises RefusedError."""
    excess = sum(len(row.keys) for row in state.invitations.values()) + wanted - MAX_KEYS
    if excess <= 0:
        return
    over = (row for row in state.invitations.values() if why_over(state, row))
    for row in sorted(over, key=lambda one: (one.expires, one.id)):
        yield tombstone(row)
        excess -= len(row.keys)
        if excess <= 0:
            return
    advice = "withdraw some (wgmap invitation list), or make one with --uses"
    raise RefusedError(Reason.INVITATIONS, advice)


def join(state: State, command: commands.Join) -> Applied:
    """Enrol a host. One that is enrolled is so already: no use is counted, whatever it joins by."""
    row = state.invitations.get(command.invitation)
    if row is None:
        raise RefusedError(Reason.NO_INVITATION, command.invitation)
    if known := state.peers.get(state.keys.get(command.control_key, 0)):
        if known.instance != row.instance:  # anybody may know its public key
            raise RefusedError(Reason.KEY_TAKEN, "by a peer of another virtual network")
        if known.revoked:
            raise RefusedError(Reason.REVOKED, known.name)
        return Applied(subjects=0)
    if over := why_over(state, row):
        raise RefusedError(*over)
    name = row.name
    allocated: tuple[Allocation, ...] = ()
    if row.replaces:
        name = state.peers[row.replaces].name  # another peer may have its former name by now
        change = commands.SetPeer(name, command.origin, control_key=command.control_key)
        enrolled = peers.set_peer(state, change)
    else:
        prefixes, number = row.prefixes, 1
        if not prefixes:
            prefixes, number = _next_free(state, row.instance)
            allocated = (Allocation(row.instance, number),)
        name = _name(state, name, command.host, number)
        peer = commands.NewPeer(name, row.instance, prefixes, command.control_key)
        enrolled = peers.enrol(state, commands.Enrol((peer,), command.origin))
    used = replace(row, joined=row.joined + 1, last=name)
    return Applied((*enrolled.rows, *allocated, used))


def _name(state: State, pattern: str, host: str, number: int) -> str:
    """Fill a name in; one that is not to be had gets the number as well."""
    name = pattern.replace("{n}", str(number)).replace("{host}", host)[:50]
    is_free = name not in state.names and name not in state.servers and name not in TRUSTED
    return name if is_free or "{" not in pattern else f"{name}-{number}"


def _next_free(state: State, instance: int) -> tuple[Prefixes, int]:
    """Return a host's addresses, one of each family, and the number that they all end with.

    The search begins behind the last one that was given, so an address that became free is used
    again only after all others. Raises RefusedError.
    """
    own = state.instances.get(instance)
    prefixes = (own.pool if own else ()) or state.overlay(instance)
    pool = {len(prefix): prefix for prefix in reversed(prefixes)}.values()  # the first of each
    spare = min((8 * (len(prefix) - 1) - prefix[0] for prefix in pool), default=0)
    last = (1 << spare) - 2  # the one behind it is IPv4's for broadcasts
    begin, passed = state.allocations.get(instance, Allocation(instance, 0)).last, 0
    for _ in range(SEARCHED):
        if passed >= last:
            break
        number = (begin + passed) % last + 1
        hosts = tuple(sorted(nth_host(prefix, number) for prefix in pool))
        taken = max(_taken(state, (instance, host)) for host in hosts)
        if not taken:
            return hosts, number
        passed += min(taken, last + 1 - number)
    raise RefusedError(Reason.LIMIT, f"no address of instance {instance} is free")


def _taken(state: State, host: Place) -> int:
    """Count the addresses from this one to the end of the prefix that owns it; 0: it is free."""
    (_, wide), owner = state.owner(host)
    size = 1 << host[1][0] - wide[0]
    return size - int.from_bytes(host[1][1:]) % size if owner else 0

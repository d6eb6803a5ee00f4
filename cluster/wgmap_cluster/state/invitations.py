"""Rules for invitations, and for the hosts that join with them: their names and addresses.

An invitation expires by the earlier of two clocks. The replicated clock never goes back, but stops
without a leader. The wall time in the commands covers such an outage, but may be wrong, so it can
only shorten an invitation's life.
"""

from collections.abc import Iterable, Iterator
from itertools import count

from msgspec.structs import replace

from wgmap_cluster.state import commands, groups, peers
from wgmap_cluster.state.audit import Entry, record
from wgmap_cluster.state.commands import Applied, Reason, RefusedError
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.pools import find_free_addresses, pool_of
from wgmap_cluster.state.rows import (
    DEFAULT_INSTANCE,
    Allocation,
    Invitation,
    Peer,
    Row,
    Tombstone,
    tombstone,
)
from wgmap_cluster.state.state import State

MAX_KEYS = 16_384  # of all invitations together: each key is a WireGuard peer on every server
KEPT_S = 86400.0  # after an invitation ends, so that a late host learns why it cannot join
TENANT_SHARE = 4  # A tenant may hold a quarter of the keys that the others have left.
# Other software trusts hosts with these names, so only an operator can assign them.
RESERVED_NAMES = frozenset({"gateway", "isatap", "localhost", "wpad"})
_NO_ROOM_ADVICE = "withdraw some (wgmap invitation list), or make one with --uses"


def invite(state: State, command: commands.Invite) -> Applied:
    """Create an invitation, and delete ended ones if there is no room for its keys."""
    if command.id in state.invitations:
        raise RefusedError(Reason.CHANGED, f"there is an invitation {command.id}")
    name = command.name
    spec = command.spec.normalize()
    replaced = None
    entry: Entry
    if command.for_server:
        _check_server_invitation(state, command)
        entry = ("invite server", command.id, name)
    else:
        replaced, spec = _check_host_invitation(state, command, spec)
        _check_share(state, command)
        options = *spec.describe_options(), *groups.describe_group(state, spec)
        detail = "; ".join((f"{name}, {command.uses} to join", *options))
        entry = ("invite", command.id, detail, command.instance)
    invitation = Invitation(
        id=command.id,
        name=name,
        instance=command.instance,
        spec=spec,
        keys=command.keys,
        addresses=tuple(peers.derive_address(state, key) for key in command.keys),
        expires=state.cluster.clock + command.valid_s,
        uses=command.uses,
        replaces=replaced.number if replaced else 0,
        deadline=command.wall_s + command.valid_s if command.wall_s else 0.0,
        for_server=command.for_server,
        creator=command.origin.operator,
    )
    earlier = (old for old in state.invitations.values() if old.for_server and old.name == name)
    superseded = withdraw_all(state, earlier) if command.for_server else []
    audit_rows = record(state, command.origin, entry)
    return Applied((*superseded, *_make_room(state, len(command.keys)), invitation, *audit_rows))


def _check_server_invitation(state: State, command: commands.Invite) -> None:
    if command.name in state.servers:
        advice = "if it is lost, a new machine takes its place with --replace"
        raise RefusedError(Reason.NAME_TAKEN, f"{command.name} is a server; {advice}")
    if len(state.servers) >= commands.MAX_SERVERS:
        raise RefusedError(Reason.LIMIT, f"more than {commands.MAX_SERVERS} servers")


def _check_host_invitation(
    state: State, command: commands.Invite, spec: PeerSpec
) -> tuple[Peer | None, PeerSpec]:
    """Return the peer that gets the host's key, if any, and the settings; raises RefusedError.

    A revoked peer gets no new key. Its successor is a new peer with the same settings.
    """
    name = command.name
    existing = state.peer(name, command.instance)
    if command.replaces and existing is None:
        raise RefusedError(Reason.UNKNOWN_PEER, name)
    if existing is not None and not (existing.revoked or command.replaces):
        advice = "a new machine takes over its name and addresses with --replace"
        raise RefusedError(Reason.NAME_TAKEN, f"{existing.name}; {advice}")
    if command.uses > 1 and (spec.prefixes or "{" not in name):
        detail = "several hosts need a name with {n} or {host}, and no prefix of their own"
        raise RefusedError(Reason.INVALID, detail)
    if command.replaces and spec != PeerSpec():
        detail = f"a host that replaces {name} keeps its settings; change them with wgmap peer set"
        raise RefusedError(Reason.INVALID, detail)
    if not spec.is_host or (existing and command.replaces and not existing.spec.is_host):
        raise RefusedError(Reason.INVALID, "only hosts join with an invitation")
    if existing is not None and not existing.revoked:
        return existing, spec
    if existing is not None and command.replaces:
        spec = existing.spec
    families = len(pool_of(state, command.instance).families)
    if not spec.prefixes and spec.effective_limit < families:
        detail = f"a host gets {families} addresses; raise --limit, or give --prefix"
        raise RefusedError(Reason.LIMIT, detail)
    future = Peer(0, name, b"", b"", command.instance, spec)
    peers.check_conflicts(state, future)
    groups.Admission(state).admit(future)
    peers.check_room(state, command.instance)
    return None, spec


def _check_share(state: State, command: commands.Invite) -> None:
    """Keep a tenant from taking the room for invitations that others need."""
    if state.instances.keys() <= {DEFAULT_INSTANCE.number}:
        return  # There are no others.
    own = len(command.keys)
    others = 0
    for row in state.invitations.values():
        if end_reason(state, row):
            continue
        if row.instance == command.instance:
            own += len(row.keys)
        else:
            others += len(row.keys)
    if TENANT_SHARE * own > MAX_KEYS - others:
        raise RefusedError(Reason.INVITATIONS, _NO_ROOM_ADVICE)


def withdraw(state: State, command: commands.Withdraw) -> Applied:
    """End an invitation. Its row stays for KEPT_S."""
    invitation = state.invitations.get(command.invitation)
    if invitation is None:
        raise RefusedError(Reason.NO_INVITATION, command.invitation)
    if not invitation.uses:
        return Applied(subjects=0)
    instance = None if invitation.for_server else invitation.instance
    entry = ("withdraw invitation", invitation.id, invitation.name, instance)
    return Applied((_withdrawn(state, invitation), *record(state, command.origin, entry)))


def withdraw_all(state: State, invitations: Iterable[Invitation]) -> list[Invitation]:
    """Return the changed rows that end those of the invitations that are open."""
    return [_withdrawn(state, row) for row in invitations if not end_reason(state, row)]


def _withdrawn(state: State, invitation: Invitation) -> Invitation:
    return replace(invitation, uses=0, expires=min(invitation.expires, state.cluster.clock))


def require_open(state: State, invitation: Invitation, wall_s: int) -> None:
    """Raise RefusedError if nobody may join with an invitation at the Unix time ``wall_s``."""
    if refusal := end_reason(state, invitation):
        raise RefusedError(*refusal)
    if _is_overdue(invitation, wall_s):  # After an outage, a join may precede any Expire.
        raise RefusedError(Reason.EXPIRED)


def end_reason(state: State, invitation: Invitation) -> tuple[Reason, str] | None:
    """Return why an invitation has ended, as a reason and a detail, or None if it is open."""
    if not invitation.uses:
        return Reason.WITHDRAWN, ""
    if invitation.joined >= invitation.uses:
        return Reason.USED, f"{invitation.last} joined with it"
    if invitation.expires <= state.cluster.clock:
        return Reason.EXPIRED, ""
    return None


def expire_overdue(state: State, command: commands.Expire) -> Iterator[Invitation]:
    """Yield the invitations that are past their deadline, as expired by the replicated clock.

    They thus stay expired if the wall time goes back.
    """
    for invitation in state.invitations.values():
        if invitation.expires > command.clock and _is_overdue(invitation, command.wall_s):
            yield replace(invitation, expires=command.clock)


def _is_overdue(invitation: Invitation, wall_s: int) -> bool:
    return 0 < invitation.deadline <= wall_s


def delete_old(state: State, clock: float) -> Iterator[Tombstone]:
    """Yield tombstones for the invitations that expired at least KEPT_S before ``clock``."""
    return (tombstone(row) for row in state.invitations.values() if row.expires + KEPT_S <= clock)


def _make_room(state: State, new_keys: int) -> Iterator[Tombstone]:
    """Yield tombstones for ended invitations until the new keys fit; raises RefusedError."""
    excess = sum(len(row.keys) for row in state.invitations.values()) + new_keys - MAX_KEYS
    if excess <= 0:
        return
    ended = (row for row in state.invitations.values() if end_reason(state, row))
    for invitation in sorted(ended, key=lambda row: (row.expires, row.id)):
        yield tombstone(invitation)
        excess -= len(invitation.keys)
        if excess <= 0:
            return
    raise RefusedError(Reason.INVITATIONS, _NO_ROOM_ADVICE)


def join(state: State, command: commands.Join) -> Applied:
    """Enrol a host. If its key is enrolled already, nothing changes and no use is counted."""
    invitation = state.invitations.get(command.invitation)
    if invitation is None or invitation.for_server:
        raise RefusedError(Reason.NO_INVITATION, command.invitation)
    if not invitation.uses:  # It may have been stolen, so it tells nothing about any key.
        raise RefusedError(Reason.WITHDRAWN)
    if known := state.peers.get(state.keys.get(command.control_key, 0)):
        # Anybody may know a public key, so it must reveal nothing about another instance.
        if known.instance != invitation.instance:
            raise RefusedError(Reason.KEY_TAKEN)
        if known.revoked:
            raise RefusedError(Reason.REVOKED, known.name)
        return Applied(subjects=0)
    require_open(state, invitation, command.wall_s)
    if invitation.replaces:
        peer = state.peers.get(invitation.replaces)  # Another peer may have its former name.
        if peer is None or peer.instance != invitation.instance:
            raise RefusedError(Reason.UNKNOWN_PEER, invitation.name)
        name = peer.name
        change = commands.SetPeer(peer.number, name, command.control_key, peer.spec, command.origin)
        rows = peers.set_peer(state, change).rows
    else:
        name, rows = _enrol_host(state, invitation, command)
    return Applied((*rows, replace(invitation, joined=invitation.joined + 1, last=name)))


def _enrol_host(
    state: State, invitation: Invitation, command: commands.Join
) -> tuple[str, tuple[Row, ...]]:
    """Return the name of a new peer with the invitation's settings, and the rows that change."""
    spec = invitation.spec
    host_number = 1
    allocation: tuple[Allocation, ...] = ()
    if not spec.prefixes:
        prefixes, host_number = find_free_addresses(state, invitation.instance)
        spec = replace(spec, prefixes=prefixes)
        allocation = (Allocation(invitation.instance, host_number),)
    name = _expand_name(state, invitation, command.host, host_number)
    peer = commands.NewPeer(name, invitation.instance, spec, command.control_key)
    enrolled = peers.enrol(state, commands.Enrol((peer,), command.origin))
    return name, (*enrolled.rows, *allocation)


def _expand_name(state: State, invitation: Invitation, host: str, number: int) -> str:
    """Fill in the placeholders, and append a number if the result is taken or reserved."""
    if "{" not in invitation.name:
        return invitation.name

    def is_free(name: str) -> bool:
        holder = state.peer(name, invitation.instance)
        is_reserved = name in state.servers or name.lower() in RESERVED_NAMES
        return not is_reserved and (holder is None or holder.revoked)

    name = invitation.name.replace("{n}", str(number)).replace("{host}", host)[:45]
    numbered = (f"{name}-{suffix}" for suffix in count(number))
    return name if is_free(name) else next(filter(is_free, numbered))

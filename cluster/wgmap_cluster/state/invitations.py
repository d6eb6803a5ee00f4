"""Rules for invitations, and for the hosts that join with them: their names and addresses.

An invitation expires by the earlier of two clocks. The replicated clock never goes back, but stops
without a leader. The wall time in the commands covers such an outage, but may be wrong, so it can
only shorten an invitation's life.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from wgmap_cluster.state import commands, peers
from wgmap_cluster.state.audit import record
from wgmap_cluster.state.commands import Applied, Reason, RefusedError
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.prefixes import Prefixes, nth_host
from wgmap_cluster.state.rows import Allocation, Invitation, Peer, Place, Row, Tombstone, tombstone
from wgmap_cluster.state.state import State

MAX_KEYS = 16_384  # of all invitations together: each key is a WireGuard peer on every server
KEPT_S = 86400.0  # after an invitation ends, so that a late host learns why it cannot join
MAX_SEARCH_STEPS = 1 << 18  # for a free address; a step skips one address or one enrolled prefix
# Other software trusts hosts with these names, so only an operator can assign them.
RESERVED_NAMES = frozenset({"gateway", "isatap", "localhost", "wpad"})


def invite(state: State, command: commands.Invite) -> Applied:
    """Create an invitation, and delete ended ones if there is no room for its keys."""
    if command.id in state.invitations:
        raise RefusedError(Reason.CHANGED, f"there is an invitation {command.id}")
    name = command.name
    spec = command.spec.normalize()
    replaced = None
    if command.for_server:
        _check_server_invitation(state, command)
        entry = ("invite server", command.id, name)
    else:
        replaced = _check_host_invitation(state, command, spec)
        detail = "; ".join((f"{name}, {command.uses} to join", *spec.describe_options()))
        entry = ("invite", command.id, detail)
    invitation = Invitation(
        id=command.id,
        name=name,
        instance=replaced.instance if replaced else command.instance,
        spec=spec,
        keys=command.keys,
        addresses=tuple(peers.derive_address(state, key) for key in command.keys),
        expires=state.cluster.clock + command.valid_s,
        uses=command.uses,
        replaces=replaced.number if replaced else 0,
        deadline=command.wall_s + command.valid_s if command.wall_s else 0.0,
        for_server=command.for_server,
    )
    superseded = [
        _withdrawn(state, old)
        for old in state.invitations.values()
        if command.for_server and old.for_server and old.name == name and not end_reason(state, old)
    ]
    audit_rows = record(state, command.origin, entry)
    return Applied((*superseded, *_make_room(state, len(command.keys)), invitation, *audit_rows))


def _check_server_invitation(state: State, command: commands.Invite) -> None:
    if command.name in state.servers:
        advice = "if it is lost, a new machine takes its place with --replace"
        raise RefusedError(Reason.NAME_TAKEN, f"{command.name} is a server; {advice}")
    if len(state.servers) >= commands.MAX_SERVERS:
        raise RefusedError(Reason.LIMIT, f"more than {commands.MAX_SERVERS} servers")


def _check_host_invitation(state: State, command: commands.Invite, spec: PeerSpec) -> Peer | None:
    """Return the peer that the invitation replaces, if any; raises RefusedError."""
    name = command.name
    existing = state.peer(name)
    if command.replaces and existing is None:
        raise RefusedError(Reason.UNKNOWN_PEER, name)
    if existing is not None and existing.revoked:
        raise RefusedError(Reason.NAME_TAKEN, f"{name}: by a revoked peer")
    if existing is not None and not command.replaces:
        advice = "a new machine takes over its name and addresses with --replace"
        raise RefusedError(Reason.NAME_TAKEN, f"{name}; {advice}")
    if command.uses > 1 and (spec.prefixes or "{" not in name):
        detail = "several hosts need a name with {n} or {host}, and no prefix of their own"
        raise RefusedError(Reason.INVALID, detail)
    if command.replaces and spec != PeerSpec():
        detail = f"a host that replaces {name} keeps its settings; change them with wgmap peer set"
        raise RefusedError(Reason.INVALID, detail)
    families = len(_pool(state, command.instance))
    if not spec.prefixes and spec.effective_limit < families:
        detail = f"a host gets {families} addresses; raise --limit, or give --prefix"
        raise RefusedError(Reason.LIMIT, detail)
    peers.check_conflicts(state, Peer(0, name, b"", b"", command.instance, spec))
    return existing


def withdraw(state: State, command: commands.Withdraw) -> Applied:
    """End an invitation. Its row stays for KEPT_S."""
    invitation = state.invitations.get(command.invitation)
    if invitation is None:
        raise RefusedError(Reason.NO_INVITATION, command.invitation)
    if not invitation.uses:
        return Applied(subjects=0)
    entry = ("withdraw invitation", invitation.id, invitation.name)
    return Applied((_withdrawn(state, invitation), *record(state, command.origin, entry)))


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
    advice = "withdraw some (wgmap invitation list), or make one with --uses"
    raise RefusedError(Reason.INVITATIONS, advice)


def join(state: State, command: commands.Join) -> Applied:
    """Enrol a host. If its key is enrolled already, nothing changes and no use is counted."""
    invitation = state.invitations.get(command.invitation)
    if invitation is None or invitation.for_server:
        raise RefusedError(Reason.NO_INVITATION, command.invitation)
    if known := state.peers.get(state.keys.get(command.control_key, 0)):
        # Anybody may know a public key, so it must reveal nothing about another instance.
        if known.instance != invitation.instance:
            raise RefusedError(Reason.KEY_TAKEN, "by a peer of another virtual network")
        if known.revoked:
            raise RefusedError(Reason.REVOKED, known.name)
        return Applied(subjects=0)
    require_open(state, invitation, command.wall_s)
    if invitation.replaces:
        peer = state.peers[invitation.replaces]  # By now another peer may have its former name.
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
        prefixes, host_number = _find_free_addresses(state, invitation.instance)
        spec = replace(spec, prefixes=prefixes)
        allocation = (Allocation(invitation.instance, host_number),)
    name = _expand_name(state, invitation.name, command.host, host_number)
    peer = commands.NewPeer(name, invitation.instance, spec, command.control_key)
    enrolled = peers.enrol(state, commands.Enrol((peer,), command.origin))
    return name, (*enrolled.rows, *allocation)


def _expand_name(state: State, pattern: str, host: str, number: int) -> str:
    """Fill in the placeholders, and append the number if the result is taken or reserved."""
    name = pattern.replace("{n}", str(number)).replace("{host}", host)[:50]
    is_free = name not in state.names and name not in state.servers and name not in RESERVED_NAMES
    return name if is_free or "{" not in pattern else f"{name}-{number}"


def _pool(state: State, instance: int) -> Prefixes:
    """Return the prefixes from which joining hosts get addresses: the first of each family."""
    row = state.instances.get(instance)
    prefixes = (row.pool if row else ()) or state.overlay(instance)
    return tuple({len(prefix): prefix for prefix in reversed(prefixes)}.values())


def _find_free_addresses(state: State, instance: int) -> tuple[Prefixes, int]:
    """Return one free address of each family, and the host number that they have in common.

    The search starts after the last allocation, so a freed address is reused only after all others.
    Raises RefusedError if no address is free.
    """
    pool = _pool(state, instance)
    host_bits = min((8 * (len(prefix) - 1) - prefix[0] for prefix in pool), default=0)
    highest = (1 << host_bits) - 2  # The address after it is IPv4's broadcast address.
    start = state.allocations.get(instance, Allocation(instance, 0)).last
    skipped = 0
    for _ in range(MAX_SEARCH_STEPS):
        if skipped >= highest:
            break
        number = (start + skipped) % highest + 1
        hosts = tuple(sorted(nth_host(prefix, number) for prefix in pool))
        taken_count = max(_count_taken(state, (instance, host)) for host in hosts)
        if not taken_count:
            return hosts, number
        skipped += min(taken_count, highest + 1 - number)
    raise RefusedError(Reason.LIMIT, f"no address of instance {instance} is free")


def _count_taken(state: State, host: Place) -> int:
    """Count the addresses from this one to the end of its enrolled prefix; 0 if it is free."""
    (_, enrolled), owner = state.owner(host)
    if not owner:
        return 0
    _, prefix = host
    size = 1 << (prefix[0] - enrolled[0])
    return size - int.from_bytes(prefix[1:]) % size

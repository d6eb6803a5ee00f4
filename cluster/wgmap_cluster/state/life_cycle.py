"""Rules that suspend, resume, revoke and delete peers.

===========  ===================  =================  ====================================
             name and addresses   control key        row
===========  ===================  =================  ====================================
suspended    stay reserved        stays enrolled     stays
revoked      are free             is barred          stays until the name is needed
deleted      are free             may join again     is gone
===========  ===================  =================  ====================================

For all other agents the three are the same: a revocation of the peer's ID (``peers.cut_off``).
"""

from msgspec.structs import replace

from wgmap.identifiers import TenantId
from wgmap_cluster.state import commands, sign_ins
from wgmap_cluster.state.audit import record
from wgmap_cluster.state.commands import Applied, Origin, Reason, RefusedError
from wgmap_cluster.state.invitations import withdraw_for
from wgmap_cluster.state.peers import as_revoked, check_revision, cut_off, with_new_id
from wgmap_cluster.state.rows import Cause, Peer, Row, tombstone
from wgmap_cluster.state.state import State
from wgmap_cluster.state.suspension import acting_tenant

# To the servers, a host whose uplink is down looks like one that is gone. A returning host cannot
# undo its deletion, so that waits for longer than most outages last.
EPHEMERAL_GRACE_S = 86_400.0
MIN_LISTENING_S = 900.0  # An agent renews its registration three times in this period.
_ACTIONS = {Cause.REVOKED: "revoke", Cause.SUSPENDED: "suspend", Cause.DELETED: "delete"}


def revoke(state: State, command: commands.Revoke) -> Applied:
    """Revoke a peer permanently."""
    peer = _find(state, command.name, command.tenant)
    if peer.revoked:
        return Applied(subjects=0)
    check_revision(peer, command.if_match)
    return _end(state, peer, as_revoked(peer), Cause.REVOKED, command.origin)


def set_suspended(state: State, command: commands.SetSuspended) -> Applied:
    """Suspend a peer, or resume it under a new ID, because agents have seen the old one revoked.

    A suspension by the cluster's operators also *locks* the peer: its tenant cannot change or
    resume it.

    A repetition raises the revision too, so that it outlasts a request that was decided before it
    and is still under way.
    """
    peer = _find(state, command.name, command.tenant)
    if peer.revoked:
        raise RefusedError(Reason.REVOKED, f"{peer.name}; invite its host again")
    by_operator = acting_tenant(state, command) is None
    locked = command.suspended and (peer.locked or by_operator)
    new = replace(peer, suspended=command.suspended, locked=locked, revision=peer.revision + 1)
    if (peer.suspended, peer.locked) == (command.suspended, locked):
        may_write = by_operator or not peer.locked
        return Applied((new,) if may_write else (), subjects=0)
    check_revision(peer, command.if_match)
    if command.suspended and peer.suspended:  # Only the lock is new.
        entry = "suspend", peer.name, "locked", peer.tenant
        return Applied((new, *record(state, command.origin, entry)))
    if command.suspended:
        return _end(state, peer, new, Cause.SUSPENDED, command.origin)
    new = with_new_id(state, replace(new, enrolled_at=state.cluster.clock))
    return Applied((new, *record(state, command.origin, ("resume", peer.name, "", peer.tenant))))


def suspend_at_end(state: State, command: commands.SuspendAtEnd) -> Applied:
    """Suspend a host whose end date has come. A device's gateway keeps the date itself."""
    peer = state.peers.get(command.number)
    if peer is None or not (peer.is_active and peer.spec.has_ended(command.wall_s)):
        return Applied(subjects=0)
    new = replace(peer, suspended=True, revision=peer.revision + 1)
    return _end(state, peer, new, Cause.SUSPENDED, command.origin)


def delete_peer(state: State, command: commands.DeletePeer) -> Applied:
    """Delete a peer. If it was revoked, its key stays barred."""
    peer = _find(state, command.name, command.tenant)
    check_revision(peer, command.if_match)
    if command.if_abandoned and not is_abandoned(state, peer, state.cluster.clock):
        return Applied(subjects=0)
    if peer.revoked:
        entry = "delete", peer.name, "", peer.tenant
        return Applied((tombstone(peer), *record(state, command.origin, entry)))
    return _end(state, peer, tombstone(peer), Cause.DELETED, command.origin)


def is_abandoned(state: State, peer: Peer, clock: float, since: float = 0.0) -> bool:
    """Return whether an ephemeral peer has been gone for long enough to be deleted.

    That is EPHEMERAL_GRACE_S after its last registration, and MIN_LISTENING_S after ``since``, from
    which on the leader could have heard from it. Both arguments are times of the replicated clock.
    """
    if not (peer.spec.ephemeral and state.is_active(peer)):
        return False
    last = state.registrations.get(peer.number)
    tenant = state.tenant(peer.tenant)
    resumed_at = tenant.resumed_at if tenant else 0.0
    seen = max(resumed_at, peer.enrolled_at, last.seen if last else 0.0)
    return max(seen + EPHEMERAL_GRACE_S, since + MIN_LISTENING_S) <= clock


def _end(state: State, peer: Peer, new: Row, cause: Cause, origin: Origin) -> Applied:
    """Return the rows that suspend, revoke or delete a peer, and make all agents drop it."""
    rows, cluster = cut_off(state, peer, cause)
    if isinstance(new, Peer):
        new = sign_ins.end_at(replace(new, unlock=None), origin)
    rows += [new, *sign_ins.end_at_others(state, peer, origin)]
    if cause is not Cause.SUSPENDED:
        # With an invitation for this name, the host could come back under another key.
        rows += withdraw_for(state, peer.tenant, peer.name, peer.number)
        if presence := state.presence.get(peer.number):
            rows.append(tombstone(presence))
    entry = _ACTIONS[cause], peer.name, f"number {cluster.last_revocation}", peer.tenant
    return Applied((*rows, *record(state, origin, entry, cluster=cluster)))


def _find(state: State, name: str, tenant: TenantId) -> Peer:
    peer = state.peer(name, tenant)
    if peer is None:
        raise RefusedError(Reason.UNKNOWN_PEER, name)
    return peer

"""Rules that unlock and lock the devices that have an owner (ADR 55).

Nothing is written when an unlock runs out: gateways keep the deadline.
"""

from msgspec.structs import replace

from wgmap.identifiers import PeerNumber
from wgmap_cluster.state import commands, peers, sign_ins
from wgmap_cluster.state.audit import record
from wgmap_cluster.state.changes import format_time
from wgmap_cluster.state.commands import Applied, Origin, Reason, RefusedError
from wgmap_cluster.state.key_owners import owners_of_key
from wgmap_cluster.state.peer_spec import normalize_owner
from wgmap_cluster.state.prefixes import host, text
from wgmap_cluster.state.rows import Peer, Tenant
from wgmap_cluster.state.state import State

DEFAULT_UNLOCK_S = 12 * 3600
MAX_UNLOCK_DAYS = 30


def unlock_period_s(tenant: Tenant) -> int:
    """Return for how long after a sign-in an owner's devices can be unlocked."""
    return tenant.unlock_s or DEFAULT_UNLOCK_S


def set_unlock(state: State, command: commands.SetUnlock) -> Applied:
    """Unlock or lock a device.

    A repetition raises the revision too, so that it outlasts a request that is still under way.
    """
    device = _find(state, command.number, command.origin, command.signed_in_s)
    new = replace(device, unlock=command.unlock, revision=device.revision + 1)
    if command.unlock is None:
        return _lock(state, new, command)
    if command.unlock == device.unlock:
        return Applied((new,), subjects=0)
    peers.check_revision(device, command.if_match)
    address, _ = text(host(command.unlock.address)).split("/")
    terms = f"until {format_time(command.unlock.until)} from {address}"
    is_owner = command.origin.by_owner
    proof = f"with MFA at {format_time(command.signed_in_s)}" if is_owner else "without MFA"
    entry = "unlock", device.name, f"{terms}, {proof}", device.tenant
    return Applied((new, *record(state, command.origin, entry)))


def _lock(state: State, locked: Peer, command: commands.SetUnlock) -> Applied:
    """End the owner's other sign-ins too. So even the lock of a locked device is audited."""
    origin = command.origin
    others = sign_ins.end_at_others(state, locked, origin, command.signed_in_s)
    audit = record(state, origin, ("lock", locked.name, "", locked.tenant))
    return Applied((sign_ins.end_at(locked, origin, command.signed_in_s), *others, *audit))


def set_own_key(state: State, command: commands.SetOwnKey) -> Applied:
    """Give a device the key that its owner has made."""
    device = _find(state, command.number, command.origin, command.signed_in_s)
    if device.spec.device_key == command.key:
        return Applied(subjects=0)
    if state.is_signed(device.tenant):
        raise RefusedError(Reason.SIGNED, "ask your help desk for a new file")
    if any(owners_of_key(state, command.key)):  # The usual refusal names a colleague's device.
        raise RefusedError(Reason.STOCK_KEY_TAKEN)
    spec = replace(device.spec, device_key=command.key)
    change = commands.SetPeer(
        device.number, device.name, b"", spec, command.origin, command.if_match
    )
    rows = (
        sign_ins.keep(state.peers[row.number], row, command.signed_in_s)
        if type(row) is Peer and row.spec.owner
        else row
        for row in peers.set_peer(state, change).rows
    )
    return Applied(tuple(rows))


def _find(state: State, number: PeerNumber, origin: Origin, signed_in_s: int) -> Peer:
    """Return a device that has an owner. An owner finds no other than their own."""
    device = state.peers.get(number)
    if device is None or device.revoked:
        raise RefusedError(Reason.UNKNOWN_PEER)
    if origin.by_owner:
        caller = origin.person and (origin.person.tenant, normalize_owner(origin.person.name))
        if caller != (device.tenant, device.spec.owner):
            raise RefusedError(Reason.UNKNOWN_PEER)
        if not device.accepts_sign_in(signed_in_s):
            raise RefusedError(Reason.OLD_SIGN_IN, "one of your devices has changed since")
    if not device.spec.owner:
        advice = "give it one with wgmap peer set --owner, or use wgmap peer suspend"
        raise RefusedError(Reason.INVALID, f"{device.name} has no owner, and so no lock; {advice}")
    return device

"""Decisions about registrations: Map-Registers, peers seen, the clock and expiry."""

from enum import StrEnum

from msgspec.structs import replace

from wgmap_cluster.state import commands
from wgmap_cluster.state.commands import Applied, Reason, RefusedError
from wgmap_cluster.state.invitations import delete_old
from wgmap_cluster.state.peers import withdraw
from wgmap_cluster.state.prefixes import text
from wgmap_cluster.state.rows import Mapping, Peer, Place, Registration, Row, next_version
from wgmap_cluster.state.state import State

GRACE = 3  # TTLs without a registration, then the mappings are removed
INSTANCE_MAPPINGS = 1_000_000  # of one instance, by default: part of the rules, the same everywhere


class Taken(StrEnum):
    """What a registration means to what is stored."""

    APPLIED = "applied"
    UNCHANGED = "unchanged"  # the same nonce and content again
    OUTDATED = "outdated"  # nothing changes: its peer continues from the stored nonce and mappings


def expires_at(last: Registration) -> float:
    """Return when a peer's mappings go unless it is seen again, by the replicated clock."""
    return last.seen + GRACE * 60 * last.ttl_minutes


def instance_limit(state: State, instance: int) -> int:
    """Return how many mappings an instance may have."""
    row = state.instances.get(instance)
    return (row.max_mappings if row else 0) or INSTANCE_MAPPINGS


def find_peer(state: State, command: commands.Register) -> Peer:
    """Return the peer that registers; raises RefusedError where it may not do so.

    A prefix belongs to the peer with the longest enrolled prefix over it, a data key to the one
    that registered it first: agents know peers by their keys, and drop them by these. Called as
    well before a registration is proposed: what is refused now would be refused then.
    """
    peer = state.peers.get(state.addresses.get(command.control_address, 0))
    if peer is None:
        raise RefusedError(Reason.UNKNOWN_PEER)
    if peer.revoked:
        raise RefusedError(Reason.REVOKED, peer.name)
    if len({offer.prefix for offer in command.offers}) != len(command.offers):
        raise RefusedError(Reason.INVALID, f"{peer.name}: one prefix twice")
    keyless = () if command.data_key else [offer for offer in command.offers if offer.ttl_minutes]
    if keyless and peer.control_key:
        raise RefusedError(Reason.INVALID, f"{peer.name}: no data key")
    if keyless and not all(offer.locators for offer in keyless):  # no relay reaches it
        raise RefusedError(Reason.INVALID, f"{peer.name}: a mapping without endpoints")
    if state.data_keys.get(command.data_key, peer.number) != peer.number:
        raise RefusedError(Reason.DATA_KEY_TAKEN, peer.name)
    for offer in command.offers:
        if state.owner((command.instance, offer.prefix))[1] != peer.number:
            detail = f"{peer.name}: {text(offer.prefix)} in instance {command.instance}"
            raise RefusedError(Reason.NOT_OWNER, detail)
    return peer


def classify(state: State, peer: Peer, command: commands.Register) -> Taken:
    """Tell by its nonce what a registration means.

    Nonces of plain LISP clients (those with a LISP key) are not in order: theirs take effect in the
    order of commit.
    """
    last = state.registrations.get(peer.number)
    if last is None:
        return Taken.APPLIED
    if peer.spec.lisp_key:
        return Taken.UNCHANGED if is_in_force(state, peer, command) else Taken.APPLIED
    if command.nonce == last.nonce:
        return Taken.UNCHANGED if last.digest == command.digest() else Taken.OUTDATED
    return Taken.APPLIED if command.nonce > last.nonce else Taken.OUTDATED


def is_in_force(state: State, peer: Peer, command: commands.Register) -> bool:
    """Say whether all that a registration would set is so already (nothing has expired)."""
    changes, _ = _set_mappings(state, peer, command)
    return not changes


def standing(state: State, peer: int) -> tuple[Mapping, ...]:
    """Return a peer's mappings in the order of their prefixes."""
    held = state.held.get(peer, {})
    return tuple(held[place] for place in sorted(held))


def register(state: State, command: commands.Register) -> Applied:
    """Register: replace the peer's mappings by what it offers."""
    peer = find_peer(state, command)
    last = state.registrations.get(peer.number)
    if classify(state, peer, command) is Taken.OUTDATED:
        return Applied(subjects=0)
    rows, mappings = _set_mappings(state, peer, command)
    _check_limits(state, peer, command.instance, len(mappings))
    new = Registration(
        peer.number,
        command.nonce,
        command.digest(),
        state.cluster.clock,
        min([one.ttl_minutes for one in mappings.values()] or [0]),
        command.data_key or (last.data_key if last else b""),
    )
    if new != last:
        rows.append(new)
    return Applied(tuple(rows))


def seen(state: State, command: commands.Renew) -> Applied:
    """Note that these peers repeated their register."""
    clock = state.cluster.clock
    known = (state.registrations.get(one) for one in dict.fromkeys(command.peers))
    rows = [replace(last, seen=clock) for last in known if last and last.seen < clock]
    return Applied(tuple(rows), len(rows))


def expire(state: State, command: commands.Expire) -> Applied:
    """Set the clock; remove old invitations, and the mappings of peers whose grace is over.

    A peer that was seen meanwhile keeps them.
    """
    rows: list[Row] = list(delete_old(state, command.clock))
    for number in dict.fromkeys(command.peers):
        last = state.registrations.get(number)
        if last is not None and last.ttl_minutes and expires_at(last) <= command.clock:
            rows += withdraw(state, state.held.get(number, {}).values())
            rows.append(replace(last, ttl_minutes=0))
    if command.clock > state.cluster.clock:
        rows.append(replace(state.cluster, clock=command.clock))
    return Applied(tuple(rows), len(rows))


def _set_mappings(
    state: State, peer: Peer, command: commands.Register
) -> tuple[list[Row], dict[Place, Mapping]]:
    """Return the changes to the peer's mappings, and the mappings afterwards."""
    mappings = dict(state.held.get(peer.number, {}))
    offers = {(command.instance, offer.prefix): offer for offer in command.offers}
    left = [place for place, offer in offers.items() if not offer.ttl_minutes and place in mappings]
    if not peer.spec.lisp_key:  # a plain LISP client registers each of its prefixes alone
        left += [place for place in mappings if place not in offers]
    rows = list(withdraw(state, [mappings.pop(place) for place in left])) if left else []
    for place, offer in offers.items():
        if offer.ttl_minutes:
            new = _next(state, peer, place, command.data_key, offer)
            if mappings.get(place) != new:
                rows.append(new)
            mappings[place] = new
    return rows, mappings


def _next(state: State, peer: Peer, place: Place, key: bytes, offer: commands.Offer) -> Mapping:
    """Return the mapping that an offer makes: the present one, or one of the next version."""
    present = state.mappings.get(place)
    version = present.version if present else state.last_version(place)
    new = Mapping(*place, peer.number, key, offer.locators, offer.ttl_minutes, version)
    return new if new == present else replace(new, version=next_version(version))


def _check_limits(state: State, peer: Peer, instance: int, count: int) -> None:
    """Refuse to add mappings beyond a limit; a registration that adds none always passes."""
    added = count - len(state.held.get(peer.number, ()))
    if added <= 0:
        return
    limit = peer.spec.effective_limit
    if count > limit:
        detail = f"{peer.name}: {count} mappings, its limit is {limit}"
        raise RefusedError(Reason.LIMIT, detail)
    most = instance_limit(state, instance)
    if state.sizes[instance] + added > most:
        raise RefusedError(Reason.LIMIT, f"{peer.name}: instance {instance} is limited to {most}")

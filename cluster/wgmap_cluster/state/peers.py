"""Rules for peers: enrolment, changes and revocation, and the mappings that these remove.

Like all rules, they only read the state. They return the rows that change, or raise RefusedError.
"""

from collections.abc import Iterable, Iterator
from hashlib import sha256
from itertools import chain

from msgspec.structs import replace

from wgmap_cluster.state import commands
from wgmap_cluster.state.audit import record
from wgmap_cluster.state.commands import Applied, Reason, RefusedError
from wgmap_cluster.state.peer_spec import describe_prefixes
from wgmap_cluster.state.prefixes import covers, problem, text
from wgmap_cluster.state.rows import (
    Mapping,
    Peer,
    Place,
    Revocation,
    Row,
    VersionFloor,
    newest,
    tombstone,
)
from wgmap_cluster.state.state import State


def enrol(state: State, command: commands.Enrol) -> Applied:
    """Enrol all peers of a batch, or none. A refusal has the position of the first invalid peer."""
    added: list[Peer] = []
    claimed = set[object]()
    last_number = state.cluster.last_peer
    for position, requested in enumerate(command.peers):
        try:
            peer = _make_row(state, requested, last_number + 1)
            claim_in_batch(peer, claimed)
        except RefusedError as error:
            raise RefusedError(error.refused.reason, error.refused.detail, position) from error
        if peer.number > last_number:  # Otherwise it is enrolled already.
            last_number = peer.number
            added.append(peer)
    if not added:
        return Applied(subjects=0)
    displaced = {mapping.key: mapping for peer in added for mapping in _displaced_by(state, peer)}
    cluster = replace(state.cluster, last_peer=last_number)
    entries = [("enrol", peer.name, _describe_enrolment(peer)) for peer in added]
    audit_rows = record(state, command.origin, *entries, cluster=cluster)
    return Applied((*withdraw(state, displaced.values()), *added, *audit_rows), len(added))


def _make_row(state: State, requested: commands.NewPeer, number: int) -> Peer:
    """Return the row for a new peer, or the existing row if it has the same values."""
    if bool(requested.control_key) == bool(requested.control_address):
        raise RefusedError(Reason.INVALID, "either a control key or a control address")
    peer = Peer(
        number,
        requested.name,
        requested.control_key,
        requested.control_address or derive_address(state, requested.control_key),
        requested.instance,
        requested.spec.normalize(),
        id=peer_id(state.cluster.id, number),
    )
    existing = state.peer(requested.name)
    if existing is None:
        check_conflicts(state, peer)
        return peer
    if (
        replace(peer, number=existing.number, revision=existing.revision, id=existing.id)
        == existing
    ):
        return existing
    holder = "a revoked peer" if existing.revoked else "a peer with other values"
    raise RefusedError(Reason.NAME_TAKEN, f"{requested.name}: by {holder}")


def _describe_enrolment(peer: Peer) -> str:
    addresses = f"instance {peer.instance}: {describe_prefixes(peer.spec.prefixes)}"
    return "; ".join((addresses, *peer.spec.describe_options()))


def peer_id(cluster_id: bytes, number: int) -> int:
    """Return the 63-bit ID for the peer that a cluster enrols under a number.

    Agents remember revoked IDs. Numbers would not do: a cluster that is bootstrapped again, or
    restored from a backup, gives them out again.
    """
    digest = sha256(cluster_id + number.to_bytes(8)).digest()
    return int.from_bytes(digest[:8]) >> 1


def derive_address(state: State, control_key: bytes) -> bytes:
    """Return the control address of a key, as ``wgmap.addresses.control_address`` does."""
    return state.cluster.control_prefix[1:9] + sha256(control_key).digest()[:8]


def set_peer(state: State, command: commands.SetPeer) -> Applied:
    """Replace a peer's name, control key and settings, and remove the mappings that it loses."""
    old = state.peers.get(command.number)
    if old is None:
        raise RefusedError(Reason.UNKNOWN_PEER, command.name)
    if old.revoked:
        raise RefusedError(Reason.REVOKED, old.name)
    _check_revision(old, command.if_match)
    new = replace(old, name=command.name, spec=command.spec.normalize())
    has_new_key = command.control_key != old.control_key
    if has_new_key:
        if not (old.control_key and command.control_key):
            raise RefusedError(Reason.INVALID, "a peer enrolled by its address has no key")
        control_address = derive_address(state, command.control_key)
        new = replace(new, control_key=command.control_key, control_address=control_address)
    if new.name != old.name and new.name in state.names:
        raise RefusedError(Reason.NAME_TAKEN, new.name)
    if new == old:
        return Applied(subjects=0)
    new = replace(new, revision=old.revision + 1)
    check_conflicts(state, new)
    mappings = state.peer_mappings.get(old.number, {}).values()
    lost = [mapping for mapping in mappings if has_new_key or not _will_own(state, new, mapping)]
    rows = [*withdraw(state, [*lost, *_displaced_by(state, new)]), new]
    if has_new_key and old.number in state.registrations:
        rows.append(tombstone(state.registrations[old.number]))
    rows += record(state, command.origin, ("set", old.name, _describe_change(old, new)))
    return Applied(tuple(rows))


def _describe_change(old: Peer, new: Peer) -> str:
    phrases = []
    if new.name != old.name:
        phrases.append(f"renamed to {new.name}")
    if new.control_key != old.control_key:
        phrases.append("control key")
    phrases += new.spec.describe_changes(old.spec)
    return "; ".join(phrases)


def revoke(state: State, command: commands.Revoke) -> Applied:
    """Revoke a peer: remove its mappings, and add a numbered revocation for the agents."""
    peer = state.peer(command.name)
    if peer is None:
        raise RefusedError(Reason.UNKNOWN_PEER, command.name)
    if peer.revoked:
        return Applied(subjects=0)
    _check_revision(peer, command.if_match)
    number = state.cluster.last_revocation + 1
    registration = state.registrations.get(peer.number)
    key = registration.data_key if registration else b""
    rows = [
        *withdraw(state, state.peer_mappings.get(peer.number, {}).values()),
        replace(peer, revoked=True, revision=peer.revision + 1),
        Revocation(number, peer.number, peer.instance, peer.spec.prefixes, key, peer.id),
    ]
    if registration is not None:
        rows.append(tombstone(registration))
    cluster = replace(state.cluster, last_revocation=number)
    entry = ("revoke", peer.name, f"number {number}")
    rows += record(state, command.origin, entry, cluster=cluster)
    return Applied(tuple(rows))


def _check_revision(peer: Peer, if_match: int | None) -> None:
    if if_match not in {None, peer.revision}:
        raise RefusedError(Reason.CHANGED, f"{peer.name} is at revision {peer.revision}")


def claim_in_batch(peer: Peer, claimed: set[object]) -> None:
    """Add a peer's name, key, address and prefixes to those that its batch has ``claimed``.

    Raises RefusedError if an earlier peer of the batch has one of them.
    """
    claims: list[tuple[Reason, object]] = [(Reason.NAME_TAKEN, peer.name)]
    if peer.control_key:
        claims.append((Reason.KEY_TAKEN, peer.control_key))
    claims.append((Reason.ADDRESS_TAKEN, peer.control_address))
    claims += [(Reason.PREFIX_TAKEN, (peer.instance, prefix)) for prefix in peer.spec.prefixes]
    for reason, value in claims:
        if (reason, value) in claimed:
            raise RefusedError(reason, f"{peer.name}: by an earlier peer of the same batch")
    claimed.update(claims)


def check_conflicts(state: State, peer: Peer) -> None:
    """Raise RefusedError if a peer conflicts with a server, an invitation or another peer."""
    _check_identity(state, peer)
    _check_prefixes(state, peer)


def _check_identity(state: State, peer: Peer) -> None:
    for reason, index, value in (
        (Reason.KEY_TAKEN, state.keys, peer.control_key),
        (Reason.ADDRESS_TAKEN, state.addresses, peer.control_address),
    ):
        holder = index.get(value, peer.number)
        if holder != peer.number:
            raise RefusedError(reason, f"by peer {state.peers[holder].name}")
    if peer.control_address in state.invited:  # Both would share one control tunnel.
        raise RefusedError(Reason.KEY_TAKEN, "by an invitation")
    for server in state.servers.values():
        if peer.control_address == server.control_address:
            raise RefusedError(Reason.ADDRESS_TAKEN, f"by server {server.name}")
        if peer.control_key and peer.control_key in {server.control_key, server.mesh_key}:
            raise RefusedError(Reason.KEY_TAKEN, f"by server {server.name}")


def _check_prefixes(state: State, peer: Peer) -> None:
    spec = peer.spec
    if len(spec.prefixes) > spec.effective_limit:
        detail = f"{peer.name}: {len(spec.prefixes)} prefixes, its limit is {spec.effective_limit}"
        raise RefusedError(Reason.LIMIT, detail)
    reserved = tuple(state.reserved())
    for prefix in spec.prefixes:
        if reason := problem(prefix, reserved):
            raise RefusedError(Reason.PREFIX_RESERVED, reason)
        place = (peer.instance, prefix)
        enrolled, owner = state.owner(place)
        if enrolled == place and owner not in {0, peer.number}:
            detail = f"{text(prefix)} by peer {state.peers[owner].name}"
            raise RefusedError(Reason.PREFIX_TAKEN, detail)


def withdraw(state: State, mappings: Iterable[Mapping]) -> Iterator[Row]:
    """Yield tombstones for mappings, and version floors above which their successors start.

    The floor is stored under the enrolled prefix, not the mapping's own. This bounds the number of
    floors, however many more-specific prefixes come and go.
    """
    floors: dict[Place, VersionFloor] = {}
    for mapping in mappings:
        place, _ = state.owner(mapping.key)
        floor = floors.get(place) or state.version_floors.get(place)
        version = newest(mapping.version, floor.version) if floor else mapping.version
        floors[place] = VersionFloor(*place, version)
        yield tombstone(mapping)
    yield from floors.values()


def _will_own(state: State, peer: Peer, mapping: Mapping) -> bool:
    """Return whether a peer will own a mapping's prefix once ``peer`` is its row.

    A prefix belongs to the peer with the longest enrolled prefix that covers it.
    """
    own_lengths = (prefix[0] for prefix in peer.spec.prefixes if covers(prefix, mapping.prefix))
    other_lengths = (
        prefix[0] for (_, prefix), owner in state.owners(mapping.key) if owner != peer.number
    )
    return max(own_lengths, default=-1) > next(other_lengths, -1)


def _displaced_by(state: State, peer: Peer) -> list[Mapping]:
    """Return the mappings of other peers inside the prefixes that a peer is about to own.

    Enrolling a more-specific prefix takes it from the peer that has the wider one.
    """
    places = ((peer.instance, prefix) for prefix in peer.spec.prefixes)
    covering = chain.from_iterable(map(state.owners, places))
    others = dict.fromkeys(owner for _, owner in covering if owner != peer.number)
    mappings = chain.from_iterable(state.peer_mappings.get(other, {}).values() for other in others)
    return [mapping for mapping in mappings if _will_own(state, peer, mapping)]

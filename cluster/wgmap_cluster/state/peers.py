"""Decisions about peers: who is enrolled, with what, until when, and which mappings go then.

Every function reads the state, raises RefusedError or returns what shall change.
"""

from collections.abc import Iterable, Iterator
from hashlib import sha256
from itertools import chain

from msgspec.structs import replace

from wgmap_cluster.state import commands
from wgmap_cluster.state.audit import record
from wgmap_cluster.state.commands import MAX_PREFIXES, Applied, Reason, RefusedError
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


def peer_limit(peer: Peer) -> int:
    """Return how many prefixes, and how many mappings, a peer may have."""
    return peer.limit or MAX_PREFIXES


def enrol(state: State, command: commands.Enrol) -> Applied:
    """Let all of these peers in, or none; the refusal says which of them is the first at fault."""
    rows: list[Row] = []
    entries, seen, number = [], set[object](), state.cluster.last_peer
    for position, asked in enumerate(command.peers):
        try:
            peer = _new(state, asked, number + 1)
            check_apart(peer, seen)
        except RefusedError as error:
            reason, detail, _ = error.refused
            raise RefusedError(reason, detail, position) from error
        if peer.number > number:  # else it is there already
            number = peer.number
            rows.append(peer)
            detail = f"instance {peer.instance}: {_texts(peer.prefixes)}"
            entries.append(("enrol", peer.name, detail))
    lost = {
        one.key: one
        for peer in rows
        if isinstance(peer, Peer)
        for one in _displaced_by(state, peer)
    }
    cluster = replace(state.cluster, last_peer=number)
    noted = record(state, command.origin, *entries, cluster=cluster) if rows else ()
    return Applied((*withdraw(state, lost.values()), *rows, *noted), len(rows))


def _new(state: State, asked: commands.NewPeer, number: int) -> Peer:
    """Return the row of a peer that may be enrolled, or the one that is there already."""
    if bool(asked.control_key) == bool(asked.control_address):
        raise RefusedError(Reason.INVALID, "either a control key or a control address")
    peer = Peer(
        number,
        asked.name,
        asked.control_key,
        asked.control_address or address(state, asked.control_key),
        asked.instance,
        tuple(sorted(set(asked.prefixes))),
        tuple(sorted(set(asked.allowed_endpoints))),
        asked.lisp_key,
        asked.lisp_auth,
        asked.limit,
        id=peer_id(state.cluster.id, number),
    )
    present = state.peer(asked.name)
    if present is None:
        check(state, peer)
        return peer
    if replace(peer, number=present.number, revision=present.revision, id=present.id) == present:
        return present
    why = "a revoked peer" if present.revoked else "a peer with other values"
    raise RefusedError(Reason.NAME_TAKEN, f"{asked.name}: by {why}")


def peer_id(cluster_id: bytes, number: int) -> int:
    """Return the 63-bit ID for the peer that a cluster enrols under a number.

    Agents remember revoked IDs. Numbers would not do: a cluster that is founded anew, or restored
    from a backup, gives them out again.
    """
    digest = sha256(cluster_id + number.to_bytes(8)).digest()
    return int.from_bytes(digest[:8]) >> 1


def check_apart(peer: Peer, seen: set[object]) -> None:
    """Refuse what an earlier peer of the same command has; adds to ``seen``."""
    wanted: list[tuple[Reason, object]] = [(Reason.NAME_TAKEN, peer.name)]
    if peer.control_key:
        wanted.append((Reason.KEY_TAKEN, peer.control_key))
    wanted.append((Reason.ADDRESS_TAKEN, peer.control_address))
    wanted += [(Reason.PREFIX_TAKEN, (peer.instance, one)) for one in peer.prefixes]
    for one in wanted:
        if one in seen:
            raise RefusedError(one[0], f"{peer.name}: by an earlier peer of the same batch")
    seen.update(wanted)


def set_peer(state: State, command: commands.SetPeer) -> Applied:
    """Change what a peer may register, from where, its control key, its limit or its name."""
    old = state.peer(command.name)
    if old is None or old.revoked:
        raise RefusedError(Reason.REVOKED if old else Reason.UNKNOWN_PEER, command.name)
    _check_revision(command, old)
    new = _changed(state, command, old)
    if new.name != old.name and new.name in state.names:
        raise RefusedError(Reason.NAME_TAKEN, new.name)
    if new == old:
        return Applied(subjects=0)
    new = replace(new, revision=old.revision + 1)
    check(state, new)
    is_new = new.control_key != old.control_key
    held = state.held.get(old.number, {}).values()
    lost = [one for one in held if is_new or not _will_own(state, new, one)]
    last = state.registrations.get(old.number) if is_new else None
    entry = "set", old.name, "; ".join(_differences(old, new))
    rows = (
        *withdraw(state, [*lost, *_displaced_by(state, new)]),
        new,
        *((tombstone(last),) if last else ()),
        *record(state, command.origin, entry),
    )
    return Applied(rows)


def check(state: State, peer: Peer) -> None:
    """Refuse a row that contradicts the servers, invitations or other peers."""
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
    if peer.control_address in state.invited:  # one tunnel would be both
        raise RefusedError(Reason.KEY_TAKEN, "by an invitation")
    for server in state.servers.values():
        if peer.control_address == server.control_address:
            raise RefusedError(Reason.ADDRESS_TAKEN, f"by server {server.name}")
        if peer.control_key and peer.control_key in {server.control_key, server.mesh_key}:
            raise RefusedError(Reason.KEY_TAKEN, f"by server {server.name}")


def _check_prefixes(state: State, peer: Peer) -> None:
    if len(peer.prefixes) > peer_limit(peer):
        detail = f"{peer.name}: {len(peer.prefixes)} prefixes, its limit is {peer_limit(peer)}"
        raise RefusedError(Reason.LIMIT, detail)
    reserved = tuple(state.reserved())
    for prefix in peer.prefixes:
        if why := problem(prefix, reserved):
            raise RefusedError(Reason.PREFIX_RESERVED, why)
        place = peer.instance, prefix
        wide, owner = state.owner(place)
        if wide == place and owner not in {0, peer.number}:
            detail = f"{text(prefix)} by peer {state.peers[owner].name}"
            raise RefusedError(Reason.PREFIX_TAKEN, detail)


def revoke(state: State, command: commands.Revoke) -> Applied:
    """Shut a peer out; agents learn the number of the revocation."""
    peer = state.peer(command.name)
    if peer is None:
        raise RefusedError(Reason.UNKNOWN_PEER, command.name)
    if peer.revoked:
        return Applied(subjects=0)
    _check_revision(command, peer)
    number = state.cluster.last_revocation + 1
    last = state.registrations.get(peer.number)
    key = last.data_key if last else b""
    cluster = replace(state.cluster, last_revocation=number)
    entry = "revoke", peer.name, f"number {number}"
    rows = (
        *withdraw(state, state.held.get(peer.number, {}).values()),
        replace(peer, revoked=True, revision=peer.revision + 1),
        Revocation(number, peer.number, peer.instance, peer.prefixes, key, peer.id),
        *((tombstone(last),) if last else ()),
        *record(state, command.origin, entry, cluster=cluster),
    )
    return Applied(rows)


def withdraw(state: State, mappings: Iterable[Mapping]) -> Iterator[Row]:
    """Yield what removes mappings; the newest version is kept under the enrolled prefix.

    One number for each of those bounds what is kept, however many more-specific prefixes come and
    go; a mapping that comes back starts above it.
    """
    left: dict[Place, VersionFloor] = {}
    for mapping in mappings:
        place, _ = state.owner(mapping.key)
        version, known = mapping.version, left.get(place) or state.past.get(place)
        left[place] = VersionFloor(*place, newest(version, known.version) if known else version)
        yield tombstone(mapping)
    yield from left.values()


def _will_own(state: State, peer: Peer, mapping: Mapping) -> bool:
    """Say whether the prefix of a mapping will be a peer's, once its row is this one.

    It belongs to the peer with the longest enrolled prefix over it.
    """
    own = (one[0] for one in peer.prefixes if covers(one, mapping.prefix))
    others = (wide[0] for (_, wide), other in state.owners(mapping.key) if other != peer.number)
    return max(own, default=-1) > next(others, -1)


def _displaced_by(state: State, peer: Peer) -> list[Mapping]:
    """Return the mappings of others that lie inside prefixes that a peer is about to own.

    Enrolling a more-specific prefix takes it from the peer that has the wider one.
    """
    wider = chain.from_iterable(state.owners((peer.instance, one)) for one in peer.prefixes)
    others = dict.fromkeys(other for _, other in wider if other != peer.number)
    held = chain.from_iterable(state.held.get(other, {}).values() for other in others)
    return [one for one in held if _will_own(state, peer, one)]


def _check_revision(command: commands.SetPeer | commands.Revoke, peer: Peer) -> None:
    if command.if_match not in {None, peer.revision}:
        raise RefusedError(Reason.CHANGED, f"{peer.name} is at revision {peer.revision}")


def _changed(state: State, command: commands.SetPeer, old: Peer) -> Peer:
    fields = "prefixes", "allowed_endpoints", "control_key", "lisp_key", "lisp_auth", "limit"
    asked = {name: getattr(command, name) for name in fields}
    changed = {name: value for name, value in asked.items() if value is not None}
    for name in changed.keys() & {"prefixes", "allowed_endpoints"}:
        changed[name] = tuple(sorted(set(changed[name])))
    if command.control_key is not None:
        if not old.control_key:
            raise RefusedError(Reason.INVALID, "a peer enrolled by its address has no key")
        changed["control_address"] = address(state, command.control_key)
    return replace(old, name=command.new_name or old.name, **changed)


def address(state: State, key: bytes) -> bytes:
    """Derive a control address, as ``wgmap.addresses.control_address`` does."""
    return state.cluster.control_prefix[1:9] + sha256(key).digest()[:8]


def _differences(old: Peer, new: Peer) -> Iterator[str]:
    """Say what was changed, without any secret."""
    if new.name != old.name:
        yield f"renamed to {new.name}"
    if new.prefixes != old.prefixes:
        yield f"prefixes {_texts(new.prefixes)}"
    if new.allowed_endpoints != old.allowed_endpoints:
        yield f"endpoints {_texts(new.allowed_endpoints)}"
    if new.control_key != old.control_key:
        yield "control key"
    if (new.lisp_key, new.lisp_auth) != (old.lisp_key, old.lisp_auth):
        yield "LISP authentication"
    if new.limit != old.limit:
        yield f"limit {peer_limit(new)}"


def _texts(prefixes: tuple[bytes, ...]) -> str:
    return " ".join(map(text, prefixes)) or "none"

"""Rules for the mappings of a group's prefixes, which belong to the member that holds it (ADR 26).

**The problem.** Traffic for a group's prefixes must go to one of its members, and to another after
a failure. If members registered these prefixes themselves, two of them could take turns at
overwriting each other, and a delayed registration could undo a failover.

**The idea.** No member registers them. Their mappings are copies of the holder's first own mapping,
with its data key, locators (endpoints) and TTL, and so they follow its registrations and end with
them. No other row says who the holder is: it is the peer to which the group's first prefix is
mapped. The command ``Hold`` rewrites all the copies at once, so to other agents a failover looks
like a move. ``responder.holders`` decides when to propose it.

A mapping is stored under its ``Place``, which is the pair of a tenant's number and a prefix. Its
Map-Version (RFC 9302) rises with each change. ``Hold`` names the version that its proposer has
seen, and so works like a compare-and-swap.

**An example.** The group ``office`` owns 10.66.7.0/24, and its member r1 is the holder::

    prefix         peer  data key  locator    version
    10.66.0.1/32   r1    r1's      192.0.2.1  1        registered by r1
    10.66.0.2/32   r2    r2's      192.0.2.2  1        registered by r2
    10.66.7.0/24   r1    r1's      192.0.2.1  1        a copy of the first row

When r1 falls silent, r2 claims the group, and a responder proposes ``Hold(office, r2, version=1)``.
That changes one row::

    10.66.7.0/24   r2    r2's      192.0.2.2  2        a copy of the second row

If a third member has claimed the group through another server at the same time, its ``Hold`` names
version 1 too, and is refused. When r1 returns, its registration touches only 10.66.0.1/32.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from wgmap_cluster.state import commands
from wgmap_cluster.state.commands import Applied, Reason, RefusedError
from wgmap_cluster.state.rows import NO_VERSION, Mapping, Peer, Place, next_version
from wgmap_cluster.state.state import State


def group_mappings(state: State, group: Peer | None) -> list[Mapping]:
    """Return the mappings of a group's prefixes; none for any other peer, or without a holder."""
    if group is None or group.spec.as_group is None:
        return []
    mappings = (state.mappings.get((group.tenant, prefix)) for prefix in group.spec.prefixes)
    return [mapping for mapping in mappings if mapping is not None]


def own_mappings(state: State, peer: Peer) -> dict[Place, Mapping]:
    """Return a copy of the mappings that a peer has registered, without those of its group."""
    mappings = dict(state.peer_mappings.get(peer.number, {}))
    for mapping in group_mappings(state, state.held_group(peer)):
        del mappings[mapping.key]
    return mappings


def copies_for_group(state: State, group: Peer, model: Mapping) -> Iterator[Mapping]:
    """Yield the rows that copy a member's mapping ``model`` to each prefix of its group."""
    for prefix in group.spec.prefixes:
        place = group.tenant, prefix
        current = state.mappings.get(place)
        version = current.version if current else state.last_version(place)
        new = replace(model, prefix=prefix, version=version)
        if new != current:
            yield replace(new, version=next_version(version))


def held_version(state: State, group: Peer) -> int:
    """Return the Map-Version of a group's first prefix, which changes with its holder."""
    mapping = state.mappings.get((group.tenant, group.spec.prefixes[0]))
    return mapping.version if mapping else NO_VERSION


def hold(state: State, command: commands.Hold) -> Applied:
    """Make a registered member the holder of its group, unless the holder changed meanwhile."""
    member = state.peers.get(command.member)
    group = state.group_of(member) if member else None
    if member is None or group is None or group.number != command.group:
        raise RefusedError(Reason.NOT_OWNER, "it is no member of the group")
    if not state.is_active(group):
        raise RefusedError(Reason.SUSPENDED, group.name)
    mappings = own_mappings(state, member)
    if not mappings:
        raise RefusedError(Reason.INVALID, f"{member.name} is not registered")
    if held_version(state, group) != command.version:
        raise RefusedError(Reason.CHANGED, group.name)
    return Applied(tuple(copies_for_group(state, group, mappings[min(mappings)])))

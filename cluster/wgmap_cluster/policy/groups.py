"""The meaning of a policy for groups and their devices (ADR 26).

A member is judged with its group's tags and prefixes in addition to its own, whether it holds the
group or not, so a failover changes no verdict. A device is judged like any peer, but only its
gateway can enforce that, because other hosts know just the pool. Their verdicts treat the pool as
one more party that has the tags of all its devices: no device can need more, and a hostile gateway
could speak for any of them anyway.
"""

from collections.abc import Container, Iterator
from functools import lru_cache
from itertools import product
from typing import NamedTuple

from msgspec.structs import replace

from wgmap.protocol.grants import MAX_GRANTS
from wgmap_cluster.policy.access import Access, Flow, Party, Profile, Verdict
from wgmap_cluster.policy.rules import OWN
from wgmap_cluster.state.peer_spec import PeerSpec, tag_key
from wgmap_cluster.state.prefixes import covers
from wgmap_cluster.state.rows import Peer
from wgmap_cluster.state.state import State

MERGED_CACHE_SIZE = 256  # verdicts, for all instances together


def represented_group(state: State, peer: Peer) -> Peer | None:
    """Return the group for which a peer speaks: a member's, or the group itself."""
    if peer.spec.as_group is not None:
        return peer
    return None if peer.spec.is_device else state.group_of(peer)


def announced_spec(state: State, peer: Peer) -> PeerSpec:
    """Return a peer's settings, with all prefixes that its records may name."""
    group = represented_group(state, peer)
    if group is None or group is peer:
        return peer.spec
    return replace(peer.spec, prefixes=(*peer.spec.prefixes, *group.spec.prefixes))


def judged_spec(state: State, peer: Peer) -> PeerSpec:
    """Return the settings by which rules select a peer. A member's own value of a tag prevails."""
    group = represented_group(state, peer)
    if group is None:
        return peer.spec
    own_keys = set(map(tag_key, peer.spec.tags))
    inherited = (tag for tag in group.spec.tags if tag_key(tag) not in own_keys)
    announced = announced_spec(state, peer).prefixes
    pools = group.spec.pools
    return replace(
        peer.spec,
        prefixes=tuple(prefix for prefix in announced if prefix not in pools),
        tags=(*peer.spec.tags, *inherited),
        is_exit=state.is_exit(peer),
    )


class Pool(NamedTuple):
    """All devices of a group as one party. The networks of its profile are the group's pools."""

    profile: Profile
    tags: Container[str]  # of all devices


def pool_of(access: Access, state: State, peer: Peer) -> Pool | None:
    """Return the pool for which a peer speaks, if any."""
    group = represented_group(state, peer)
    if group is None or not group.spec.pools:
        return None
    tags = state.groups.device_tags(group.number)
    fewer, more = sorted((tags, access.rule_set.tags), key=len)
    named = frozenset(tag for tag in fewer if tag in more)
    return Pool(access.pool_profile(named, group.spec.pools), tags)


class _Part(NamedTuple):
    """The verdict about two parties, and the pools for which each of them stands."""

    verdict: Verdict
    subject_pools: tuple[bytes, ...]
    agent_pools: tuple[bytes, ...]


def merged_verdict(
    access: Access, subjects: tuple[Party | Pool, ...], agents: tuple[Party | Pool, ...]
) -> Verdict | None:
    """Return the verdict about two peers that are several parties, or None if they may not meet."""
    parts = []
    for subject, agent in product(subjects, agents):
        equal_keys = _equal_keys(access, subject, agent)
        if verdict := access.verdict_of(subject.profile, agent.profile, equal_keys):
            parts.append(_Part(verdict, _pools(subject), _pools(agent)))
    return _merge(tuple(parts))


def _pools(party: Party | Pool) -> tuple[bytes, ...]:
    return party.profile.networks if isinstance(party, Pool) else ()


def _equal_keys(access: Access, first: Party | Pool, second: Party | Pool) -> tuple[str, ...]:
    """Return the keys of tags for which two parties may have the same value."""
    match first, second:
        case Party() as party, Party() as other:
            return party.equal_keys(other)
        case (Party() as party, Pool() as pool) | (Pool() as pool, Party() as party):
            values = party.values.items()
            return tuple(key for key, value in values if f"{key}={value}" in pool.tags)
        case _:  # To compare two pools would cost work for each device.
            return access.rule_set.same_keys


@lru_cache(maxsize=MERGED_CACHE_SIZE)
def _merge(parts: tuple[_Part, ...]) -> Verdict | None:
    inbound: set[Flow] = set()
    outbound: set[Flow] = set()
    for verdict, subject_pools, agent_pools in parts:
        _fill(inbound, _in_pools(verdict.inbound, subject_pools, agent_pools))
        _fill(outbound, _in_pools(verdict.outbound, agent_pools, subject_pools))
    return Verdict(tuple(sorted(inbound)), tuple(sorted(outbound))) if inbound or outbound else None


def _fill(flows: set[Flow], candidates: Iterator[Flow]) -> None:
    """Add flows until there are MAX_GRANTS. Many pools at both ends would give a million."""
    while len(flows) < MAX_GRANTS and (flow := next(candidates, None)):
        flows.add(flow)


def _in_pools(
    flows: tuple[Flow, ...], source_pools: tuple[bytes, ...], destination_pools: tuple[bytes, ...]
) -> Iterator[Flow]:
    """Yield flows whose ends at a pool are replaced by prefixes inside of it."""
    for flow in flows:
        sources = _clip(flow.source, source_pools)
        destinations = _clip(flow.destination, destination_pools)
        for source, destination in product(sources, destinations):
            if not (source and destination) or len(source) == len(destination):
                yield Flow(flow.service, source, destination)


def _clip(end: bytes, pools: tuple[bytes, ...]) -> list[bytes]:
    """Return the parts of the pools that an end selects. A wider end would include the LANs."""
    if not pools:
        return [end]
    if end != OWN and any(covers(pool, end) for pool in pools):
        return [end]
    return [pool for pool in pools if end == OWN or covers(end, pool)]

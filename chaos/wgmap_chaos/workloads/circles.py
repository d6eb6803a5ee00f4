"""Gives each simulated host a *circle* of peers in its tenant, as a fleet has after hours.

A tenant's hosts form a ring, and a host's circle is those nearest to it on both sides. So the
relation is mutual, as a tunnel is, and a circle has the same size in any tenant that is larger.
"""

from collections.abc import Sequence
from typing import TypeVar

from wgmap_agent.core.nonces import Purpose
from wgmap_chaos.crowd.crowd import Crowd
from wgmap_chaos.crowd.host import Host
from wgmap_chaos.lab.waiting import until

Item = TypeVar("Item")


def circle_of(member: Item, ring: Sequence[Item], size: int) -> list[Item]:
    """Return the ``size`` nearest others, an even number; all others if the ring has no more."""
    if len(ring) <= size + 1:
        return [other for other in ring if other != member]
    place = ring.index(member)
    steps = range(-size // 2, size // 2 + 1)
    return [ring[(place + step) % len(ring)] for step in steps if step]


async def meet(crowd: Crowd, host: Host, circle: Sequence[Host]) -> None:
    """Let a host contact those of its circle that are not yet its peers. Raises StuckError."""

    async def contact_strangers() -> bool:
        for other in circle:
            if host.mapping_of(other.identity) is None:
                await crowd.look_up(host, other.identity.eids[0], Purpose.CONTACT)
        return all(host.mapping_of(other.identity) for other in circle)

    await until(contact_strangers, f"{host.identity.name} has its {len(circle)} peers")

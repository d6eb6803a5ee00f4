"""The catalogue of all fault types, and the order in which a run draws them."""

from collections.abc import Iterator, Sequence
from random import Random

from wgmap.errors import ConfigError
from wgmap_chaos.faults import (
    agents,
    clocks,
    descriptors,
    disks,
    etcd,
    gateways,
    hosts,
    links,
    membership,
    memory,
    nats,
    networks,
    servers,
    tenants,
    upgrades,
)
from wgmap_chaos.faults.fault import FaultType
from wgmap_chaos.lab.topology import Engine

KINDS = (
    *servers.KINDS,
    *disks.KINDS,
    *etcd.KINDS,
    *memory.KINDS,
    *descriptors.KINDS,
    *clocks.KINDS,
    *membership.KINDS,
    *upgrades.KINDS,
    *networks.KINDS,
    *links.KINDS,
    *nats.KINDS,
    *agents.KINDS,
    *hosts.KINDS,
    *gateways.KINDS,
    *tenants.KINDS,
)


def choose(  # noqa: PLR0913  # the size of a lab
    names: Sequence[str],
    server_count: int,
    agent_count: int,
    nat_count: int = 0,
    engine: Engine = Engine.EMBEDDED,
    *,
    device_count: int = 0,
    signed_count: int = 0,
    has_shared_gateway: bool = False,
) -> list[FaultType]:
    """Return the named fault types (default: all) that a lab of this size and engine allows.

    Raises ConfigError for an unknown name, for a named fault that needs a feature which this
    machine lacks, and if no fault remains.
    """
    by_name = {kind.name: kind for kind in KINDS}
    for name in names:
        if name not in by_name:
            raise ConfigError(f"no fault named {name!r}; there is {', '.join(by_name)}")
        if feature := by_name[name].missing():
            raise ConfigError(f"{name!r} is not possible here: {feature} is missing")
    wanted = [by_name[name] for name in names] or [kind for kind in KINDS if not kind.missing()]
    possible = [
        kind
        for kind in wanted
        if engine in kind.engines
        and kind.servers <= server_count
        and kind.agents <= agent_count
        and kind.nats <= nat_count
        and kind.devices <= device_count
        and kind.signed_agents <= signed_count
        and (has_shared_gateway or not kind.needs_shared_gateway)
    ]
    if not possible:
        raise ConfigError(
            f"none of these faults is possible with {server_count} servers and the engine {engine}"
        )
    return possible


def order(
    kinds: Sequence[FaultType], rng: Random, together: float
) -> Iterator[tuple[FaultType, ...]]:
    """Yield groups of simultaneous faults for ever: every type once per round, shuffled.

    ``together`` is the probability that a fault from another area joins it.
    """
    while True:
        turn = list(kinds)
        rng.shuffle(turn)
        for kind in turn:
            others = [other for other in kinds if not kind.excludes(other)]
            has_partner = rng.random() < together and others
            yield (kind, rng.choice(others)) if has_partner else (kind,)

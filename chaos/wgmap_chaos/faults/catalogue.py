"""The catalogue of all fault types."""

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
    snapshots,
    tenants,
    upgrades,
)
from wgmap_chaos.faults.fault import FaultType

KINDS = (
    *servers.KINDS,
    *disks.KINDS,
    *snapshots.KINDS,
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


def find(name: str) -> FaultType:
    """Return the fault type with this name; raises ConfigError."""
    for kind in KINDS:
        if kind.name == name:
            return kind
    names = "; ".join(kind.name for kind in KINDS)
    raise ConfigError(f"no fault named {name!r}; choose from: {names}")

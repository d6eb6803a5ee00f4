"""Value types for kernel routes and policy rules."""

from dataclasses import dataclass
from ipaddress import IPv4Interface, IPv6Interface
from typing import TypeAlias

from wgmap.addresses import IPAddress, IPNetwork

IPInterface: TypeAlias = IPv4Interface | IPv6Interface
MAIN_TABLE = 254


@dataclass(frozen=True, slots=True)
class Route:
    """A route to a prefix through an interface.

    The kernel identifies a route by table, prefix and metric. Two routes that differ only in other
    fields replace each other.
    """

    prefix: IPNetwork
    interface: str
    source: IPAddress | None = None  # RTA_PREFSRC: the source address of unbound sockets
    metric: int = 0  # 0: the family's default
    table: int = MAIN_TABLE
    mtu: int = 0  # 0: the interface's MTU

    @property
    def identity(self) -> tuple[int, IPNetwork, int]:
        """The fields by which the kernel identifies the route."""
        return self.table, self.prefix, self.metric


@dataclass(frozen=True, slots=True, kw_only=True)
class Rule:
    """A policy rule (ip-rule(8)): packets that match all selectors are looked up in ``table``."""

    family: int  # 4 or 6
    priority: int
    table: int
    fwmark: int | None = None
    destination: IPNetwork | None = None
    udp_source_port: int | None = None

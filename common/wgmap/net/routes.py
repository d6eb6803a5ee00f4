"""Value types for the kernel's links, addresses, routes, policy rules and redirects."""

from dataclasses import dataclass
from enum import IntEnum
from ipaddress import IPv4Interface, IPv6Interface
from typing import TypeAlias

from wgmap.addresses import IPAddress, IPNetwork

IPInterface: TypeAlias = IPv4Interface | IPv6Interface
# The protocol number of our routes and rules: `ip route` shows "proto 87". We touch no others.
PROTOCOL = 87
MAIN_TABLE = 254
LOCAL_TABLE = 255  # the host's own addresses
SCOPE_UNIVERSE = 0
# The smallest MTU of IPv6 (RFC 8200, section 5). With a tunnel's headers, such a packet needs a
# path of 1,360 bytes; a narrower one must fragment it.
MIN_MTU = 1280


@dataclass(frozen=True, slots=True)
class Link:
    """A network interface."""

    index: int
    name: str
    mtu: int
    is_up: bool = True  # administratively
    has_carrier: bool = True


@dataclass(frozen=True, slots=True)
class Address:
    """An address of an interface."""

    index: int  # of the link
    interface: IPInterface
    scope: int = SCOPE_UNIVERSE
    is_preferred: bool = True  # neither tentative, duplicate nor deprecated (RFC 4862, section 2)
    is_static: bool = True  # It has no lifetime, as those from DHCP and advertisements have.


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


class RuleAction(IntEnum):
    """The actions of policy rules that we use (FR_ACT_* in linux/fib_rules.h)."""

    LOOKUP = 1
    GOTO = 2
    NOP = 3
    BLACKHOLE = 6


@dataclass(frozen=True, slots=True, kw_only=True)
class Rule:
    """A policy rule (ip-rule(8)): its action applies to packets that match all selectors."""

    family: int  # 4 or 6
    priority: int
    action: int = RuleAction.LOOKUP
    table: int = 0  # of LOOKUP
    suppress_prefixlen: int | None = None  # LOOKUP ignores routes of this length or shorter
    goto: int | None = None  # the priority at which GOTO continues
    fwmark: int | None = None
    fwmask: int = 0xFFFF_FFFF  # the bits of the mark that are compared
    source: IPNetwork | None = None
    destination: IPNetwork | None = None
    input_interface: str | None = None  # "lo" selects the packets of this host
    udp_source_port: int | None = None
    is_vrf: bool = False  # the kernel's rule for all VRFs (l3mdev); it is only read
    protocol: int = PROTOCOL


@dataclass(frozen=True, slots=True)
class Redirect:
    """A tc filter that moves packets from one interface to another (tc-mirred(8)).

    On egress, packets leave by the target instead. On ingress, they arrive on the target instead.
    """

    interface: str
    target: str | None  # None: the packets are discarded, and their sender gets no error
    is_ingress: bool
    mark: int | None = None  # of the packets to move; None: all packets

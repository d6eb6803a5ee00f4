"""The core's inputs and outputs, and the types that they are made of."""

import random
from collections import Counter
from collections.abc import Callable
from collections.abc import Mapping as Dict
from dataclasses import dataclass, field
from enum import StrEnum
from ipaddress import IPv6Address, IPv6Network
from typing import Annotated, Any, NamedTuple, TypeAlias

from pydantic import Field

from wgmap.addresses import Endpoint, IPAddress, IPNetwork
from wgmap.config import Address6Field, AddressField, EndpointField, KeyField, NetworkField
from wgmap.daemon.metrics.histogram import Buckets, Histogram
from wgmap.wg.keys import PublicKey
from wgmap_agent.core.problems import Problem, Problems
from wgmap_agent.core.schedule import Schedule
from wgmap_agent.core.settings import Settings

CONTROL_PREFIX = IPv6Network("fd77:676d:6170::/64")
PeerId: TypeAlias = Annotated[int, Field(ge=0, lt=1 << 64)]  # map servers choose it


class Interface(StrEnum):
    """The interfaces of an agent; what they are called on its host is configured."""

    TUN = "tun"  # packets that have no tunnel yet
    DATA = "data"  # WireGuard: tunnels to other agents
    CONTROL = "control"  # WireGuard: tunnels to map servers


class Refusal(StrEnum):
    """The ICMP or ICMPv6 error for the sender of a packet that cannot be carried."""

    UNREACHABLE = "unreachable"
    PROHIBITED = "prohibited"


@dataclass(frozen=True, slots=True)
class ServerInfo:
    """A map server as the agent knows it."""

    name: str
    control_key: KeyField
    endpoint: EndpointField
    control_address: Address6Field


@dataclass(frozen=True, slots=True)
class Identity:
    """What is configured. The data key is the only part that changes while the agent runs."""

    instance: int
    prefixes: tuple[IPNetwork, ...]
    overlay: tuple[IPNetwork, ...]
    control_address: IPv6Address
    data_key: PublicKey
    data_port: int
    servers: tuple[ServerInfo, ...]  # at the start; the server set says who they are now
    ttl_minutes: int
    control_prefix: IPv6Network = CONTROL_PREFIX
    ranks: tuple[tuple[IPNetwork, int, int], ...] = ()  # own addresses: priority and weight
    fwmark: int = 0  # keeps the tunnels' packets out of the overlay, which may cover the underlay
    control_port: int | None = None  # of all map servers, where the network allows no other


@dataclass(frozen=True, slots=True)
class Mapping:
    """What map servers say of one peer. Never changed, only replaced whole."""

    key: KeyField
    endpoints: tuple[EndpointField, ...]  # the best first
    prefixes: Dict[NetworkField, int]  # with their Map-Versions (RFC 9302); 0: none
    expires: float
    confirmed: float | None  # when a server last answered authoritatively; None: none has
    has_nat: bool = False  # the peer is behind one
    peer_id: PeerId = 0  # 0: unknown, as of a peer that was found on the device
    is_partial: bool = False  # the peer has further prefixes that did not fit into the message


@dataclass(slots=True)
class Saved:
    """What is kept on disk between runs, written as in configuration. A value is replaced whole."""

    nonce: Annotated[int, Field(ge=0, lt=1 << 64)] = 0  # of the last Map-Register
    revocation: Annotated[int, Field(ge=0, lt=1 << 32)] | None = None  # the last that is known
    revoked: tuple[PeerId, ...] = ()  # peers that are never accepted again, oldest first
    servers: tuple[ServerInfo, ...] = ()  # learnt; none where they are those configured
    peers: tuple[Mapping, ...] = ()  # that were reached; they expire seconds after 1970
    early: bool = False  # the virtual network lets first packets travel early, as far as is known
    underlay: tuple[AddressField, ...] = ()  # that were registered last


class DeviceEntry(NamedTuple):
    """What a WireGuard device itself is set to; the host part has the private key."""

    key: PublicKey
    port: int
    fwmark: int = 0


class PeerEntry(NamedTuple):
    """A WireGuard peer as its device should have it.

    Two fields are verbs: a ``keepalive_s`` that was 0 makes WireGuard send at once, which starts a
    handshake; with another ``reset`` the peer is removed and added, which is the only way to
    repeat an initiation within 5 s.
    """

    endpoint: Endpoint | None
    prefixes: tuple[IPNetwork, ...]
    keepalive_s: int = 0
    reset: int = 0


class RouteEntry(NamedTuple):
    """Where a prefix leads, and the source address of what this host itself sends there."""

    interface: Interface
    source: IPAddress | None
    mtu: int = 0  # of packets that take it; 0: that of the interface


class Kind(StrEnum):
    """What the agent sets on its host: a thing comes after what it needs, and goes before it."""

    DEVICE = "device"  # Interface (of WireGuard) -> DeviceEntry
    LINK = "link"  # Interface -> MTU
    ADDRESS = "address"  # (Interface, IPNetwork of one address) -> True
    RULE = "rule"  # name -> what the host part understands
    FIREWALL = "firewall"  # name of a table of nftables -> its rules
    PEER = "peer"  # (Interface, PublicKey) -> PeerEntry
    ROUTE = "route"  # IPNetwork -> RouteEntry


Entry: TypeAlias = tuple[Kind, Any]  # with its name
State: TypeAlias = dict[Entry, object]


class StateChange(NamedTuple):
    """One difference between what is there and what should be; None: it is not there."""

    kind: Kind
    name: Any
    old: object
    new: object


@dataclass(slots=True)
class Replies:
    """What somebody waits for. It is sent after each event, in this order, and needs no device."""

    lost: list[StateChange] = field(
        default_factory=list
    )  # routes to lost sessions: answers go there
    # To other data ports. Each is sealed when it is sent: what is delivered need not wait for it.
    early: list[tuple[Endpoint, Callable[[], bytes]]] = field(default_factory=list)
    deliver: list[bytes] = field(default_factory=list)  # IP packets for this host: into the TUN
    datagrams: list[tuple[IPv6Address, bytes]] = field(default_factory=list)  # to map servers
    errors: list[tuple[IPAddress, bytes]] = field(default_factory=list)  # recipient, ICMP packet


@dataclass(slots=True)
class Effects:
    """What the device and the disk get, in this order, when no input is left to read."""

    changes: list[StateChange] = field(default_factory=list)  # all but new routes
    packets: list[bytes] = field(default_factory=list)  # into the data device, past all routes
    routes: list[StateChange] = field(default_factory=list)  # new ones: behind the packets
    # Have the endpoints of these peers set again, and send keepalives.
    wake: list[tuple[Interface, PublicKey]] = field(default_factory=list)
    save: Saved | None = None
    poll: dict[Interface, None] = field(default_factory=dict)  # read the peers of these devices


@dataclass(slots=True)
class Common:
    """What all parts of the core have in common."""

    identity: Identity
    settings: Settings
    rng: random.Random  # the only source of randomness
    epoch: float  # seconds since 1970 when ``now`` was 0
    saved: Saved = field(default_factory=Saved)  # as it should be on disk
    underlay: tuple[IPAddress, ...] = ()  # the host's own addresses, the best first
    problems: Problems = field(default_factory=Problems)
    key_since: float = 0.0  # seconds since 1970 when the data key came: it ended all sessions
    counters: Counter[str] = field(default_factory=Counter)
    replies: Replies = field(default_factory=Replies)  # until the host takes them
    effects: Effects = field(default_factory=Effects)  # the same
    due: Schedule[tuple[Any, ...]] = field(default_factory=Schedule)  # method, what about
    is_alone: bool = False  # no map server answers
    outside: Endpoint | None = None  # behind a NAT: how others see our data port
    relays: set[bytes] = field(default_factory=set)  # how relay addresses at map servers begin
    setups: Histogram = field(default_factory=Histogram)  # from PENDING to UP


@dataclass(frozen=True, slots=True)
class ServerStatus:
    """A map server in ``wgmap-agent status``."""

    name: str
    control: str
    rtt_ms: float | None
    last_response_s: float | None
    preferred: bool


@dataclass(frozen=True, slots=True)
class PeerStatus:
    """A peer in ``wgmap-agent status``."""

    key: str
    eids: tuple[str, ...]
    endpoint: str | None
    path: str  # direct | relay
    last_handshake_s: float | None
    rx: int | None
    tx: int | None
    state: str  # idle | pending | up | silent


@dataclass(frozen=True, slots=True)
class Status:
    """The core's part of ``wgmap-agent status --json``."""

    registered: bool
    servers: tuple[ServerStatus, ...]
    peers: tuple[PeerStatus, ...]
    counters: dict[str, int]
    problems: tuple[Problem, ...] = ()
    histograms: dict[str, Buckets] = field(default_factory=dict)

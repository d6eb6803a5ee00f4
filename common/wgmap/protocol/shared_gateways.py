"""The contract between the map servers and the two machines of a shared gateway.

Each machine has a *seat*, and runs one agent for each tenant. A tenant has a *slot*, which decides
its three UDP ports. A machine polls ``tenants_path`` for a ``TenantList``, and posts a
``SeatReport`` to ``seat_path``. Both are JSON. A token names one seat, and opens only that seat's
two paths.

A machine sends VERSION_HEADER with both requests. A server answers a known ETag with just the
changes since (as in RFC 3229). It refuses a machine without the header, which would take the
changes for the whole list, and remove all other tenants.

No private key is stored or sent. The server that enrols a tenant makes a throwaway key, derives the
tenant's keys from its exchange with the gateway's public key, and stores only the public halves.
The machines derive the same keys from the other side, so they need no invitation and no backup.

A signed tenant's signer makes a second exchange, for the keys that devices and hosts trust. So no
server knows those, and the tenant does not know the control keys, with which a member registers.
"""

import hashlib
from typing import Annotated, NamedTuple

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from msgspec import Meta, Struct

from wgmap.identifiers import TenantId
from wgmap.protocol.usage_schedule import SAMPLE_S
from wgmap.wg.keys import PrivateKey, PublicKey

SEATS = (1, 2)
SLOTS = 5000
LOW_SLOTS = 1000  # The slots below this number have a range of ports of their own.
PORTS_PER_SLOT = 3
# Devices' files name the ports of the low slots, and the exit's NAT has all ports from 32768 on.
# The high slots do not fit in between, so their ports lie below.
LOW_SLOT_PORTS = range(20_000, 20_000 + PORTS_PER_SLOT * LOW_SLOTS)
HIGH_SLOT_PORTS = range(8000, 8000 + PORTS_PER_SLOT * (SLOTS - LOW_SLOTS))
FIRST_PORT = HIGH_SLOT_PORTS[0]  # The two ranges are adjacent, so a firewall needs one rule.
LAST_PORT = LOW_SLOT_PORTS[-1]
VERSION_HEADER = "Wgmap-Machine-Version"
MACHINE_VERSION = 2  # of this contract
LINK_NETWORK = "198.18.0.0/15"  # of the links between a machine and its tenants
LINK_PREFIX = "wgmap-t"  # of the names of those links on the machine; the slot follows
REPORT_INTERVAL_S = SAMPLE_S  # A machine also reports soon after each change.
SILENCE_S = 120.0  # without a report; then the machine counts as gone
SIGNED_GROUP = "shared-gateway"  # its name in a signed tenant, where no server chooses names
MAX_PROBLEM = 120  # characters; the servers cut off the rest
HANDOFF_PROBLEM = "its hand-off: "  # begins a problem with the link to the operator's router
MAX_COUNTERS = 2000  # tenants in one report, which then fits the bytes that the API takes

Slot = Annotated[int, Meta(ge=0, lt=SLOTS)]
LowSlot = Annotated[int, Meta(ge=0, lt=LOW_SLOTS)]
OccupiedSlots = Annotated[tuple[Slot, ...], Meta(max_length=SLOTS)]
Identifier = Annotated[str, Meta(pattern=r"^[A-Za-z0-9_.-]{1,64}$(?!\n)")]
ByteCount = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]


class Ports(NamedTuple):
    """The UDP ports of a slot, as they are seen from outside the machine."""

    devices: int  # at the floating address
    data: int  # this and the next at the machine's own address
    control: int


def ports_of(slot: int) -> Ports:
    """Return the three UDP ports of the tenant that has this slot number on a shared gateway."""
    if slot < LOW_SLOTS:
        first = LOW_SLOT_PORTS[PORTS_PER_SLOT * slot]
    else:
        first = HIGH_SLOT_PORTS[PORTS_PER_SLOT * (slot - LOW_SLOTS)]
    return Ports(first, first + 1, first + 2)


class TenantKeys(NamedTuple):
    """A tenant's private keys on a shared gateway: its gateway key, and a control key per seat."""

    gateway: PrivateKey
    control: dict[int, PrivateKey]  # by seat


def derive_keys(own: PrivateKey, other: PublicKey) -> TenantKeys:
    """Derive a tenant's private keys on a shared gateway from a Diffie-Hellman exchange.

    A gateway machine passes the shared gateway's private key and the tenant's salt. The enrolling
    server passes a throwaway key, whose public half is that salt, and the shared gateway's public
    key. Raises ValueError if ``other`` is a point of low order.
    """
    return TenantKeys(*_derive(own, other, "tenant"))


class CertifiedKeys(NamedTuple):
    """The private keys on a shared gateway whose public halves a signed tenant's CA certifies."""

    gateway: PrivateKey  # in place of the one in ``TenantKeys``
    holders: dict[int, PrivateKey]  # by seat


def derive_certified_keys(
    own: PrivateKey, other: PublicKey, signer: bytes, instance_id: TenantId
) -> CertifiedKeys:
    """Derive the private keys that a signed tenant's CA certifies on a shared gateway.

    This is a Diffie-Hellman exchange between gateway and CA, bound to the CA's key and the tenant's
    number. If a server lists another CA or none, or a tenant copies another's salt, the gateway
    therefore derives keys that no device and no host accepts.
    """
    return CertifiedKeys(*_derive(own, other, f"signer {signer.hex()} of {instance_id}"))


def _derive(
    own: PrivateKey, other: PublicKey, purpose: str
) -> tuple[PrivateKey, dict[int, PrivateKey]]:
    private = X25519PrivateKey.from_private_bytes(own.reveal())
    seed = private.exchange(X25519PublicKey.from_public_bytes(other))

    def key_for(label: str) -> PrivateKey:
        return PrivateKey(hashlib.blake2s(f"wgmap {purpose} {label}".encode(), key=seed).digest())

    return key_for("gateway"), {seat: key_for(f"seat {seat}") for seat in SEATS}


class ListedMember(Struct, frozen=True, omit_defaults=True):
    """The peer identity with which one machine of a shared gateway serves a tenant."""

    seat: int
    control_key: str  # public, to compare with the derived one
    identity: str  # TOML, like the identity file of a host that has joined
    certificate: bytes = b""


class ListedTenant(Struct, frozen=True, omit_defaults=True):
    """A tenant that a shared gateway must serve, as the map servers list it."""

    id: Identifier  # of this enrolment; it outlives a new name, and is never used again
    name: str
    slot: Slot
    salt: str  # a public key, for ``derive_keys``
    gateway_key: str  # public, to compare with the derived one
    has_exit: bool  # the machine's NAT
    resolvers: tuple[str, ...]  # the group's addresses, which devices ask for names
    domain: str  # of its peers' names
    members: tuple[ListedMember, ...]  # in the order of ``SEATS``
    signer: bytes = b""  # the public key of a signed tenant
    signer_salt: bytes = b""  # a public key, for ``derive_certified_keys``
    has_routes: bool = False  # its group, as a hand-off needs
    offers_routes: bool = False  # one of its members, whose machine therefore has a hand-off
    is_handed_off: bool = False  # its Internet, as the cluster has recorded


class TenantList(Struct, frozen=True, omit_defaults=True):
    """A gateway and the tenants that it must serve. Only a server with a quorum sends it.

    It is the whole list, unless it has ``since``. Then it has only the *changes* after the list
    with that cursor: the new and changed ``tenants``, and the slots that were ``vacated``.
    """

    name: str
    address: str  # the floating one, IPv4
    key: str  # the public half of the machines' secret
    tenants: tuple[ListedTenant, ...]  # in the order of their slots, without the suspended ones
    is_large: bool = False  # the cluster, for ``usage_schedule.report_interval_s``
    cursor: str = ""  # the ETag, which names the content
    since: str = ""
    vacated: OccupiedSlots = ()
    records_handoffs: bool = False  # All servers accept ``SeatReport.handed_off``.

    @property
    def slots(self) -> tuple[int, ...]:
        """The slot numbers that the listed tenants occupy."""
        return tuple(tenant.slot for tenant in self.tenants)


class TenantBytes(Struct, frozen=True):
    """A tenant's byte counters on one machine of a shared gateway. "In" is towards the machine.

    ``epoch`` changes whenever the counters restart from zero.
    """

    epoch: Identifier  # changes whenever these counters start again from zero
    gateway_in: ByteCount = 0
    gateway_out: ByteCount = 0
    exit_in: ByteCount = 0
    exit_out: ByteCount = 0
    other_in: ByteCount = 0
    other_out: ByteCount = 0
    host_in: ByteCount = 0  # of the tunnels to hosts; these two are also in the two before
    host_out: ByteCount = 0


class SeatReport(Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """A shared gateway machine's periodic report of traffic and problems, keyed by tenant ID."""

    problems: Annotated[dict[str, str], Meta(max_length=SLOTS)] = {}  # why one is not served
    counters: Annotated[dict[str, TenantBytes], Meta(max_length=MAX_COUNTERS)] = {}
    slots: OccupiedSlots = ()  # of the tenants that it has; it has disconnected all others
    has_address: bool = False  # the floating one, which makes it the active machine
    # The tenants whose Internet the machine's file hands off, until the list says so too.
    handed_off: Annotated[tuple[Identifier, ...], Meta(max_length=SLOTS)] = ()


def tenants_path(gateway: str, seat: int) -> str:
    """Return the API path that one machine of a shared gateway polls for its list of tenants."""
    return f"{seat_path(gateway, seat)}/tenants"


def seat_path(gateway: str, seat: int) -> str:
    """Return the API path to which one machine of a shared gateway posts its ``SeatReport``."""
    return f"/v1/gateways/{gateway}/seats/{seat}"

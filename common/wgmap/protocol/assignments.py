"""The messages by which map servers push a host's configuration, its assignment (ADR 23).

An agent sends a ``Report`` of what it has, and gets a ``ReportAnswer`` with what it should have. It
repeats the report until an answer says that the log has recorded it. A server that finds a recorded
report out of date sends a ``Notice``, which only makes the agent report again.

All three are shared extension messages (type 15, RFC 9304; sub-type 1902 is ours) that contain a
msgpack array. Prefixes are bytes as ``wgmap.addresses.prefix_to_bytes`` writes them.
"""

from hashlib import sha256
from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta, Struct

from wgmap.identifiers import DEFAULT_TENANT, PackedPrefix, PeerId, TenantId
from wgmap.protocol import extension
from wgmap.protocol.devices import DEVICE_PORT

MESSAGE = extension.header(1902)  # the type and sub-type, which start each message
MAX_ROUTES = 16  # that a host offers
MAX_REFUSAL = 300  # characters
DIGEST_BYTES = 16
_Prefix = Annotated[PackedPrefix, Meta(min_length=5, max_length=17)]
_Unsigned = Annotated[int, Meta(ge=0)]


class Membership(Struct, frozen=True, array_like=True):
    """The failover group of which a host is a member (ADR 26)."""

    name: str
    prefixes: Annotated[tuple[_Prefix, ...], Meta(max_length=64)]  # all that the group owns
    address: Annotated[bytes, Meta(max_length=16)] = b""  # the floating address, packed, if any
    gateway_key: Annotated[bytes, Meta(max_length=32)] = b""  # public; empty without devices
    port: Annotated[int, Meta(ge=1, le=65535)] = DEVICE_PORT
    # The prefixes that lead to devices. Those whose first address is not the group's are sites.
    pools: Annotated[tuple[_Prefix, ...], Meta(max_length=64)] = ()


class Assignment(Struct, frozen=True, array_like=True):
    """A host's configuration as the map servers push it: name, tenant, prefixes and overlay."""

    name: str
    instance_id: TenantId  # of its tenant
    peer_id: PeerId  # It changes when the peer is resumed or moved.
    suspended: bool
    prefixes: Annotated[tuple[_Prefix, ...], Meta(max_length=64)]  # addresses and routed networks
    overlay: Annotated[tuple[_Prefix, ...], Meta(max_length=128)]
    domain: str  # empty: the default
    moved_from: tuple[TenantId, ...] = ()  # A host leaves its tenant only if that is one of these.
    has_policy: bool = False  # Then a peer may open only what its records grant.
    is_exit: bool = False  # The peer or its group may forward to the Internet.
    group: Membership | None = None
    tenant: str = "default"  # The name is only for display.
    certificate: bytes = b""  # see ``trust``; empty in an unsigned tenant

    def digest(self) -> bytes:
        """Return the hash by which an agent tells the servers that it has this assignment."""
        return sha256(msgspec.msgpack.encode(self)).digest()[:DIGEST_BYTES]


class Report(Struct, frozen=True, array_like=True, tag=1):
    """An agent's status report: its software version, offered routes and applied assignment.

    Operators read it, so its texts are printable ASCII.
    """

    nonce: _Unsigned
    version: Annotated[str, Meta(pattern=r"\A[0-9A-Za-z.+~_-]{1,32}\Z")]  # the agent's release
    routes: Annotated[tuple[_Prefix, ...], Meta(max_length=MAX_ROUTES)] = ()  # that it offers
    digest: Annotated[bytes, Meta(max_length=DIGEST_BYTES)] = b""  # of its last assignment, if any
    # Why it has not applied all of that assignment; empty if it has.
    refusal: Annotated[str, Meta(max_length=MAX_REFUSAL, pattern=r"\A[ -~]*\Z")] = ""
    tenant: Annotated[TenantId, Meta(ge=0, lt=1 << 32)] = DEFAULT_TENANT  # in which the host is


class ReportAnswer(Struct, frozen=True, array_like=True, tag=2):
    """A map server's authoritative reply to an agent's status report, with its assignment."""

    nonce: _Unsigned
    cluster: bytes  # the cluster's ID, which a restore changes
    index: _Unsigned  # of the log; it orders the answers of one cluster
    assignment: Assignment
    is_recorded: bool  # The log has the report, and the report is about this assignment.


class Notice(Struct, frozen=True, array_like=True, tag=3):
    """A map server's request that an agent send a new status report, or a mere sign of life.

    A host that the operator has suspended gets this message in place of any other answer.
    """

    is_outdated: bool = True  # If False, the notice only shows that the server is alive.


ToAgent: TypeAlias = ReportAnswer | Notice
_REPORT = msgspec.msgpack.Decoder(Report)
_TO_AGENT: msgspec.msgpack.Decoder[ToAgent] = msgspec.msgpack.Decoder(ToAgent)


def encode(message: Report | ToAgent) -> bytes:
    """Encode an agent's status report, or a server's answer or request for one, as a datagram."""
    return MESSAGE + msgspec.msgpack.encode(message)


def decode_report(data: bytes) -> Report:
    """Decode an agent's status report from a LISP extension message. Raises ValueError."""
    return extension.decode(_REPORT, data)


def decode_to_agent(data: bytes) -> ToAgent:
    """Decode a server's answer to a status report, or its request for one. Raises ValueError."""
    return extension.decode(_TO_AGENT, data)

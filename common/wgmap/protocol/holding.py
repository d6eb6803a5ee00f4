"""The messages that elect a failover group's holder, which is its active member (ADR 26).

Each member sends a ``Heartbeat`` to every map server each second, and a server with a lease answers
with a ``HolderStatus``. Neither is written to the log. A member that should take over sets
``claim`` in its heartbeat to one server, so a failover is one entry of the log however many servers
there are.

A member of a shared gateway is *quiet*: it sends heartbeats only while something is unsettled
(ADR 45). A server that needs to know whether such a holder is alive asks it for a heartbeat.

Both are shared extension messages (type 15, RFC 9304; sub-type 1904 is ours) that contain a msgpack
array, between the LISP ports in the control tunnel.
"""

from enum import IntEnum
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from wgmap.protocol import extension

MESSAGE = extension.header(1904)  # the type and sub-type, which start each message
HEARTBEAT_S = 1.0
RECENT_S = 2.5 * HEARTBEAT_S  # A message counts for so long, which allows for the loss of the next.
SILENCE_S = 3.0  # Then a holder's prefixes are free. With the next heartbeat, a takeover takes 4 s.
MAX_HEARTBEAT_BYTES = 64
MAX_HOLDER_STATUS_BYTES = 512
_Name = Annotated[str, Meta(pattern=r"\A[A-Za-z0-9_.-]{0,63}\Z")]


class Claim(IntEnum):
    """A member's request to become the active member (holder) of its failover group."""

    NONE = 0
    IF_FREE = 1  # unless the server gets heartbeats from a ready holder
    NEW_ADDRESS = 2  # in any case, because the member has just got the floating address


class Heartbeat(Struct, frozen=True, array_like=True, tag=1):
    """A group member's keepalive to the map servers, with its readiness and any takeover claim."""

    # It has the floating address. In a group without one: it can serve all the group's prefixes.
    is_ready: bool
    claim: Claim = Claim.NONE


class HolderStatus(Struct, frozen=True, array_like=True, tag=2):
    """A map server's message that tells a failover group's hosts which of them is active.

    It answers a heartbeat, and is also pushed when the active host changes or resigns, and when
    the server asks the active host for a heartbeat.
    """

    index: Annotated[int, Meta(ge=0)]  # in the log
    holder: _Name  # empty: none
    is_yours: bool
    # The time since the holder's last heartbeat; infinity without a holder, or if it is not ready.
    silence_s: Annotated[float, Meta(ge=0)]
    other_ready: _Name  # any member but the recipient that is ready; empty: none
    # This server asks for the heartbeats that it needs. Always sent as true: without it, a quiet
    # member may send heartbeats each second.
    allows_silence: bool = False
    wants_heartbeat: bool = False  # It does so now.


_HEARTBEAT = msgspec.msgpack.Decoder(Heartbeat)
_HOLDER_STATUS = msgspec.msgpack.Decoder(HolderStatus)


def encode(message: Heartbeat | HolderStatus) -> bytes:
    """Encode a heartbeat or a holder status as a LISP extension message."""
    return MESSAGE + msgspec.msgpack.encode(message)


def decode_heartbeat(data: bytes) -> Heartbeat:
    """Decode the heartbeat of a failover group's host to a map server. Raises ValueError."""
    if len(data) > MAX_HEARTBEAT_BYTES:
        raise ValueError("too long")
    return extension.decode(_HEARTBEAT, data)


def decode_holder_status(data: bytes) -> HolderStatus:
    """Decode a map server's message that names a failover group's holder. Raises ValueError."""
    if len(data) > MAX_HOLDER_STATUS_BYTES:
        raise ValueError("too long")
    return extension.decode(_HOLDER_STATUS, data)

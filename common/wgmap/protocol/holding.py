"""The messages by which the members of a group agree which of them holds its prefixes (ADR 26).

Each member sends a ``Heartbeat`` to every map server each second, and a server with a lease answers
with a ``Standing``. Neither is written to the log. A member that should take over sets ``claim`` in
its heartbeat to one server, so a failover is one entry of the log however many servers there are.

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
MAX_STANDING_BYTES = 512
_Name = Annotated[str, Meta(pattern=r"\A[A-Za-z0-9_.-]{0,63}\Z")]


class Claim(IntEnum):
    """The request of a member for the group's prefixes."""

    NONE = 0
    IF_FREE = 1  # unless the server hears a holder that is ready
    NEW_ADDRESS = 2  # in any case, because the member has just got the floating address


class Heartbeat(Struct, frozen=True, array_like=True, tag=1):
    """A member's sign of life."""

    # It has the floating address. In a group without one: it can serve all the group's prefixes.
    is_ready: bool
    claim: Claim = Claim.NONE


class Standing(Struct, frozen=True, array_like=True, tag=2):
    """A server's view of a group. It is also sent unasked, when the holder changes or resigns."""

    index: Annotated[int, Meta(ge=0)]  # in the log
    holder: _Name  # empty: none
    is_yours: bool
    # The time since the holder's last heartbeat; infinity without a holder, or if it is not ready.
    silence_s: Annotated[float, Meta(ge=0)]
    other_ready: _Name  # any member but the recipient that is ready; empty: none


_HEARTBEAT = msgspec.msgpack.Decoder(Heartbeat)
_STANDING = msgspec.msgpack.Decoder(Standing)


def encode(message: Heartbeat | Standing) -> bytes:
    """Encode a message."""
    return MESSAGE + msgspec.msgpack.encode(message)


def decode_heartbeat(data: bytes) -> Heartbeat:
    """Decode a member's datagram that starts with MESSAGE. Raises ValueError."""
    if len(data) > MAX_HEARTBEAT_BYTES:
        raise ValueError("too long")
    return extension.decode(_HEARTBEAT, data)


def decode_standing(data: bytes) -> Standing:
    """Decode a server's datagram that starts with MESSAGE. Raises ValueError."""
    if len(data) > MAX_STANDING_BYTES:
        raise ValueError("too long")
    return extension.decode(_STANDING, data)

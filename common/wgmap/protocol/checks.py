"""The check: an agent lists the peers that it holds, and a map server returns their stamps (ADR 8).

A *stamp* is a hash of all that a peer's records say to this agent, except the relay. So it is the
same on every server, and after a restart. The agent gets it with the records, and only compares it:
an equal stamp confirms the mapping, and any other makes the agent look the peer up. The list of
servers and the agent's own registration have stamps too.

The server subscribes the agent to the listed peers, and ends its other subscriptions. A long list
travels in *pages*, each of which is a check of one packet.

Both are shared extension messages (type 15, RFC 9304; sub-type 1906 is ours) that contain a msgpack
array, between the LISP ports in the control tunnel.
"""

from hashlib import blake2s
from typing import Annotated

import msgspec
from msgspec import Meta, Struct

from wgmap.identifiers import PeerId
from wgmap.lisp.records import STAMP_BYTES
from wgmap.lisp.sync_token import SYNC_TOKEN_BYTES, UNKNOWN
from wgmap.protocol import extension
from wgmap.protocol.parts import PACKET_BYTES

MESSAGE = extension.header(1906)  # the type and sub-type, which start each message
PAGE_PEERS = 40  # The check then needs no parts.
NO_STAMP = b""
_Stamp = Annotated[bytes, Meta(max_length=STAMP_BYTES)]


class Check(Struct, frozen=True, array_like=True, tag=1):
    """An agent's request for the stamps of its peers, which also renews its registration."""

    nonce: int
    token: Annotated[bytes, Meta(min_length=SYNC_TOKEN_BYTES, max_length=SYNC_TOKEN_BYTES)]
    peers: Annotated[tuple[PeerId, ...], Meta(max_length=PAGE_PEERS)]
    is_last_page: bool = True
    registration: _Stamp = NO_STAMP  # of the registration that is to be renewed, if any


class CheckAnswer(Struct, frozen=True, array_like=True, tag=2):
    """A map server's answer to a check. Without a lease, the server sends only the nonce."""

    nonce: int
    # The ID of the responder's run (``wgmap.lisp.sync_token``).
    incarnation: Annotated[bytes, Meta(min_length=len(UNKNOWN), max_length=len(UNKNOWN))] = UNKNOWN
    servers: _Stamp = NO_STAMP  # of the list of map servers
    # One for each peer of the check. A peer that is unknown, denied or unregistered has NO_STAMP.
    stamps: Annotated[tuple[_Stamp, ...], Meta(max_length=PAGE_PEERS)] = ()
    is_renewed: bool = False

    @property
    def is_authoritative(self) -> bool:
        """Whether the server had a lease, and so has compared and subscribed."""
        return self.incarnation != UNKNOWN


_CHECK = msgspec.msgpack.Decoder(Check)
_ANSWER = msgspec.msgpack.Decoder(CheckAnswer)


def stamp_of(*values: object) -> bytes:
    """Return the stamp of values that msgpack can encode, and that have the same order everywhere.

    A peer chooses much of its records. With a shorter hash it could find two versions with one
    stamp, and so have checks confirm a right that it has lost.
    """
    return blake2s(msgspec.msgpack.encode(values), digest_size=STAMP_BYTES).digest()


def encode(message: Check | CheckAnswer) -> bytes:
    """Encode a check or its answer as a LISP extension message."""
    return MESSAGE + msgspec.msgpack.encode(message)


def decode_check(data: bytes) -> Check:
    """Decode an agent's check. Raises ValueError."""
    if len(data) > PACKET_BYTES:
        raise ValueError("too long")
    return extension.decode(_CHECK, data)


def decode_answer(data: bytes) -> CheckAnswer:
    """Decode a map server's answer to a check. Raises ValueError."""
    if len(data) > PACKET_BYTES:
        raise ValueError("too long")
    return extension.decode(_ANSWER, data)

"""The messages with which a map server asks an agent what it sees now, for a support call.

They are sent only on an operator's request, so an idle fleet pays nothing for them. The server
repeats a question with the same nonce until it has the answer. An answer gives no right, and has
only numbers, keys and addresses, because its sender may lie.

All are shared extension messages (type 15, RFC 9304; sub-type 1907 is ours) that contain a msgpack
array. A question about a device goes to GATEWAY_PORT of its group's holder.
"""

from typing import Annotated, TypeAlias

import msgspec
from msgspec import Meta, Struct

from wgmap.protocol import extension

MESSAGE = extension.header(1907)  # the type and sub-type, which start each message
MAX_BYTES = 1024
MAX_PINGS = 50
MAX_RELAYED = 20  # tunnels that an answer names
MAX_STRANGERS = 3
_Key = Annotated[bytes, Meta(min_length=32, max_length=32)]
_Count = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
_Seconds = Annotated[float, Meta(ge=0, le=1 << 32)]


class Sighting(Struct, frozen=True, array_like=True):
    """An endpoint from which something was received, and how long ago."""

    address: Annotated[bytes, Meta(min_length=4, max_length=16)]
    port: Annotated[int, Meta(ge=0, le=65535)]
    age_s: _Seconds


class Pings(Struct, frozen=True, array_like=True):
    """The result of a gateway's echo requests to a device."""

    sent: Annotated[int, Meta(ge=1, le=MAX_PINGS)]
    delays_s: Annotated[tuple[_Seconds, ...], Meta(max_length=MAX_PINGS)]  # of the answered ones


class HostQuestion(Struct, frozen=True, array_like=True, tag=1):
    """A server's question for the tunnels of a host."""

    nonce: _Count


class HostAnswer(Struct, frozen=True, array_like=True, tag=2):
    """The numbers of a host's tunnels that are up, and the data keys of some relayed ones."""

    nonce: _Count
    tunnels: _Count
    relayed: _Count
    relayed_keys: Annotated[tuple[_Key, ...], Meta(max_length=MAX_RELAYED)]


class DeviceQuestion(Struct, frozen=True, array_like=True, tag=3):
    """A server's question for the state of a device at its gateway."""

    nonce: _Count
    key: _Key
    name: Annotated[str, Meta(max_length=63)]  # by which the gateway knows its former keys
    pings: Annotated[int, Meta(ge=0, le=MAX_PINGS)] = 0  # to send before the answer


class DeviceAnswer(Struct, frozen=True, array_like=True, tag=4):
    """What a gateway knows of a device since its agent has started."""

    nonce: _Count
    is_connected: bool = False
    handshake: Sighting | None = None  # its last endpoint, and the age of its last handshake
    bytes_in: _Count = 0  # from the device
    bytes_out: _Count = 0
    failing: Sighting | None = None  # its last handshake of several that did not complete
    has_preshared_key: bool = False
    refused: Sighting | None = None  # its last handshake with a key that is not admitted
    is_former_key: bool = False  # whether that was not the key in the question
    other_place: Sighting | None = None  # with which its endpoint alternates
    # The last handshakes with keys that the gateway has never admitted, as of replaced files.
    strangers: Annotated[tuple[Sighting, ...], Meta(max_length=MAX_STRANGERS)] = ()
    pings: Pings | None = None
    source: Annotated[bytes, Meta(max_length=16)] = b""  # the address of its present endpoint


Question: TypeAlias = HostQuestion | DeviceQuestion
Answer: TypeAlias = HostAnswer | DeviceAnswer
_QUESTIONS: msgspec.msgpack.Decoder[Question] = msgspec.msgpack.Decoder(Question)
_ANSWERS: msgspec.msgpack.Decoder[Answer] = msgspec.msgpack.Decoder(Answer)


def encode(message: Question | Answer) -> bytes:
    """Encode a question or an answer as a LISP extension message."""
    return MESSAGE + msgspec.msgpack.encode(message)


def decode_question(data: bytes) -> Question:
    """Decode a map server's question. Raises ValueError."""
    return extension.decode(_QUESTIONS, data)


def decode_answer(data: bytes) -> Answer:
    """Decode an agent's answer. Raises ValueError."""
    if len(data) > MAX_BYTES:
        raise ValueError("too long")
    return extension.decode(_ANSWERS, data)

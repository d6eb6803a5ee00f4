"""The framing of our LISP extension messages: type 15, a sub-type, and msgpack (RFC 9304)."""

from typing import TypeVar

from msgspec.msgpack import Decoder

HEADER_BYTES = 2
TYPE = 15
_SUBTYPE_BITS = 12
MessageT = TypeVar("MessageT")


def header(subtype: int) -> bytes:
    """Return the bytes that start each message of a sub-type."""
    return (TYPE << _SUBTYPE_BITS | subtype).to_bytes(HEADER_BYTES)


def decode(decoder: Decoder[MessageT], data: bytes) -> MessageT:
    """Decode the part of a message after its header. Raises ValueError."""
    try:
        return decoder.decode(data[HEADER_BYTES:])
    except RecursionError as error:  # An unknown field is skipped, but can be deeply nested.
        raise ValueError("nested too deeply") from error

"""How a host joins: the invitation that it is given, and what it says to a map server by it.

An invitation is one word: ``wgmap1``, then in base64url three bytes of SHA-256 and what they are
of, ``Invitation`` as a msgpack array. Its secret makes the private keys of some control tunnels,
whose public keys the map servers have: to WireGuard an invitation is a peer.

Inside of such a tunnel the host sends a ``Request`` to the LISP port and gets an ``Answer``: each
is a shared extension message (type 15, RFC 9304; sub-type 1901 is ours), whose rest is a msgpack
array. Asking again is harmless: it is the host's key that joins, and it does so once.
"""

import binascii
import hashlib
import hmac
import ipaddress
from base64 import urlsafe_b64decode, urlsafe_b64encode
from enum import IntEnum
from typing import Annotated, TypeVar

import msgspec
from msgspec import Meta, Struct

from wgmap.addresses import Endpoint
from wgmap.wg.keys import PrivateKey, PublicKey

START = "wgmap1"
MAX_SERVERS = 3  # in an invitation: two of them may be down when a host joins
MESSAGE = (15 << 12 | 1901).to_bytes(2)  # what request and answer begin with
MAX_HOST = 63  # characters of a host's name
_CHECK_BYTES = 3
_LABEL = b"wgmap invitation"
Key = Annotated[bytes, Meta(min_length=32, max_length=32)]
Half = Annotated[int, Meta(ge=0)]  # 64 bits of an IPv6 address
MessageT = TypeVar("MessageT", bound="Request | Answer")


class InvitationError(ValueError):
    """A text is no invitation, or not all of one; it says so to people."""


class InvitedServer(Struct, frozen=True, array_like=True):
    """A map server, as an invitation names it."""

    key: Key  # public, of its control interface
    address: Annotated[bytes, Meta(min_length=4, max_length=16)]  # on the underlay
    port: Annotated[int, Meta(gt=0, lt=1 << 16)]
    host: Half  # the end of its control address

    @property
    def endpoint(self) -> Endpoint:
        """Where it is."""
        return Endpoint(ipaddress.ip_address(self.address), self.port)


class Invitation(Struct, frozen=True, array_like=True):
    """What the word says. Whoever has it can join, until it is used or expires."""

    secret: Annotated[bytes, Meta(min_length=16, max_length=16)]
    expires: Annotated[int, Meta(ge=0, lt=1 << 32)]  # seconds since 1970; the servers decide
    tunnels: Annotated[int, Meta(gt=0, lt=256)]
    prefix: Half  # the beginning of all control addresses
    servers: Annotated[tuple[InvitedServer, ...], Meta(min_length=1, max_length=MAX_SERVERS)]

    def private_keys(self) -> list[PrivateKey]:
        """Return the keys of its tunnels: so many hosts can use it in the same moment."""
        labels = (_LABEL + bytes((number,)) for number in range(self.tunnels))
        return [PrivateKey(hmac.digest(self.secret, label, "sha256")) for label in labels]

    def control_address(self, server: InvitedServer) -> ipaddress.IPv6Address:
        """Return the address of a server inside the tunnel."""
        return ipaddress.IPv6Address(self.prefix << 64 | server.host)

    def write(self) -> str:
        """Return the word."""
        data = msgspec.msgpack.encode(self)
        return START + urlsafe_b64encode(_check(data) + data).rstrip(b"=").decode()


def read(text: str) -> Invitation:
    """Read an invitation; raises InvitationError."""
    word = "".join(text.split())  # terminals and mail programs break lines
    if not word.startswith(START):
        raise InvitationError(f"this is not an invitation: it does not start with {START}")
    code = word.removeprefix(START)
    try:
        data = urlsafe_b64decode(code + "=" * (-len(code) % 4))
        if data[:_CHECK_BYTES] == _check(data[_CHECK_BYTES:]):
            found = msgspec.msgpack.decode(data[_CHECK_BYTES:], type=Invitation)
            for one in found.servers:
                PublicKey(one.key), one.endpoint, found.control_address(one)
            return found
    except (binascii.Error, ValueError):
        pass
    raise InvitationError("the invitation is incomplete: copy the whole line again")


def _check(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()[:_CHECK_BYTES]


class Status(IntEnum):
    """What became of a request."""

    JOINED = 1
    REFUSED = 2  # whichever server is asked
    UNAVAILABLE = 3  # no quorum: ask again


class Request(Struct, frozen=True, array_like=True):
    """A host hands over its public control key."""

    control_key: Key
    host: Annotated[str, Meta(max_length=MAX_HOST)]  # what it calls itself


class Answer(Struct, frozen=True, array_like=True):
    """The answer to it."""

    status: Status
    text: str = ""  # joined: the host's identity, as TOML; refused: why


def encode(message: Request | Answer) -> bytes:
    """Write a message."""
    return MESSAGE + msgspec.msgpack.encode(message)


def decode(data: bytes, kind: type[MessageT]) -> MessageT:
    """Read a message; raises ValueError."""
    if data[: len(MESSAGE)] != MESSAGE:
        raise ValueError("another message")
    try:
        return msgspec.msgpack.decode(data[len(MESSAGE) :], type=kind)
    except RecursionError as error:  # in a field of a later release, which is skipped
        raise ValueError("nested too deeply") from error

"""The LISP side of a test client, without I/O: it builds requests and interprets replies.

The tests' ``Voice`` sends them from a real agent's control interface, and others through a
``RawTunnel``.
"""

import secrets
from collections.abc import Iterable, Iterator, Sequence
from ipaddress import IPv6Address
from typing import NamedTuple

from wgmap.addresses import IPAddress, IPNetwork, host_prefix
from wgmap.identifiers import TenantId
from wgmap.lisp.codec import decode, encode
from wgmap.lisp.messages import (
    Authentication,
    Eid,
    Locator,
    MapNotify,
    MapNotifyAck,
    MapRegister,
    MapReply,
    MapRequest,
    Record,
    RequestRecord,
)
from wgmap.protocol import nat_probe
from wgmap.protocol.nat_probe import Proof
from wgmap.wg.keys import PublicKey

TTL_MINUTES = 60
NONCE = slice(4, 12)  # the same in all messages that we use (RFC 9301, sections 5.2 to 5.7)


class Notification(NamedTuple):
    """An unsolicited Map-Notify."""

    ack: bytes  # the transport must send this back to the server


class LispClient:
    """Builds the messages of one peer, and tells answers from notifications."""

    def __init__(
        self, address: IPv6Address, nonces: Iterator[int], max_register_nonce: int
    ) -> None:
        """Create the LISP client of the peer with this address in the control tunnels.

        ``nonces`` supplies the nonces of lookups. A Map-Notify with a nonce up to
        ``max_register_nonce`` acknowledges a registration; any other is a notification.
        """
        self._address = address
        self._nonces = nonces
        self._max_register_nonce = max_register_nonce

    def register(
        self,
        nonce: int,
        prefixes: Iterable[IPNetwork],
        locators: Sequence[Locator],
        tenant: int = 0,
        proofs: Iterable[Proof] = (),
    ) -> bytes:
        """Return a Map-Register that maps every prefix to the same locators."""
        records = (
            Record(Eid(prefix, TenantId(tenant)), (*locators,), TTL_MINUTES) for prefix in prefixes
        )
        return encode(MapRegister(nonce, tuple(records), as_authentication(proofs)))

    def lookup(
        self, eid: IPAddress, *, refresh: bool = False, subscribe: bool = False, tenant: int = 0
    ) -> tuple[int, bytes]:
        """Return a new nonce and a Map-Request; ``refresh`` asks for a linearizable read."""
        nonce = next(self._nonces)
        record = RequestRecord(Eid(host_prefix(eid), TenantId(tenant)), subscribe=subscribe)
        return nonce, encode(MapRequest(nonce, (self._address,), (record,), smr_invoked=refresh))

    def receive(self, data: bytes) -> Notification | MapReply | MapNotify | None:
        """Interpret a server's datagram; None for other message types. Raises CodecError."""
        message = decode(data)
        if isinstance(message, MapNotify) and message.nonce > self._max_register_nonce:
            return Notification(encode(MapNotifyAck(message.nonce, message.records)))
        return message if isinstance(message, MapReply | MapNotify) else None


class Probe:
    """A STUN-like request that asks a map server for the sender's public endpoint and a cookie."""

    def __init__(self, control_address: IPv6Address) -> None:
        self._salt = secrets.token_bytes(nat_probe.SALT_BYTES)
        self._nonce = nat_probe.peer_nonce(control_address.packed, self._salt)

    def encode(self, server: PublicKey) -> bytes:
        """Return the STUN-like request as a datagram for the server with this control key."""
        return nat_probe.probe(nat_probe.mac_key(server), self._nonce)

    def read(self, data: bytes) -> Proof | None:
        """Return the endpoint that a server saw, with the cookie that proves it, from its answer.

        Returns None if the datagram is no answer to this request.
        """
        reflection = nat_probe.read(data, self._nonce)
        if reflection is None:
            return None
        return Proof(reflection.endpoint, self._salt, reflection.cookie)


def as_authentication(proofs: Iterable[Proof]) -> Authentication:
    """Return a Map-Register's authentication field with the cookies that prove its endpoints."""
    return Authentication(data=nat_probe.encode_proofs(proofs))


def message_type(data: bytes) -> int:
    """Return the type of a LISP control message: its first four bits."""
    return data[0] >> 4

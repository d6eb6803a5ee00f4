"""NAT probes, by which an agent learns the public endpoint of its data port, like STUN (RFC 8489).

The agent sends a probe from its data port to a map server's control port, and the answer contains
the source that the server saw. WireGuard owns both ports, and drops these message types::

    0                   1                   2                   3
    0 1 2 3 4 5 6 7 8 9 0 1 2 3 4 5 6 7 8 9 0 1 2 3 4 5 6 7 8 9 0 1
   +---------------+---------------+-------------------------------+
   |     0xE3      |       0       | Expected port, inverted, or 0 |  probe, 48 bytes
   +---------------+---------------+-------------------------------+
   |                        Nonce (96 bits)                        |  see ``peer_nonce``
   |          Expected address, inverted, or 0 (128 bits)          |  as in the answer
   |                         MAC (128 bits)                        |  of all preceding bytes
   +---------------------------------------------------------------+

   +---------------+---------------+-------------------------------+
   |     0xE4      |       0       |        Port, inverted         |  answer, 48 bytes
   +---------------+---------------+-------------------------------+
   |                        Nonce (96 bits)                        |  of the probe
   |                  Address, inverted (128 bits)                 |  IPv4 as ::ffff:a.b.c.d
   |                        Time (64 bits)                         |  seconds since 1970
   |                       Cookie (64 bits)                        |  opaque
   +---------------------------------------------------------------+

A *quiet* probe names the source that the agent expects it to have, and needs an answer only if it
has another one (``is_unchanged``). An answer is never longer than its probe.

Ports and addresses are inverted because some NATs rewrite their own address wherever it appears in
a packet. As with WireGuard's mac1, a sender that does not know the server's public key is ignored.

To register the endpoint, the agent echoes the cookie to the same server as a ``Proof``, in the
Authentication Data of its Map-Register. A proof has 34 bytes: the address (16, IPv4 as above, but
not inverted), the port (2), the salt of the nonce (8) and the cookie (8).
"""

import hmac
import struct
from collections.abc import Callable, Iterable
from hashlib import blake2s
from ipaddress import IPv6Address
from typing import NamedTuple

from wgmap.addresses import Endpoint, IPAddress
from wgmap.wg.keys import PublicKey

PROBE = 0xE3  # message types
ANSWER = 0xE4
NONCE_BYTES = 12
SALT_BYTES = 8
COOKIE_BYTES = 8
PROBE_BYTES = 48
EXPECTED_PORT_OFFSET = 2  # in a probe
EXPECTED_ADDRESS_OFFSET = 16
MAX_PROOFS = 8  # in one Map-Register; a mapping has no more endpoints
_LABEL = b"wgmap probe"
_MAC_BYTES = 16
_PROBE_HEAD = struct.Struct(f"!BxH{NONCE_BYTES}s16s")  # all that precedes the MAC
_ANSWER = struct.Struct(f"!BxH{NONCE_BYTES}s16sQ{COOKIE_BYTES}s")
_PROOF = struct.Struct(f"!16sH{SALT_BYTES}s{COOKIE_BYTES}s")
_NONCE = slice(4, 4 + NONCE_BYTES)
_PORT_MASK = (1 << 16) - 1
_ADDRESS_MASK = (1 << 128) - 1
_IPV4_MAPPED = 0xFFFF << 32  # ::ffff:0:0/96 (RFC 4291, section 2.5.5.2)


class Reflection(NamedTuple):
    """The answer to a NAT probe: the public endpoint that the server saw, and the server's time."""

    endpoint: Endpoint
    time: int  # seconds since 1970
    cookie: bytes


class Proof(NamedTuple):
    """Evidence that a peer receives packets at an endpoint: a map server's cookie, echoed to it."""

    endpoint: Endpoint
    salt: bytes  # from which the probe's nonce was derived
    cookie: bytes


def mac_key(server: PublicKey) -> bytes:
    """Derive the MAC key for probes to a map server from its public control key."""
    return blake2s(_LABEL + server).digest()


def peer_nonce(control_address: bytes, salt: bytes) -> bytes:
    """Derive a probe's nonce from a peer's packed control address and SALT_BYTES random bytes.

    This ties the cookie to the peer, without showing on the underlay which peer is probing.
    """
    return blake2s(control_address + salt, digest_size=NONCE_BYTES).digest()


def probe(key: bytes, nonce: bytes, expected: Endpoint | None = None) -> bytes:
    """Encode a probe, which is a quiet one if it has an ``expected`` source.

    ``key`` is from ``mac_key``; ``nonce`` is NONCE_BYTES unpredictable bytes.
    """
    port, address = (0, bytes(16)) if expected is None else _invert(expected)
    head = _PROBE_HEAD.pack(PROBE, port, nonce, address)
    return head + _mac(key, head)


def is_unchanged(data: bytes, source: Endpoint) -> bool:
    """Return whether a message is a quiet probe from the source that it expects.

    A server drops such a probe. Its MAC is not verified, since a false one leads to the same.
    """
    if len(data) != PROBE_BYTES:
        return False
    kind, port, _, address = _PROBE_HEAD.unpack_from(data)
    return kind == PROBE and (port, address) == _invert(source)


def answer(
    key: bytes,
    data: bytes,
    source: Endpoint,
    time: int,
    issue_cookie: Callable[[bytes, Endpoint], bytes],
) -> bytes | None:
    """Encode the answer to a probe from ``source``; return None if the probe is invalid.

    ``issue_cookie`` returns the cookie for a nonce and a source.
    """
    if len(data) != PROBE_BYTES or data[0] != PROBE:
        return None
    if not hmac.compare_digest(_mac(key, data[:-_MAC_BYTES]), data[-_MAC_BYTES:]):
        return None
    nonce = nonce_of(data)
    port, address = _invert(source)
    cookie = issue_cookie(nonce, source)
    return _ANSWER.pack(ANSWER, port, nonce, address, time, cookie)


def nonce_of(data: bytes) -> bytes:
    """Return the nonce of a probe or an answer, without validating the message."""
    return data[_NONCE]


def read(data: bytes, nonce: bytes) -> Reflection | None:
    """Decode the answer to the probe with this nonce; return None if ``data`` is anything else."""
    if len(data) != _ANSWER.size or data[0] != ANSWER:
        return None
    _, port, echoed_nonce, inverted, time, cookie = _ANSWER.unpack(data)
    if echoed_nonce != nonce or port == _PORT_MASK:
        return None
    address = _from_ipv6(int.from_bytes(inverted) ^ _ADDRESS_MASK)
    return Reflection(Endpoint(address, port ^ _PORT_MASK), time, cookie)


def encode_proofs(proofs: Iterable[Proof]) -> bytes:
    """Encode NAT probes' cookies and endpoints as the Authentication Data of a Map-Register."""
    return b"".join(
        _PROOF.pack(_to_ipv6(endpoint.address).to_bytes(16), endpoint.port, salt, cookie)
        for endpoint, salt, cookie in proofs
    )


def decode_proofs(data: bytes) -> list[Proof]:
    """Decode NAT probes' cookies and endpoints from the Authentication Data of a Map-Register.

    Raises ValueError, also if there are more than MAX_PROOFS.
    """
    if len(data) % _PROOF.size or len(data) > MAX_PROOFS * _PROOF.size:
        raise ValueError(f"{len(data)} bytes are not up to {MAX_PROOFS} proofs")
    return [
        Proof(Endpoint(_from_ipv6(int.from_bytes(address)), port), salt, cookie)
        for address, port, salt, cookie in _PROOF.iter_unpack(data)
    ]


def _invert(endpoint: Endpoint) -> tuple[int, bytes]:
    """Return an endpoint's port and packed address as probes and answers carry them."""
    return endpoint.port ^ _PORT_MASK, (_to_ipv6(endpoint.address) ^ _ADDRESS_MASK).to_bytes(16)


def _to_ipv6(address: IPAddress) -> int:
    return int(address) | (_IPV4_MAPPED if address.version == 4 else 0)


def _from_ipv6(number: int) -> IPAddress:
    address = IPv6Address(number)
    return address.ipv4_mapped or address


def _mac(key: bytes, data: bytes) -> bytes:
    return blake2s(data, key=key, digest_size=_MAC_BYTES).digest()

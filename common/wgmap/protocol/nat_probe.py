"""NAT probes, by which an agent learns the public endpoint of its data port, like STUN (RFC 8489).

The agent sends a probe from its data port to a map server's control port, and the answer contains
the source that the server saw. WireGuard owns both ports, and drops these message types::

    0                   1                   2                   3
    0 1 2 3 4 5 6 7 8 9 0 1 2 3 4 5 6 7 8 9 0 1 2 3 4 5 6 7 8 9 0 1
   +---------------+-----------------------------------------------+
   |     0xE3      |                       0                       |  probe, 48 bytes
   +---------------+-----------------------------------------------+
   |                        Nonce (96 bits)                        |  random
   |     0 (128 bits): padding, so that the answer is shorter      |
   |                         MAC (128 bits)                        |  of all preceding bytes
   +---------------------------------------------------------------+

   +---------------+---------------+-------------------------------+
   |     0xE4      |       0       |        Port, inverted         |  answer, 40 bytes
   +---------------+---------------+-------------------------------+
   |                        Nonce (96 bits)                        |  of the probe
   |                  Address, inverted (128 bits)                 |  IPv4 as ::ffff:a.b.c.d
   |                        Time (64 bits)                         |  seconds since 1970
   +---------------------------------------------------------------+

Port and address are inverted because some NATs rewrite their own address wherever it appears in a
packet. As with WireGuard's mac1, a sender that does not know the server's public key is ignored.
"""

import hmac
import struct
from hashlib import blake2s
from ipaddress import IPv6Address
from typing import NamedTuple

from wgmap.addresses import Endpoint
from wgmap.wg.keys import PublicKey

PROBE = 0xE3  # message types
ANSWER = 0xE4
NONCE_BYTES = 12
PROBE_BYTES = 48
_LABEL = b"wgmap probe"
_MAC_BYTES = 16
_ANSWER = struct.Struct("!BxH12s16sQ")
_NONCE = slice(4, 4 + NONCE_BYTES)
_PORT_MASK = (1 << 16) - 1
_ADDRESS_MASK = (1 << 128) - 1
_IPV4_MAPPED = 0xFFFF << 32  # ::ffff:0:0/96 (RFC 4291, section 2.5.5.2)


class Reflection(NamedTuple):
    """The content of an answer: the probe's source as the server saw it, and the server's time."""

    endpoint: Endpoint
    time: int  # seconds since 1970


def mac_key(server: PublicKey) -> bytes:
    """Derive the MAC key for probes to a map server from its public control key."""
    return blake2s(_LABEL + server).digest()


def probe(key: bytes, nonce: bytes) -> bytes:
    """Encode a probe. ``key`` is from ``mac_key``; ``nonce`` is NONCE_BYTES unpredictable bytes."""
    head = bytes((PROBE, 0, 0, 0)) + nonce + bytes(16)
    return head + _mac(key, head)


def answer(key: bytes, data: bytes, source: Endpoint, time: int) -> bytes | None:
    """Encode the answer to a probe from ``source``; return None if the probe is invalid."""
    if len(data) != PROBE_BYTES or data[0] != PROBE:
        return None
    if not hmac.compare_digest(_mac(key, data[:-_MAC_BYTES]), data[-_MAC_BYTES:]):
        return None
    address = int(source.address) | (_IPV4_MAPPED if source.address.version == 4 else 0)
    inverted = (address ^ _ADDRESS_MASK).to_bytes(16)
    return _ANSWER.pack(ANSWER, source.port ^ _PORT_MASK, data[_NONCE], inverted, time)


def read(data: bytes, nonce: bytes) -> Reflection | None:
    """Decode the answer to the probe with this nonce; return None if ``data`` is anything else."""
    if len(data) != _ANSWER.size or data[0] != ANSWER:
        return None
    _, port, echoed_nonce, inverted, time = _ANSWER.unpack(data)
    if echoed_nonce != nonce or port == _PORT_MASK:
        return None
    address = IPv6Address(int.from_bytes(inverted) ^ _ADDRESS_MASK)
    endpoint = Endpoint(address.ipv4_mapped or address, port ^ _PORT_MASK)
    return Reflection(endpoint, time)


def _mac(key: bytes, data: bytes) -> bytes:
    return blake2s(data, key=key, digest_size=_MAC_BYTES).digest()

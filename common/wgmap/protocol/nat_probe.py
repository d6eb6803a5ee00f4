"""How an agent learns what its data port looks like from outside, as STUN does (RFC 8489).

It sends a probe from the data port to a map server's control port; the answer says where that came
from. WireGuard has both ports, and drops message types that it doesn't know::

    0                   1                   2                   3
    0 1 2 3 4 5 6 7 8 9 0 1 2 3 4 5 6 7 8 9 0 1 2 3 4 5 6 7 8 9 0 1
   +---------------+-----------------------------------------------+
   |     0xE3      |                       0                       |  probe, 48 bytes
   +---------------+-----------------------------------------------+
   |                        Nonce (96 bits)                        |  random
   |              0 (128 bits): an answer is shorter               |
   |                         MAC (128 bits)                        |  of all before
   +---------------------------------------------------------------+

   +---------------+---------------+-------------------------------+
   |     0xE4      |       0       |        Port, inverted         |  answer, 40 bytes
   +---------------+---------------+-------------------------------+
   |                        Nonce (96 bits)                        |  of the probe
   |                  Address, inverted (128 bits)                 |  IPv4 as ::ffff:a.b.c.d
   |                        Time (64 bits)                         |  seconds since 1970
   +---------------------------------------------------------------+

Inverted, because some NATs rewrite their own address wherever they find it in a packet. Without the
server's public key there is no answer, as with WireGuard's mac1.
"""

import hmac
import struct
from hashlib import blake2s
from ipaddress import IPv6Address
from typing import NamedTuple

from wgmap.addresses import Endpoint
from wgmap.wg.keys import PublicKey

PROBE, ANSWER = 0xE3, 0xE4  # message types
NONCE_BYTES = 12
PROBE_BYTES = 48
_LABEL = b"wgmap probe"
_MAC_BYTES = 16
_ANSWER = struct.Struct("!BxH12s16sQ")
_INVERTED_PORT, _INVERTED_ADDRESS = (1 << 16) - 1, (1 << 128) - 1
_MAPPED = 0xFFFF << 32  # ::ffff:0:0/96 (RFC 4291, section 2.5.5.2)


class Reflection(NamedTuple):
    """What a map server saw of a probe."""

    endpoint: Endpoint
    time: int  # the server's, seconds since 1970


def mac_key(server: PublicKey) -> bytes:
    """Return the key of the probes to a map server, from its public control key."""
    return blake2s(_LABEL + server).digest()


def probe(key: bytes, nonce: bytes) -> bytes:
    """Write a probe; ``key``: of the server, ``nonce``: NONCE_BYTES that nobody can guess."""
    head = bytes((PROBE, 0, 0, 0)) + nonce + bytes(16)
    return head + _mac(key, head)


def answer(key: bytes, data: bytes, seen: Endpoint, time: int) -> bytes | None:
    """Write the answer to a probe that came from ``seen``; None: it is no probe for us."""
    if len(data) != PROBE_BYTES or data[0] != PROBE:
        return None
    if not hmac.compare_digest(_mac(key, data[:-_MAC_BYTES]), data[-_MAC_BYTES:]):
        return None
    address = int(seen.address) | (_MAPPED if seen.address.version == 4 else 0)
    inverted = (address ^ _INVERTED_ADDRESS).to_bytes(16)
    return _ANSWER.pack(ANSWER, seen.port ^ _INVERTED_PORT, data[4:16], inverted, time)


def read(data: bytes, nonce: bytes) -> Reflection | None:
    """Read the answer to our probe; None: it is none."""
    if len(data) != _ANSWER.size or data[0] != ANSWER:
        return None
    _, port, its, inverted, time = _ANSWER.unpack(data)
    if its != nonce or port == _INVERTED_PORT:
        return None
    address = IPv6Address(int.from_bytes(inverted) ^ _INVERTED_ADDRESS)
    endpoint = Endpoint(address.ipv4_mapped or address, port ^ _INVERTED_PORT)
    return Reflection(endpoint, time)


def _mac(key: bytes, data: bytes) -> bytes:
    return blake2s(data, key=key, digest_size=_MAC_BYTES).digest()

"""Cookies, by which a peer proves that it receives packets at an endpoint.

The answer to a probe carries a cookie, and goes only to the probe's source. A peer that echoes the
cookie in a Map-Register has therefore received a packet there, whatever source addresses its
network lets it forge. This is the return routability check of DTLS (RFC 6347, section 4.2.1).

A cookie is a MAC of the endpoint, the probe's nonce and the current period of time. The nonce is
derived from the peer's control address, so no other peer can use the cookie. Nothing is stored.
"""

import hmac
from hashlib import blake2s

from wgmap.addresses import Endpoint
from wgmap.protocol.nat_probe import COOKIE_BYTES, Proof, peer_nonce

SECRET_BYTES = 32
PERIOD_S = 60.0  # A cookie is valid in the period in which it was issued, and in the next one.


class Cookies:
    """Issues and verifies the cookies by which a peer proves that it receives at an endpoint."""

    def __init__(self, secret: bytes) -> None:
        """Store the MAC key. Each run of a server needs a new one: the clock restarts at boot."""
        self._secret = secret

    def issue(self, nonce: bytes, source: Endpoint, now: float) -> bytes:
        """Return the return-routability cookie for a NAT probe with this nonce and source."""
        return self._compute(nonce, source, int(now // PERIOD_S))

    def verify(self, proof: Proof, control_address: bytes, now: float) -> bool:
        """Return whether a cookie proves that a peer receives packets at the endpoint it claims.

        The peer is given by its packed control address.
        """
        nonce = peer_nonce(control_address, proof.salt)
        period = int(now // PERIOD_S)
        return any(
            hmac.compare_digest(proof.cookie, self._compute(nonce, proof.endpoint, issued_in))
            for issued_in in (period, period - 1)
        )

    def _compute(self, nonce: bytes, endpoint: Endpoint, period: int) -> bytes:
        # Only the last part varies in length, so different inputs give different bytes.
        data = period.to_bytes(8, signed=True) + nonce + endpoint.port.to_bytes(2)
        data += endpoint.address.packed
        return blake2s(data, key=self._secret, digest_size=COOKIE_BYTES).digest()

"""Reads the sender of a WireGuard handshake initiation, as the responder would.

The steps are those of "WireGuard: Next Generation Kernel Network Tunnel", sections 5.4.2 and 5.4.4.
A readable initiation was made with the sender's private key, but may be a replay. Sessions are left
to WireGuard.
"""

import hmac
from hashlib import blake2s
from typing import NamedTuple

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from wgmap.protocol.devices import INITIATION_BYTES
from wgmap.wg.keys import PrivateKey, PublicKey

INITIATION_TYPE = 1
_HEADER = INITIATION_TYPE.to_bytes(4, "little")
_CONSTRUCTION = b"Noise_IKpsk2_25519_ChaChaPoly_BLAKE2s"
_IDENTIFIER = b"WireGuard v1 zx2c4 Jason@zx2c4.com"
_MAC1_LABEL = b"mac1----"
_MAC_BYTES = 16
_NONCE = bytes(12)
_EPHEMERAL = slice(8, 40)
_STATIC = slice(40, 88)
_TIMESTAMP = slice(88, 116)
_MAC1 = slice(116, 132)


class Initiation(NamedTuple):
    """An authenticated WireGuard handshake initiation: its sender's key and its timestamp."""

    key: PublicKey  # of its sender
    timestamp: bytes  # TAI64N, which sorts by time
    message: bytes


class InitiationReader:
    """Decrypts the WireGuard handshake initiations that are addressed to one key."""

    def __init__(self, secret: PrivateKey) -> None:
        self._secret = X25519PrivateKey.from_private_bytes(secret.reveal())
        self._mac_key = _hash(_MAC1_LABEL + secret.public)
        self._chaining_key = _hash(_CONSTRUCTION)
        self._transcript = _hash(_hash(self._chaining_key + _IDENTIFIER) + secret.public)

    def read(self, message: bytes) -> Initiation | None:
        """Return an initiation, or None if it is not authentic. The cheap checks come first."""
        if len(message) != INITIATION_BYTES or not message.startswith(_HEADER):
            return None
        mac = blake2s(message[: _MAC1.start], key=self._mac_key, digest_size=_MAC_BYTES)
        if mac.digest() != message[_MAC1]:
            return None
        ephemeral = message[_EPHEMERAL]
        chaining_key, _ = _derive(self._chaining_key, ephemeral)
        transcript = _hash(self._transcript + ephemeral)
        try:
            chaining_key, cipher_key = _derive(chaining_key, self._exchange(ephemeral))
            sender = ChaCha20Poly1305(cipher_key).decrypt(_NONCE, message[_STATIC], transcript)
            transcript = _hash(transcript + message[_STATIC])
            _, cipher_key = _derive(chaining_key, self._exchange(sender))
            cipher = ChaCha20Poly1305(cipher_key)
            timestamp = cipher.decrypt(_NONCE, message[_TIMESTAMP], transcript)
        except (InvalidTag, ValueError):  # The latter is a public key of low order.
            return None
        return Initiation(PublicKey(sender), timestamp, message)

    def _exchange(self, public: bytes) -> bytes:
        return self._secret.exchange(X25519PublicKey.from_public_bytes(public))


def _hash(data: bytes) -> bytes:
    return blake2s(data).digest()


def _derive(chaining_key: bytes, material: bytes) -> tuple[bytes, bytes]:
    """Return the two keys of HKDF (RFC 5869) with BLAKE2s."""
    secret = hmac.digest(chaining_key, material, "blake2s")
    first = hmac.digest(secret, b"\1", "blake2s")
    return first, hmac.digest(secret, first + b"\2", "blake2s")

"""Curve25519 keys in WireGuard's formats."""

import base64
import binascii
from dataclasses import dataclass, field
from typing import Self

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey

KEY_BYTES = 32


class PublicKey(bytes):
    """A public key: 32 bytes; ``str`` is WireGuard's base64."""

    __slots__ = ()

    def __new__(cls, data: bytes) -> Self:
        """Take 32 raw bytes; raises ValueError."""
        if len(data) != KEY_BYTES:
            msg = f"a WireGuard key has {KEY_BYTES} bytes, not {len(data)}"
            raise ValueError(msg)
        return super().__new__(cls, data)

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse base64 (44 characters). Raises ValueError, also for the all-zero key."""
        return cls.nonzero(_decode(text))

    @classmethod
    def nonzero(cls, data: bytes) -> Self:
        """Take 32 raw bytes. Raises ValueError, also for the all-zero key."""
        key = cls(data)
        if not any(key):
            msg = "a WireGuard key cannot be all zeros"
            raise ValueError(msg)
        return key

    def __str__(self) -> str:
        return base64.b64encode(self).decode()

    def __repr__(self) -> str:
        return f"PublicKey({self})"


class PrivateKey:
    """A private key; it is never shown by ``str`` or ``repr``."""

    __slots__ = ("_data", "public")

    def __init__(self, data: bytes) -> None:
        """Take 32 raw bytes; raises ValueError."""
        if len(data) != KEY_BYTES:
            msg = f"a WireGuard key has {KEY_BYTES} bytes, not {len(data)}"
            raise ValueError(msg)
        self._data = data
        key = X25519PrivateKey.from_private_bytes(data)
        self.public = PublicKey(key.public_key().public_bytes_raw())

    @classmethod
    def generate(cls) -> Self:
        """Generate a key from the operating system's random source."""
        return cls(X25519PrivateKey.generate().private_bytes_raw())

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse base64 (44 characters). Raises ValueError."""
        return cls(_decode(text))

    def reveal(self) -> bytes:
        """Return the 32 secret bytes, for an interface or a key file."""
        return self._data

    def encode(self) -> str:
        """Return the secret in WireGuard's base64, for a key file."""
        return base64.b64encode(self._data).decode()

    def __repr__(self) -> str:
        return "PrivateKey((hidden))"


@dataclass(frozen=True, slots=True)
class PresharedKey:
    """The symmetric key that two peers mix into their handshakes; ``repr`` never shows it."""

    secret: bytes = field(repr=False)  # 32 bytes

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse base64 (44 characters). Raises ValueError."""
        return cls(_decode(text))


NO_PRESHARED_KEY = PresharedKey(bytes(KEY_BYTES))  # WireGuard's value for a peer without one


def _decode(text: str) -> bytes:
    try:
        data = base64.b64decode(text.strip(), validate=True)
    except (binascii.Error, ValueError) as error:
        msg = "a WireGuard key is 44 characters of base64"
        raise ValueError(msg) from error
    if len(data) != KEY_BYTES:
        msg = f"a WireGuard key has {KEY_BYTES} bytes, not {len(data)}"
        raise ValueError(msg)
    return data

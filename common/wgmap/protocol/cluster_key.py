"""The cluster's key (Ed25519), by which a host recognises servers that it has never seen.

Every server knows the private key, so the key is replaced whenever a server leaves. Each key signs
its successor, as the root keys of TUF do (The Update Framework 1.0, section 5.3). A host that has
any key of this chain can therefore verify the current one. ADR 20 has the reasons.
"""

import re
from base64 import b64decode, b64encode
from typing import Annotated, NamedTuple, Self

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from msgspec import Meta

KEY_BYTES = 32  # of a public key, and of a private one
SIGNATURE_BYTES = 64
MAX_NUMBER = (1 << 32) - 1
_SUCCESSOR_LABEL = b"wgmap next cluster key"


class ClusterKey(NamedTuple):
    """A public key by which hosts recognise their cluster of map servers, with a serial number.

    The number rises with each key rotation, and jumps when the cluster is restored from a backup.
    """

    number: Annotated[int, Meta(gt=0, le=MAX_NUMBER)]
    public: Annotated[bytes, Meta(min_length=KEY_BYTES, max_length=KEY_BYTES)]

    def __str__(self) -> str:
        """Format it as ``NUMBER:BASE64``."""
        return f"{self.number}:{b64encode(self.public).decode()}"

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse ``NUMBER:BASE64``. Raises ValueError."""
        match = re.fullmatch(r"([1-9][0-9]{0,9}):([A-Za-z0-9+/]{43}=)", text)
        if match is None or int(match[1]) > MAX_NUMBER:
            msg = "not a cluster key (NUMBER:BASE64); copy it from what `wgmap peer add` prints"
            raise ValueError(msg)
        return cls(int(match[1]), b64decode(match[2]))

    @classmethod
    def of(cls, number: int, secret: bytes) -> Self:
        """Return the public key that belongs to a private key of KEY_BYTES random bytes."""
        private_key = Ed25519PrivateKey.from_private_bytes(secret)
        return cls(number, private_key.public_key().public_bytes_raw())

    def has_signed(self, message: bytes, signature: bytes) -> bool:
        """Return whether a signature of a message was made with this key."""
        try:
            Ed25519PublicKey.from_public_bytes(self.public).verify(signature, message)
        except (InvalidSignature, ValueError):
            return False
        return True


class KeyLink(NamedTuple):
    """One step of key rotation: a cluster key, signed by its predecessor."""

    key: ClusterKey
    signature: bytes

    @classmethod
    def make(cls, predecessor_secret: bytes, key: ClusterKey) -> Self:
        """Sign a new cluster key with the private key of its predecessor."""
        return cls(key, sign(predecessor_secret, _succession(key)))

    def follows(self, predecessor: ClusterKey) -> bool:
        """Return whether ``predecessor`` has signed this cluster key as its successor."""
        is_later = self.key.number > predecessor.number
        return is_later and predecessor.has_signed(_succession(self.key), self.signature)


def sign(secret: bytes, message: bytes) -> bytes:
    """Sign a message with the cluster's private key (Ed25519), and return the signature.

    The message must begin with a label that names its purpose.
    """
    return Ed25519PrivateKey.from_private_bytes(secret).sign(message)


def _succession(key: ClusterKey) -> bytes:
    return _SUCCESSOR_LABEL + key.number.to_bytes(4) + key.public

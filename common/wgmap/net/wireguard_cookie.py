"""The cookies with which WireGuard under load makes a sender prove its address and port.

They need only the receiver's public key (WireGuard's paper, sections 5.4.4 and 5.4.7).
"""

import hashlib
import struct

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

MAC_BYTES = 16
_REPLY = struct.Struct("8x16s8s32s")  # two parts of the nonce, and the encrypted cookie
_CHACHA_CONSTANT = b"expand 32-byte k"
_CHACHA_WORDS = struct.Struct("<8I")


def read_cookie(peer: bytes, sent: bytes, reply: bytes) -> bytes | None:
    """Return the cookie in a peer's reply to the handshake message ``sent``, or None if invalid."""
    if len(reply) != _REPLY.size:
        return None
    key_nonce, nonce, encrypted = _REPLY.unpack(reply)
    key = hashlib.blake2s(b"cookie--" + peer).digest()
    mac1 = sent[-2 * MAC_BYTES : -MAC_BYTES]
    cipher = ChaCha20Poly1305(_hchacha20(key, key_nonce))
    try:
        return cipher.decrypt(bytes(4) + nonce, encrypted, mac1)
    except InvalidTag:
        return None


def with_cookie(message: bytes, cookie: bytes) -> bytes:
    """Return a handshake message with the second MAC, without which a busy peer refuses it."""
    head = message[:-MAC_BYTES]
    return head + hashlib.blake2s(head, digest_size=MAC_BYTES, key=cookie).digest()


def _hchacha20(key: bytes, nonce: bytes) -> bytes:
    """Return the subkey of XChaCha20 (draft-irtf-cfrg-xchacha, 2.2), which OpenSSL lacks.

    It is the first and the last row of a ChaCha20 block, before the block's input is added.
    """
    block = Cipher(algorithms.ChaCha20(key, nonce), None).encryptor().update(bytes(64))
    sums = _CHACHA_WORDS.unpack(block[:16] + block[48:])
    inputs = _CHACHA_WORDS.unpack(_CHACHA_CONSTANT + nonce)
    words = ((total - word) % 2**32 for total, word in zip(sums, inputs, strict=True))
    return _CHACHA_WORDS.pack(*words)

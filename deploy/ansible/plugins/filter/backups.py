"""A filter that tries a key on a backup, on the control host, before a restore changes a machine.

The control host lacks wgmap, so this repeats the start of the format in
``wgmap_cluster.admin.backup``. Whatever it does not recognise is left for the server to judge.
"""

from __future__ import annotations

import base64
import struct
from pathlib import Path
from typing import Any, BinaryIO

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

DOCUMENTATION = """
name: needs_another_key
short_description: Tell whether a backup is encrypted, and this key does not open it
description:
  - Decrypts the first chunk of the backup.
positional: private_key
options:
  _input:
    description: The path of the backup on the control host.
    type: str
    required: true
  private_key:
    description: The key, as C(wg genkey) prints it, or an empty string.
    type: str
    required: true
"""

EXAMPLES = """
is_locked: "{{ path | wgmap.rollout.needs_another_key(key) }}"
"""

RETURN = """
_value:
  description: False also for a file that is missing, or is no encrypted backup.
  type: bool
"""

MAGIC = b"wgmap backup, format 7\n"
FRAME_HEADER = struct.Struct(">II")  # length and CRC-32
HKDF_INFO = b"wgmap backup: the whole file, format 1"
KEY_BYTES = 32
FIRST_NONCE = bytes(12)
# In msgpack, an envelope is [5, summary, ephemeral key], and a chunk is [6, data]. The header
# before a chunk's data grows with the data.
ENVELOPE_START = b"\x93\x05"
DATA_OFFSETS = {b"\x92\x06\xc4": 4, b"\x92\x06\xc5": 5, b"\x92\x06\xc6": 7}


def needs_another_key(path: str, private_key: str) -> bool:
    """Return whether a file is an encrypted backup that this key, if any, cannot decrypt."""
    try:
        with Path(path).open("rb") as file:
            if file.read(len(MAGIC)) != MAGIC:
                return False
            envelope = _read_frame(file)
            chunk = _read_frame(file)
    except (OSError, struct.error):
        return False
    if not envelope.startswith(ENVELOPE_START) or chunk[:3] not in DATA_OFFSETS:
        return False
    ephemeral = envelope[-KEY_BYTES:]
    try:
        secret = X25519PrivateKey.from_private_bytes(base64.b64decode(private_key))
        salt = ephemeral + secret.public_key().public_bytes(Encoding.Raw, PublicFormat.Raw)
        shared = secret.exchange(X25519PublicKey.from_public_bytes(ephemeral))
        cipher = ChaCha20Poly1305(HKDF(SHA256(), KEY_BYTES, salt, HKDF_INFO).derive(shared))
        cipher.decrypt(FIRST_NONCE, chunk[DATA_OFFSETS[chunk[:3]] :], envelope)
    except (InvalidTag, ValueError):
        return True
    return False


def _read_frame(file: BinaryIO) -> bytes:
    length, _ = FRAME_HEADER.unpack(file.read(FRAME_HEADER.size))
    return file.read(length)


class FilterModule:
    """The entry point through which Ansible finds the filters."""

    def filters(self) -> dict[str, Any]:
        """Return the filters by name."""
        return {"needs_another_key": needs_another_key}

"""A backup of the replicated state: its bytes, the keys in it, and what a restore makes of it.

It is a magic line, then frames, the last of which proves that all is there.

    frame: length u32 | CRC-32 of the payload u32 | payload (a Frame as msgpack)

Integers are big-endian. Peers come before what refers to them: see ``RowConverter``.
"""

import hashlib
import struct
import zlib
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final, TypeAlias

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF
from msgspec import DecodeError, Struct
from msgspec.msgpack import Decoder, decode, encode
from msgspec.structs import replace

from wgmap.errors import ConfigError
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap_cluster.state.commands import NewerCommandError, require_readable, version_of_rows
from wgmap_cluster.state.prefixes import text
from wgmap_cluster.state.rows import (
    HIGHEST_VERSION,
    NO_VERSION,
    Allocation,
    Audit,
    Cluster,
    Instance,
    Mapping,
    Peer,
    Registration,
    Revocation,
    Row,
    VersionFloor,
    pack,
    table_of,
    unpack,
)
from wgmap_cluster.state.state import State

MAGIC: Final = b"wgmap backup, format 4\n"
ROWS_BYTES: Final = 24 * 1024
MAX_FRAME: Final = 256 * 1024
# No invitations: one that was used since the backup could be used again.
KEPT: Final = (
    Cluster,
    Instance,
    Allocation,
    Peer,
    VersionFloor,
    Audit,
    Revocation,
    Registration,
    Mapping,
)
AHEAD: Final = 1024  # see RowConverter, for both
REVOCATION_GAP: Final = 1 << 20
_FRAME = struct.Struct(">II")
_INFO = b"wgmap backup: keys of a server, format 1"
_NONCE = bytes(12)  # each key seals once
_PUBLIC = 32


class BackupError(ConfigError):
    """The bytes are no backup, or not all of one, or were changed."""


class Head(Struct, frozen=True, array_like=True, tag=1):
    """Where a backup comes from: the first frame."""

    cluster_id: bytes
    control_prefix: str
    index: int  # of the last command that is in it
    wall: str
    server: str
    servers: tuple[tuple[str, bytes], ...]  # names and public control keys
    version: int = 1  # the first that reads all rows (``state.commands``)


class Rows(Struct, frozen=True, array_like=True, tag=2):
    """Some rows, as ``state.rows.pack`` writes them."""

    data: bytes

    def rows(self) -> list[Row]:
        """Return them; raises BackupError."""
        try:
            return unpack(self.data)
        except ValueError as error:
            raise BackupError(f"rows of the backup: {error}") from error


class Keys(Struct, frozen=True, array_like=True, tag=3):
    """The private keys of one server, sealed to an operator's public key (X25519).

    An ephemeral X25519 key, HKDF-SHA-256 salted with both public keys, ChaCha20-Poly1305; the name
    of the server and the cluster's id are authenticated with it. What seals it cannot open it
    again.

        sealed: ephemeral public key (32) | ciphertext and tag
    """

    server: str
    sealed: bytes


class End(Struct, frozen=True, array_like=True, tag=4):
    """The last frame: what must have come before."""

    count: int  # of frames
    digest: bytes  # SHA-256 of all bytes


Frame: TypeAlias = Head | Rows | Keys
_DECODER: Final[Decoder[Frame | End]] = Decoder(Frame | End)


def write(state: State, index: int, wall: str, server: str, keys: Keys | None) -> Iterator[bytes]:
    """Yield a backup of the state as it is at the first piece; pieces are of bounded size."""
    rows = [list(state.tables[table_of(kind)].values()) for kind in KEPT]
    servers = tuple((one.name, one.control_key) for one in state.servers.values())
    control_prefix = text(state.cluster.control_prefix)
    version = version_of_rows(chain.from_iterable(rows))
    head = Head(state.cluster.id, control_prefix, index, wall, server, servers, version)
    yield MAGIC
    digest, count = hashlib.sha256(MAGIC), 0
    first: list[Frame] = [head] if keys is None else [head, keys]
    for frame in chain(first, map(Rows, pack(chain.from_iterable(rows), ROWS_BYTES))):
        piece = _framed(frame)
        digest.update(piece)
        count += 1
        yield piece
    yield _framed(End(count, digest.digest()))


def _framed(frame: Frame | End) -> bytes:
    payload = encode(frame)
    return _FRAME.pack(len(payload), zlib.crc32(payload)) + payload


class Reader:
    """Takes the bytes of a backup as they come; every frame is checked before it is given out."""

    def __init__(self) -> None:
        """Start before the first byte."""
        self._buffer = bytearray()
        self._digest = hashlib.sha256()  # of all before the buffer
        self._begun = self._ended = False
        self._count = 0
        self._head: Head | None = None

    def feed(self, data: bytes) -> Iterator[Frame]:
        """Yield the frames that are complete; raises BackupError."""
        self._buffer += data
        if not self._begun:
            if not MAGIC.startswith(self._buffer[: len(MAGIC)]):
                raise BackupError("not a backup of wgmap, or of another version")
            if len(self._buffer) < len(MAGIC):
                return
            self._begun = True
            self._take(len(MAGIC))
        while (frame := self._next()) is not None:
            if isinstance(frame, Head):
                try:
                    require_readable(frame.version, "a backup")
                except NewerCommandError as error:
                    raise BackupError(str(error)) from error
                self._head = frame
            elif self._head is None:
                raise BackupError("the backup does not begin with its head")
            yield frame

    def finish(self) -> Head:
        """Return the head of a backup that is complete; raises BackupError."""
        if not self._ended or self._head is None:
            raise BackupError("the backup is truncated")
        return self._head

    def _take(self, length: int) -> None:
        self._digest.update(self._buffer[:length])
        del self._buffer[:length]

    def _next(self) -> Frame | None:
        """Return a frame once it is there as a whole; the end is not given out."""
        if self._ended and self._buffer:
            raise BackupError("something follows the end of the backup")
        if len(self._buffer) < _FRAME.size:
            return None
        length, crc = _FRAME.unpack_from(self._buffer)
        if length > MAX_FRAME:
            raise BackupError(f"a frame of {length} bytes: the backup is damaged")
        end = _FRAME.size + length
        if len(self._buffer) < end:
            return None
        payload = bytes(self._buffer[_FRAME.size : end])
        if zlib.crc32(payload) != crc:
            raise BackupError(f"frame {self._count + 1} is damaged: its CRC does not match")
        try:
            frame = _DECODER.decode(payload)
        except DecodeError as error:
            raise BackupError(f"frame {self._count + 1}: {error}") from error
        if isinstance(frame, End):
            if frame != End(self._count, self._digest.digest()):
                raise BackupError("the end of the backup does not fit what came before")
            self._ended = True
            self._take(end)
            return self._next()
        self._count += 1
        self._take(end)
        return frame


def read(pieces: Iterable[bytes]) -> Iterator[Frame]:
    """Yield the frames of a whole backup; raises BackupError, at the latest at its end."""
    reader = Reader()
    for piece in pieces:
        yield from reader.feed(piece)
    reader.finish()


def seal(keys: dict[str, bytes], to: PublicKey, cluster_id: bytes, server: str) -> bytes:
    """Seal private keys by name; raises ConfigError for a public key that is none."""
    ephemeral = X25519PrivateKey.generate()
    own = ephemeral.public_key().public_bytes_raw()
    cipher = _cipher(ephemeral, bytes(to), own + bytes(to))
    return own + cipher.encrypt(_NONCE, encode(keys), cluster_id + server.encode())


def unseal(sealed: bytes, key: PrivateKey, cluster_id: bytes, server: str) -> dict[str, bytes]:
    """Return the private keys by name; raises ConfigError where the key does not fit."""
    ephemeral, ciphertext = sealed[:_PUBLIC], sealed[_PUBLIC:]
    if len(ephemeral) < _PUBLIC:
        raise ConfigError("the encrypted keys are truncated")
    private = X25519PrivateKey.from_private_bytes(key.reveal())
    cipher = _cipher(private, ephemeral, ephemeral + bytes(key.public))
    try:
        plain = cipher.decrypt(_NONCE, ciphertext, cluster_id + server.encode())
    except InvalidTag:
        raise ConfigError(f"the keys of {server} are not encrypted to this key") from None
    return decode(plain, type=dict[str, bytes])


def _cipher(private: X25519PrivateKey, public: bytes, salt: bytes) -> ChaCha20Poly1305:
    try:
        shared = private.exchange(X25519PublicKey.from_public_bytes(public))
    except ValueError as error:
        raise ConfigError(f"not a public key to encrypt to: {error}") from error
    return ChaCha20Poly1305(HKDF(SHA256(), 32, salt, _INFO).derive(shared))


def ahead(version: int) -> int:
    """Return the version a quarter of the circle on; of no version, the one to start above."""
    return (version - 1 + AHEAD) % HIGHEST_VERSION + 1 if version != NO_VERSION else AHEAD


def _ahead(row: VersionFloor | Allocation) -> Row:
    if isinstance(row, VersionFloor):
        return replace(row, version=ahead(row.version))
    return replace(row, last=row.last + AHEAD)  # hosts that joined since have the next addresses


class RowConverter:
    """Turns the rows of a backup, in its order, into those to be put in.

    A backup is older than the cluster that was lost. Three kinds of number would go back, and
    agents that remember the lost cluster would refuse what is newer:

    - *Map-Versions* are 12 bits in a circle (RFC 9302, section 6): of two versions the one up to
      2048 ahead is the newer. Each is set AHEAD = 1024 forward, a quarter of the circle. With v in
      the backup, the lost cluster may have served v + k; v + 1024 is newer than that for every k <
      1024, and newer as well than any version less than 1023 changes *older* than v that an agent
      still holds (the sum, and the 0 that the circle skips, stay below 2048, where newer ends). So
      it is enough while no mapping changed 1024 times between the backup and the loss; one change a
      minute takes 17 hours to get there. More would take from the other side. Prefixes that the
      backup knows nothing of start above AHEAD too.
    - *Revocation numbers* continue REVOCATION_GAP higher, so that none is used a second time.
    - *Nonces* of registrations need nothing: agents continue from their own, which are greater.

    The cluster's own row comes first: what is added to the audit trail meanwhile is numbered behind
    the backup's. Peers are put in last: until then nobody has a control tunnel, and nobody sees
    half a table.
    """

    def __init__(self, clock: float, revoked: Iterable[str]) -> None:
        """``clock``: the new cluster's; ``revoked``: peers that the backup still trusts."""
        self._clock, self._revoke = clock, frozenset(revoked)
        self._last = REVOCATION_GAP  # revocation
        self._peers: list[Peer] = []
        self._keys: dict[int, bytes] = {}  # data keys of those that are revoked now
        self.revoked_names: set[str] = set()  # which of ``revoked`` the backup knows

    def convert(self, rows: Iterable[Row]) -> Iterator[Row]:
        """Yield what becomes of rows."""
        for row in rows:
            match row:
                case Cluster():
                    self._last += row.last_revocation
                    last, floor = self._last + len(self._revoke), ahead(row.version_floor)
                    yield replace(row, last_revocation=last, version_floor=floor)
                case Peer(number, name):
                    self._peers.append(row)
                    if name in self._revoke:
                        self.revoked_names.add(name)
                        self._keys[number] = b""
                case VersionFloor() | Allocation():
                    yield _ahead(row)
                case Registration(peer) if peer in self._keys:
                    self._keys[peer] = row.data_key
                case Registration():  # each has its whole TTL again
                    yield replace(row, seen=self._clock)
                case Mapping() if row.peer not in self._keys:
                    yield replace(row, version=ahead(row.version))
                case Mapping(instance, prefix):  # whoever gets the prefix continues from there
                    yield VersionFloor(instance, prefix, ahead(row.version))
                case _:
                    yield row

    def finish(self) -> Iterator[Row]:
        """Yield what is known only at the end."""
        for peer in self._peers:
            if peer.number in self._keys and not peer.revoked:
                self._last += 1
                key = self._keys[peer.number]
                yield Revocation(
                    self._last, peer.number, peer.instance, peer.spec.prefixes, key, peer.id
                )
                yield replace(peer, revoked=True, revision=peer.revision + 1)
            else:
                yield peer

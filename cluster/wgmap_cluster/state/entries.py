"""The format of an entry of the log: the rows of some commands, and the base of their decision.

An entry is one byte, which is the first version that reads its rows, and a msgpack array
``[base, [rows of a command, ...]]``. The *base* is the index of the last entry that the deciding
server had accepted. The entry takes effect only if no other was accepted in between.
"""

from collections.abc import Iterable
from itertools import chain
from typing import NamedTuple

import msgspec

from wgmap_cluster.state.commands import require_readable
from wgmap_cluster.state.rows import Long, Row

_DECODER = msgspec.msgpack.Decoder(tuple[Long, list[list[Row]]])


class Entry(NamedTuple):
    """A decoded entry. Its rows are in the order in which they must be written."""

    base: int
    rows: tuple[Row, ...]


def encode(version: int, base: int, packed_rows: Iterable[bytes]) -> bytes:
    """Encode an entry from one msgpack array of rows for each command."""
    return bytes((version,)) + msgspec.msgpack.encode((base, list(map(msgspec.Raw, packed_rows))))


def decode(data: bytes) -> Entry:
    """Decode an entry; raises ValueError if it is malformed, or NewerVersionError."""
    if data:
        require_readable(data[0], "rows")
    base, by_command = _DECODER.decode(memoryview(data)[1:])
    return Entry(base, tuple(chain.from_iterable(by_command)))

"""The format of a log entry: the rows of some commands, and the log index they are based on.

An entry is one byte, which is the first version that reads its rows, and a msgpack array
``[base, decider, [rows of a command, ...]]``. The *base* is the index of the last entry that the
deciding server had accepted. The entry takes effect only if no other was accepted in between.
"""

from collections.abc import Iterable
from itertools import chain
from typing import NamedTuple

import msgspec

from wgmap_cluster.state.commands import require_readable
from wgmap_cluster.state.rows import Long, Row

_DECODER = msgspec.msgpack.Decoder(tuple[Long, str, list[list[Row]]])


class DecodedEntry(NamedTuple):
    """A decoded log entry. Its rows are in the order in which they must be written."""

    version: int
    base: int
    decider: str  # the name of a server
    rows: tuple[Row, ...]


def encode(version: int, base: int, decider: str, packed_rows: Iterable[bytes]) -> bytes:
    """Encode an entry from one msgpack array of rows for each command."""
    by_command = list(map(msgspec.Raw, packed_rows))
    return bytes((version,)) + msgspec.msgpack.encode((base, decider, by_command))


def decode(data: bytes) -> DecodedEntry:
    """Decode an entry; raises ValueError if it is malformed, or NewerVersionError."""
    if data:
        require_readable(data[0], "rows")
    base, decider, by_command = _DECODER.decode(memoryview(data)[1:])
    return DecodedEntry(data[0], base, decider, tuple(chain.from_iterable(by_command)))

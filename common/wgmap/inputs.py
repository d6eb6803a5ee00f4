"""Reads the files that users name, each up to a limit. The path ``-`` is standard input.

``decode`` is the only place where such a file's bytes become text.

Functions raise ConfigError, which names the file, and the limit if that is the cause.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import BinaryIO

from wgmap.errors import ConfigError

STANDARD_INPUT = Path("-")
_HEAD_FACTOR = 8  # so that a line at the limit fits, in any encoding
_ENCODINGS = ["utf_8", "utf_16", "cp1252"]  # in which Linux, Excel and Notepad save text


def describe(path: Path) -> str:
    """Return the name of an input for a message."""
    return "the input" if path == STANDARD_INPUT else str(path)


def read_file(path: Path, max_bytes: int) -> bytes:
    """Return the whole content of a file."""
    with _opened(path) as file:
        content = file.read(max_bytes + 1)
    if len(content) > max_bytes:
        raise ConfigError(f"{describe(path)}: over {max_bytes} bytes")
    return content


def read_text(path: Path, max_bytes: int) -> str:
    """Return the whole text of a file."""
    return decode(read_file(path, max_bytes), describe(path))


def read_first_line(path: Path, max_bytes: int) -> str:
    """Return a file's first line without its end. At a terminal, that needs only Enter."""
    is_typed = path == STANDARD_INPUT and sys.stdin.isatty()
    with _opened(path) as file:
        content = file.readline(max_bytes + 1) if is_typed else file.read(_HEAD_FACTOR * max_bytes)
    line = decode(content, describe(path)).partition("\n")[0].removesuffix("\r")
    if len(line) > max_bytes:
        raise ConfigError(f"{describe(path)}: line 1: longer than {max_bytes} bytes")
    return line


def decode(content: bytes, source: str) -> str:
    """Return the text in UTF-8, UTF-16 or Windows-1252, without a byte order mark."""
    from charset_normalizer import from_bytes  # noqa: PLC0415  # slow to import

    # It gets no sample to judge, or a valid text could lose to one that looks more like prose.
    best = from_bytes(
        content, steps=1, chunk_size=0, cp_isolation=_ENCODINGS, preemptive_behaviour=False
    )
    text = str(best[0]) if best else "\0"
    if "\0" in text:
        raise ConfigError(f"{source}: this is not text; save it as plain text or CSV, in UTF-8")
    return text


@contextmanager
def _opened(path: Path) -> Iterator[BinaryIO]:
    try:
        with nullcontext(sys.stdin.buffer) if path == STANDARD_INPUT else path.open("rb") as file:
            yield file
    except OSError as error:
        raise ConfigError(f"{describe(path)}: {error.strerror or error}") from error

"""Reads the files that users name, each up to a limit. The path ``-`` is standard input.

Functions raise ConfigError, which names the file, and the limit if that is the cause.
"""

import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from pathlib import Path
from typing import BinaryIO

from wgmap.errors import ConfigError

STANDARD_INPUT = Path("-")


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


def read_lines(path: Path, max_line_bytes: int) -> Iterator[bytes]:
    """Yield the lines of a file without their ends, each as soon as it has arrived."""
    with _opened(path) as file:
        read_line = partial(file.readline, max_line_bytes + len(b"\r\n"))
        for number, with_end in enumerate(iter(read_line, b""), 1):
            line = with_end.removesuffix(b"\n").removesuffix(b"\r")
            if len(line) > max_line_bytes:
                place = f"{describe(path)}: line {number}"
                raise ConfigError(f"{place}: longer than {max_line_bytes} bytes")
            yield line


@contextmanager
def _opened(path: Path) -> Iterator[BinaryIO]:
    try:
        with nullcontext(sys.stdin.buffer) if path == STANDARD_INPUT else path.open("rb") as file:
            yield file
    except OSError as error:
        raise ConfigError(f"{describe(path)}: {error.strerror or error}") from error

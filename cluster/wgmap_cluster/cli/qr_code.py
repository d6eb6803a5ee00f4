"""QR codes of a device's file, which the WireGuard apps scan. They hold its private key."""

import io
import os
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import click

from wgmap.errors import ConfigError, WgmapError

if TYPE_CHECKING:
    from segno import QRCode

SUFFIXES = (".png", ".svg")
PIXELS_PER_MODULE = 6
MAX_BYTES = 2_953  # of the largest code, at the lowest level of correction (ISO/IEC 18004)
TOO_LONG = "the file is too long for a QR code"
STILL_WORKS = "the device is enrolled, and the printed file works"
# segno draws the light modules as blocks, so on a light terminal the code would be inverted.
_WHITE_ON_BLACK = "\033[97;40m"
_RESET = "\033[0m"


def show_on_terminal(text: str) -> None:
    """Draw a QR code on standard error, if that is a terminal."""
    if sys.stderr is None or not sys.stderr.isatty():  # None: it is closed.
        return
    if len(text.encode()) > MAX_BYTES:
        click.echo(f"wgmap: {TOO_LONG}; {STILL_WORKS}", err=True)
        return
    drawing = io.StringIO()
    _encode(text).terminal(drawing, compact=True)
    for line in drawing.getvalue().splitlines():
        click.echo(f"{_WHITE_ON_BLACK}{line}{_RESET}", err=True)


@contextmanager
def image_file(path: Path) -> Iterator[Callable[[str], None]]:
    """Yield a function that writes a text as a QR code to a PNG or SVG file with mode 0600.

    A bad path raises ConfigError on entry, before the caller has enrolled anything. An existing
    file stays until the function replaces it. The function raises WgmapError.
    """
    suffix = path.suffix.lower()
    if suffix not in SUFFIXES or path.is_dir():
        raise ConfigError(f"--qr {path}: must be a file whose name ends in .png or .svg")
    try:
        descriptor, name = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    except OSError as error:
        raise ConfigError(f"--qr {path}: {error.strerror}") from error
    os.close(descriptor)
    temporary = Path(name)

    def write(text: str) -> None:
        if len(text.encode()) > MAX_BYTES:
            raise WgmapError(f"--qr {path}: {TOO_LONG}; {STILL_WORKS}")
        try:
            _encode(text).save(name, kind=suffix[1:], scale=PIXELS_PER_MODULE, light="white")
            temporary.replace(path)
        except OSError as error:
            raise WgmapError(f"--qr {path}: {error.strerror}; {STILL_WORKS}") from error

    try:
        yield write
    finally:
        temporary.unlink(missing_ok=True)


def _encode(text: str) -> "QRCode":
    import segno  # noqa: PLC0415  # Other commands should not pay for its import.

    # A code on a screen is not damaged, so use the lowest error correction, for the smallest code.
    return segno.make_qr(text, error="L")

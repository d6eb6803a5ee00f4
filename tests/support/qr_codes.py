"""Reads QR codes with zbarimg, a decoder that shares no code with the encoders."""

import re
import shutil
import subprocess
from collections.abc import Sequence
from pathlib import Path

import pytest

needs_decoder = pytest.mark.skipif(
    not shutil.which("zbarimg"), reason="needs zbarimg (scripts/setup.sh dev)"
)
PIXELS_PER_MODULE = 4
# Whether the upper and the lower half of each character have the foreground colour.
HALVES = {" ": (False, False), "▀": (True, False), "▄": (False, True), "█": (True, True)}
WHITE_ON_BLACK = re.compile(r"\033\[97;40m([ ▀▄█]+)\033\[0m")


def decode(image: Path) -> str:
    """Return the exact content of the code in an image."""
    options = ["--quiet", "--nodbus", "--oneshot", "--raw", "-Sdisable", "-Sqr.enable", "-Sbinary"]
    return subprocess.check_output(["zbarimg", *options, image], text=True)


def _decode_modules(is_light: Sequence[Sequence[bool]], directory: Path) -> str:
    """Draw rows of modules as a PBM image, and decode that."""
    rows = [" ".join(f"{int(not each)} " * PIXELS_PER_MODULE for each in row) for row in is_light]
    pixels = "\n".join(row for row in rows for _ in range(PIXELS_PER_MODULE))
    size = f"{len(is_light[0]) * PIXELS_PER_MODULE} {len(is_light) * PIXELS_PER_MODULE}"
    image = directory / "code.pbm"
    image.write_text(f"P1\n{size}\n{pixels}\n")
    return decode(image)


def decode_terminal(output: str, directory: Path) -> str:
    """Decode the code that a terminal shows for this output."""
    lines = WHITE_ON_BLACK.findall(output)
    halves = [[HALVES[character][half] for character in line] for line in lines for half in (0, 1)]
    return _decode_modules(halves, directory)

"""Programs in C, for loads that Python cannot generate and as baselines for the responder.

``load.c`` sends lookups as fast as they are answered. ``plain.c`` is a minimal map server, and
``echo.c`` returns every datagram.
"""

import subprocess
from pathlib import Path


def compile_programs(directory: Path) -> None:
    """Compile each program into the directory. Raises CalledProcessError."""
    for source in Path(__file__).parent.glob("*.c"):
        command = ["cc", "-O2", "-Wall", "-Wextra", "-Werror", "-o"]
        subprocess.run([*command, directory / source.stem, source], check=True)

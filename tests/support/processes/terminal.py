"""Run a program with a pseudo-terminal as standard error, and a pipe as standard output."""

import asyncio
import codecs
import os
import re
import signal
import sys
import termios
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

from support.waiting import TIMEOUT_S

ERASE_LINE = "\033[2K"
CONTROL_SEQUENCE = re.compile(r"\033\[[0-9;?]*[A-Za-z]")
PROGRAMS = Path(sys.executable).parent


class Terminal:
    """A running program and its terminal output so far."""

    def __init__(self, process: asyncio.subprocess.Process, master: int) -> None:
        self._process = process
        self._master = master
        self._changed = asyncio.Event()
        self._decoder = codecs.getincrementaldecoder("utf-8")()  # A read may end in a character.
        self.text = ""

    def read(self) -> None:
        """Read the available output."""
        try:
            data = os.read(self._master, 65536)
        except OSError:  # EIO: the other end is closed.
            data = b""
        if not data:
            asyncio.get_running_loop().remove_reader(self._master)
        self.text += self._decoder.decode(data)
        self._changed.set()

    async def shows(self, text: str) -> None:
        """Wait until the output contains this text; raises TimeoutError."""
        async with asyncio.timeout(TIMEOUT_S):
            while text not in self.text:
                self._changed.clear()
                await self._changed.wait()

    def interrupt(self) -> None:
        """Send SIGINT, as Ctrl-C does."""
        self._process.send_signal(signal.SIGINT)

    async def ends(self) -> tuple[int, str]:
        """Wait for the program to exit; return its exit code and standard output."""
        async with asyncio.timeout(TIMEOUT_S):
            out, _ = await self._process.communicate()
        self.read_rest()
        assert self._process.returncode is not None
        return self._process.returncode, out.decode()

    def read_rest(self) -> None:
        """Read all remaining output."""
        os.set_blocking(self._master, False)
        while True:
            before = self.text
            self.read()
            if self.text == before:
                return

    @property
    def left(self) -> str:
        """The text that was written after the progress line was last erased."""
        return CONTROL_SEQUENCE.sub("", self.text.rpartition(ERASE_LINE)[2])

    @property
    def drawn_lines(self) -> list[str]:
        """Every line that was drawn, including those that were erased again."""
        return CONTROL_SEQUENCE.sub("", self.text).splitlines()


@asynccontextmanager
async def terminal(
    program: str, *arguments: str, columns: int = 80, environment: Mapping[str, str] | None = None
) -> AsyncIterator[Terminal]:
    """Run one of wgmap's programs for the block."""
    master, slave = os.openpty()
    termios.tcsetwinsize(slave, (24, columns))
    try:
        # Tests that run in the background ignore SIGINT, and the program would inherit that.
        process = await asyncio.create_subprocess_exec(
            "env",
            "--default-signal=INT",
            "--unset=COLUMNS",  # readline exports it, and it would override the terminal's width.
            PROGRAMS / program,
            *arguments,
            env={**os.environ, "TERM": "xterm", **(environment or {})},
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=slave,
        )
        shown = Terminal(process, master)
        asyncio.get_running_loop().add_reader(master, shown.read)
        try:
            yield shown
        finally:
            asyncio.get_running_loop().remove_reader(master)
            if process.returncode is None:
                process.kill()
                await process.wait()
    finally:
        os.close(slave)
        os.close(master)

"""The processes of a server: started, watched, started again, and ended with the supervisor."""

import asyncio
import contextlib
import os
import signal
import sys
from asyncio.subprocess import DEVNULL, Process
from collections.abc import Callable, Sequence
from typing import NoReturn

from wgmap.clock import now
from wgmap.daemon.log import Log
from wgmap.errors import ConfigError, ExitCode, WgmapError
from wgmap_cluster import watchdog

STOP_S = 5.0  # between SIGTERM and SIGKILL
START_S = 120.0  # until the first sign of life: a million mappings are read in 5 s
SILENT_S = 30.0  # later: longer than any disk that recovers or snapshot that is taken
STABLE_S = 10.0  # a process that lived so long is started again at once, ...
FIRST_DELAY_S, MAX_DELAY_S = 0.1, 5.0  # ... another one later each time
_LOG = Log("supervisor")


class LogFailedError(WgmapError):
    """The replica's log or its disk failed: another start would find the same."""

    exit_code = ExitCode.LOG_FAILED


class Child:
    """One process, and those that take its place."""

    def __init__(
        self, name: str, module: str, *arguments: str, descriptors: Sequence[int] = ()
    ) -> None:
        """Run a Python module, which inherits ``descriptors``."""
        self.name = name
        self.process: Process | None = None  # while it runs
        self.ready = asyncio.Event()
        self._has_served = False  # it, or one before it
        tied = (sys.executable, "-m", watchdog.__name__, str(os.getpid()))
        self._command = (*tied, module, *arguments)
        self._descriptors = descriptors
        self._timeout_s = 0.0  # left for the next sign of life

    async def keep(self, started: Callable[[], None]) -> NoReturn:
        """Keep it running until cancelled; WgmapError where another start would not help."""
        delay_s = 0.0
        while True:
            began = now()
            try:
                code = await self._run(started)
            except OSError as error:  # no memory or descriptors are left: there may be some soon
                what, code = f"cannot start the {self.name}: {error.strerror}", ExitCode.FAILED
                if not self._has_served:
                    raise WgmapError(what) from error
                _LOG.error(what)
            # else the others continue without it
            if code == ExitCode.USAGE and not self._has_served:
                raise ConfigError(f"the {self.name} refuses the configuration (see above)")
            if code == ExitCode.LOG_FAILED:
                raise LogFailedError(
                    f"the {self.name} stopped: disk or Raft log failure (see above)"
                )
            lived_s = now() - began
            stable = lived_s >= STABLE_S
            delay_s = 0.0 if stable else min(max(FIRST_DELAY_S, 2 * delay_s), MAX_DELAY_S)
            how = f"code {code}" if code >= 0 else signal.Signals(-code).name
            _LOG.error(f"{self.name} exited", exit=how, uptime_s=lived_s, restart_in_s=delay_s)
            await asyncio.sleep(delay_s)

    async def restart(self) -> None:
        """Have ``keep`` start another one; returns when that is ready."""
        self.ready.clear()
        await self.end()
        await self.ready.wait()

    async def end(self) -> None:
        """End it by SIGTERM, or SIGKILL where that does not help."""
        process = self.process
        if process is None or process.returncode is not None:
            return
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
            try:
                async with asyncio.timeout(STOP_S):
                    await process.wait()
            except TimeoutError:
                _LOG.warning(f"{self.name} did not exit in time; killing it")
                process.kill()
                await process.wait()

    async def _run(self, started: Callable[[], None]) -> int:
        """Run it once; returns its exit code (negative: the signal)."""
        loop = asyncio.get_running_loop()
        signs, pipe = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            self.process = await asyncio.create_subprocess_exec(
                *self._command,
                stdin=DEVNULL,
                pass_fds=(*self._descriptors, pipe),
                env=os.environ | {watchdog.PIPE_VARIABLE: str(pipe)},
                # What a terminal sends to the group is the supervisor's to pass on.
                process_group=0,
            )
            _LOG.info(f"{self.name} started", pid=self.process.pid)
            loop.add_reader(signs, self._read, signs)
            started()
            return await self._ended(self.process)
        finally:
            await self.end()
            self.process = None
            loop.remove_reader(signs)
            os.close(signs)
            os.close(pipe)

    def _read(self, signs: int) -> None:
        if watchdog.READY in os.read(signs, 4096):
            self.ready.set()
            self._has_served = True
        self._timeout_s = SILENT_S

    async def _ended(self, process: Process) -> int:
        """Wait for its end, and kill it where it gives no sign of life."""
        self._timeout_s = START_S
        while True:
            try:
                async with asyncio.timeout(watchdog.INTERVAL_S):
                    return await process.wait()
            except TimeoutError:
                # Counted, not measured: while the machine is suspended nobody can say anything.
                self._timeout_s -= watchdog.INTERVAL_S
            if self._timeout_s <= 0:
                _LOG.error(f"{self.name} is unresponsive; killing it", pid=process.pid)
                process.kill()
                return await process.wait()

"""Starts, watches and restarts one child process of the supervisor.

The child reports heartbeats and readiness through a pipe: see ``wgmap_cluster.runtime.watchdog``.
"""

import asyncio
import contextlib
import os
import signal
import sys
from asyncio.subprocess import DEVNULL, Process
from collections.abc import Callable, Sequence
from typing import NoReturn

from wgmap.clock import now
from wgmap.daemon.log import Logger, child_environment
from wgmap.errors import ConfigError, ExitCode, WgmapError, describe_os_error
from wgmap_cluster.runtime import watchdog

STOP_TIMEOUT_S = 5.0  # between SIGTERM and SIGKILL
START_TIMEOUT_S = 120.0  # until the first heartbeat, or the first progress in loading the state
HEARTBEAT_TIMEOUT_S = 30.0  # longer than a snapshot takes, or a disk stall that will recover
# A child that ran for STABLE_UPTIME_S is restarted at once, and others with exponential backoff.
STABLE_UPTIME_S = 10.0
FIRST_RESTART_DELAY_S = 0.1
MAX_RESTART_DELAY_S = 5.0
_LOG = Logger("supervisor")


class LogFailedError(WgmapError):
    """The replica's Raft log or its disk has failed. A restart would not help."""

    exit_code = ExitCode.LOG_FAILED


class Child:
    """One child process of a server, such as the responder, across all its restarts."""

    def __init__(
        self,
        name: str,
        module: str,
        *arguments: str,
        descriptors: Sequence[int] = (),
        stop_timeout_s: float = STOP_TIMEOUT_S,
    ) -> None:
        """Prepare to run a Python ``module`` that inherits the file ``descriptors``."""
        self.name = name
        self.process: Process | None = None  # None between two runs
        self.ready = asyncio.Event()
        self.on_loading: Callable[[], None] = lambda: None  # called at each ``watchdog.LOADING``
        self._was_ever_ready = False
        self._is_exit_expected = False  # We have asked the current process to stop.
        # Without -P, Python imports from the current directory, which others may be able to write.
        launcher = (sys.executable, "-P", "-m", watchdog.__name__, str(os.getpid()))
        self._command = (*launcher, module, *arguments)
        self._descriptors = descriptors
        self._stop_timeout_s = stop_timeout_s
        self._time_left_s = 0.0  # until the next heartbeat is overdue

    async def supervise(self, on_start: Callable[[], None]) -> NoReturn:
        """Keep the process running until cancelled, and call ``on_start`` after each start.

        Raises WgmapError if a restart would not help.
        """
        delay_s = 0.0
        while True:
            started_at = now()
            self._is_exit_expected = False
            try:
                code = await self._run_once(on_start)
            except OSError as error:  # A lack of memory or file descriptors may be temporary.
                message = f"cannot start the {self.name}: {describe_os_error(error)}"
                if not self._was_ever_ready:
                    raise WgmapError(message) from error
                _LOG.error(message)
                code = ExitCode.FAILED
            # Once the server was up, a bad configuration must not take the other children down.
            if code == ExitCode.USAGE and not self._was_ever_ready:
                raise ConfigError(f"the {self.name} refuses the configuration (see above)")
            if code == ExitCode.LOG_FAILED:
                raise LogFailedError(
                    f"the {self.name} stopped: disk or Raft log failure (see above)"
                )
            uptime_s = now() - started_at
            if uptime_s >= STABLE_UPTIME_S:
                delay_s = 0.0
            else:
                delay_s = min(max(FIRST_RESTART_DELAY_S, 2 * delay_s), MAX_RESTART_DELAY_S)
            status = _exit_status(code)
            # A reload stops every child, and must not raise an operator's alerts for logged errors.
            is_clean = code in (ExitCode.OK, -signal.SIGTERM)
            log = _LOG.info if is_clean and self._is_exit_expected else _LOG.error
            log(f"{self.name} exited", exit=status, uptime_s=uptime_s, restart_in_s=delay_s)
            await asyncio.sleep(delay_s)

    async def restart(self) -> None:
        """Stop the process, and wait until ``supervise`` has started a new one that is ready."""
        self.ready.clear()
        await self.stop()
        await self.ready.wait()

    async def stop(self) -> None:
        """Stop the current process with SIGTERM, or with SIGKILL if it does not exit in time."""
        process = self.process
        if process is None or process.returncode is not None:
            return
        self._is_exit_expected = True
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
            try:
                async with asyncio.timeout(self._stop_timeout_s):
                    await process.wait()
            except TimeoutError:
                _LOG.warning(f"{self.name} did not exit in time; killing it")
                process.kill()
                await process.wait()

    async def _run_once(self, on_start: Callable[[], None]) -> int:
        """Run the process, and return its exit code or its negated signal number."""
        loop = asyncio.get_running_loop()
        read_end, write_end = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        try:
            self.process = await asyncio.create_subprocess_exec(
                *self._command,
                stdin=DEVNULL,
                pass_fds=(*self._descriptors, write_end),
                env=os.environ | child_environment() | {watchdog.PIPE_VARIABLE: str(write_end)},
                # A terminal's signals must reach only the supervisor, which passes them on.
                process_group=0,
            )
            _LOG.info(f"{self.name} started", pid=self.process.pid)
            loop.add_reader(read_end, self._on_pipe_readable, read_end)
            on_start()
            return await self._wait_or_kill(self.process)
        finally:
            await self.stop()
            self.process = None
            loop.remove_reader(read_end)
            os.close(read_end)
            os.close(write_end)

    def _on_pipe_readable(self, read_end: int) -> None:
        messages = os.read(read_end, 4096)
        if watchdog.LOADING in messages:
            self.on_loading()
        if watchdog.READY in messages:
            self.ready.set()
            self._was_ever_ready = True
        self._time_left_s = HEARTBEAT_TIMEOUT_S

    async def _wait_or_kill(self, process: Process) -> int:
        """Wait until the process exits, and kill it if its heartbeats stop."""
        self._time_left_s = START_TIMEOUT_S
        while True:
            try:
                async with asyncio.timeout(watchdog.HEARTBEAT_INTERVAL_S):
                    return await process.wait()
            except TimeoutError:
                # Count intervals instead of reading the clock, because a child cannot send
                # heartbeats while the machine is suspended.
                self._time_left_s -= watchdog.HEARTBEAT_INTERVAL_S
            if self._time_left_s <= 0:
                _LOG.error(f"{self.name} is unresponsive; killing it", pid=process.pid)
                process.kill()
                return await process.wait()


def _exit_status(code: int) -> str:
    if code >= 0:
        return f"code {code}"
    try:
        return signal.Signals(-code).name
    except ValueError:  # Most real-time signals have no name.
        return f"signal {-code}"

"""The agent as a service: started again where an interface or its configuration is another one.

Only a wrong configuration keeps an agent from running. Whatever else is missing (its key,
WireGuard, the right time) may come: it is waited for, and ``wgmap-agent status`` names it.
"""

import asyncio
from contextlib import AsyncExitStack, suppress
from datetime import UTC, datetime
from operator import attrgetter
from pathlib import Path

from wgmap.clock import now
from wgmap.daemon.log import Log
from wgmap.daemon.systemd import notify, watchdog_interval_s
from wgmap.errors import ConfigError, UnavailableError, WgmapError
from wgmap.wg.keys import PrivateKey
from wgmap_agent.config import load
from wgmap_agent.core.problems import Problems
from wgmap_agent.core.types import Interface, Status
from wgmap_agent.host.loop import End, Loop
from wgmap_agent.host.packets import Tun
from wgmap_agent.host.store import DATA_KEY, STATE, Store, wall_time

RETRY_S = 1.0  # after a start that failed, and at least between two that lose an interface
CLOCK_S = 30.0  # the longest wait for a clock that is behind the previous run
NOTE_S = 60.0  # between two notes of the time
START_US = 30_000_000  # a start that waits for a map server asks for so much more time, each time
FIXED = (  # what only a restart changes
    *("agent.state_dir", "agent.socket", "agent.instance", "metrics.listen"),
    *(f"{one}.interface" for one in Interface),
)

log = Log("agent")


class Service:
    """One agent after another; each adopts what is there."""

    def __init__(self, path: Path) -> None:
        """Read the configuration and lock the state folder; ConfigError, ConflictError."""
        self.config, self._path = load(path), path
        self.problems = Problems()
        self.store = Store(self.config.agent.state_dir, self.problems)
        self.loop: Loop | None = None  # of the agent that runs
        self._tun: Tun | None = None  # open from one agent to the next
        self._began, self._is_stopped = now(), False
        self._newest: Loop | None = None  # also one that has not started yet, or has ended

    async def run(self) -> None:
        """Run agents until ``stop``."""
        again_at = 0.0
        while not self._is_stopped:
            async with AsyncExitStack() as stack:
                try:
                    loop = self.loop = await self._open(stack)
                except (WgmapError, OSError) as error:
                    # What is missing may come, and no one else can say why the agent waits.
                    fix = "the agent tries again every second"
                    self.problems.add(now(), self, str(error), fix)
                    await asyncio.sleep(RETRY_S)
                    continue
                self.problems.remove(self)
                end = await loop.run()
                self.loop = None
            if end is not End.RELOADED:
                loop.tun.close()
            if end is End.LOST:
                log.warning("restarting the agent's interfaces")
                await asyncio.sleep(max(0.0, again_at - now()))
                again_at = now() + RETRY_S
        log.info("stopped; tunnels stay up")

    def stop(self) -> None:
        """End; the tunnels stay."""
        self._is_stopped = True
        if self._newest is not None:
            self._newest.end(End.STOPPED)

    def reload(self) -> None:
        """Take over the configuration file, unless it is wrong or needs a restart."""
        try:
            new = load(self._path)
        except ConfigError as error:
            log.warning("reload failed", reason=error)
            return
        changed = [one for one in FIXED if attrgetter(one)(new) != attrgetter(one)(self.config)]
        if changed:
            reason = f"{', '.join(changed)} changed; restart the agent to apply it"
            log.warning("reload failed", reason=f"{self._path}: {reason}")
            return
        log.info("reloading")
        self.config = new
        if self._newest is not None:
            self._newest.end(End.RELOADED)

    def status(self) -> Status:
        """Describe the agent."""
        if self.loop is None:
            return Status(False, (), (), {}, self.problems.all(now()))
        return self.loop.agent.status(now())

    def running(self) -> Loop:
        """Return the loop of the agent that runs; UnavailableError says why there is none."""
        if self.loop is None:
            whys = "; ".join(one.what for one in self.problems.all(now()))
            raise UnavailableError(f"the agent has not started yet: {whys or 'in a moment'}")
        return self.loop

    async def rotate(self) -> PrivateKey:
        """Replace the data key; raises ConfigError (the disk), ConflictError, UnavailableError."""
        _, new = self.running(), await asyncio.to_thread(self.store.make_next_key)
        if self.loop is not None:  # else the next one finds the key on disk
            self.loop.rotate(new)
        log.info("data key rotation started", key=new.public)
        return new

    async def keep(self) -> None:
        """Tell the service manager how it is, note the time, and rotate a data key that is old."""
        notified_state, noted_at, problems = "", now(), dict[str, str]()
        while True:
            before, problems = problems, {one.what: one.fix for one in self.problems.all(now())}
            for what in problems.keys() - before:
                log.warning(what, fix=problems[what])
            for what in before.keys() - problems:
                log.info("solved", problem=what)
            is_registered = self.loop is not None and self.loop.agent.is_registered(now())
            state = "registered" if is_registered else "not registered"
            if state != notified_state and notify(
                *(["READY=1"] if is_registered else []), f"STATUS={state}"
            ):
                log.info(state)
                notified_state = state
            notify("WATCHDOG=1", f"EXTEND_TIMEOUT_USEC={START_US}")
            if now() - noted_at > NOTE_S:
                noted_at = now()
                self.store.keep()
                most_s = self.config.data.key_max_age_hours * 3600
                if most_s and wall_time() - self.store.written_at(DATA_KEY) > most_s:
                    with suppress(WgmapError):  # it is rotated, or the disk is full
                        await self.rotate()
            await asyncio.sleep(min(RETRY_S, watchdog_interval_s()))

    async def _open(self, stack: AsyncExitStack) -> Loop:
        """Make an agent that knows what is there; raises WgmapError, OSError."""
        before = self.store.written_at(STATE)
        if before > wall_time() and now() - self._began < CLOCK_S:
            when = datetime.fromtimestamp(before, UTC).isoformat(" ", "seconds")
            raise UnavailableError(f"the clock is behind the previous run, which was at {when}")
        if self._tun is None or self._tun.closed:
            self._tun = Tun(self.config.tun.interface)
        loop = self._newest = Loop(self.config, self.store, self._tun)
        await loop.open(stack)
        return loop

"""Disks that are slow, fail, are full, or lost the end of a write."""

import asyncio
import os
import re
import signal
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from random import Random

from wgmap_chaos.faults import processes
from wgmap_chaos.faults.fault import Effect, FaultType
from wgmap_chaos.lab import removal
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.observation import SERVER_ROLES
from wgmap_chaos.lab.waiting import until, until_true
from wgmap_cluster.log.raft.directory import WAL_NAME

SLOW_MS = (50, 400)
SYNCS = "fsync,fdatasync"
WRITES = "write,writev,pwrite64"
_BATCH = b"WGB1"  # how a batch of the log begins (wgmap_cluster.log.raft.wal)
TRACED_S = (0.5, 2.0)  # before the power goes
LETS_GO_S = 5.0
_RESULT = re.compile(r"\) += (-?\d+)")
_TRACED = "TracerPid:\t"


@asynccontextmanager
async def injected(pid: int, *arguments: str) -> AsyncIterator[None]:
    """Have strace change what a process's system calls do, while it lives."""
    async with traced(pid, Path("/dev/null"), *arguments):
        yield


@asynccontextmanager
async def traced(pid: int, out: Path, *arguments: str) -> AsyncIterator[None]:
    """Have strace write down what a process does, while it lives."""
    argv = ["strace", "-f", "-qq", "-o", str(out), *arguments, "-p", str(pid)]
    strace = await asyncio.create_subprocess_exec(
        *argv, stdin=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.DEVNULL
    )
    try:
        await until_true(lambda: _has_tracer(pid) or not removal.alive(pid), "strace")
        yield
    finally:
        await _end(strace)
    await until_true(lambda: not _has_tracer(pid), "strace lets go")


async def _end(strace: asyncio.subprocess.Process) -> None:
    """Have strace let go, or end it: the kernel lets go for it then.

    strace 6.1 waits for ever where what it traced is killed while it lets go: it wants to hear of
    the process, whose end is reported only after those of its threads, for which it does not ask.
    """
    for number in (signal.SIGTERM, signal.SIGKILL):
        with suppress(ProcessLookupError):
            strace.send_signal(number)
        with suppress(TimeoutError):
            await asyncio.wait_for(strace.wait(), LETS_GO_S)
            return


def _has_tracer(pid: int) -> bool:
    with suppress(OSError):
        status = Path(f"/proc/{pid}/status").read_text()
        return status.partition(_TRACED)[2][:1] not in ("", "0")
    return False


def _victim(lab: Lab, rng: Random) -> tuple[str, int]:
    name = rng.choice(lab.server_names)
    pid = lab.role_pid(name, "replica")
    assert pid is not None, "the replica runs"
    return name, pid


@asynccontextmanager
async def slow_disk(lab: Lab, rng: Random) -> AsyncIterator[Effect]:
    """Let every sync of a server take longer."""
    name, pid = _victim(lab, rng)
    delay = rng.randint(*SLOW_MS) * 1000
    before = await _syncs_us(lab, name)
    inject = f"inject={SYNCS}:delay_enter={delay}"
    async with injected(pid, "-e", f"trace={SYNCS}", "-e", inject):

        async def look() -> bool:
            return await _syncs_us(lab, name) >= before + delay

        await until(look, "a slow sync")
        yield Effect((name,))


async def _syncs_us(lab: Lab, name: str) -> int:
    """Return what a server's syncs took so far; 0 where it does not say."""
    counters = await lab.get(name, "/v1/counters")
    fsyncs = counters["histograms"].get("fsync") if counters else None
    return round(fsyncs["sum_s"] * 1e6) if fsyncs else 0


async def _break(
    lab: Lab, rng: Random, calls: str, error: str, *, log_only: bool = False
) -> tuple[str, int]:
    """Let system calls fail until a replica has given up; return its server and its pid."""
    name, pid = _victim(lab, rng)
    only = ("-P", str(_log(lab, name))) if log_only else ()
    async with injected(pid, *only, "-e", f"trace={calls}", "-e", f"inject={calls}:error={error}"):
        await until_true(lambda: not removal.alive(pid), f"{name} ends where its disk fails")
    return name, pid


@asynccontextmanager
async def failing_disk(lab: Lab, rng: Random) -> AsyncIterator[Effect]:
    """Let a server's syncs fail: it must end, for nobody knows what is on the disk."""
    name, _ = await _break(lab, rng, SYNCS, "EIO")
    await until_true(lambda: not lab.pids(name), f"all of {name} ends with its log")
    try:
        yield Effect((name,), SERVER_ROLES)
    finally:
        await asyncio.to_thread(lab.start_servers, name)


@asynccontextmanager
async def full_disk(lab: Lab, rng: Random) -> AsyncIterator[Effect]:
    """Let a server's writes to its log fail for want of space; its next replica finds some."""
    name, pid = await _break(lab, rng, WRITES, "ENOSPC", log_only=True)
    try:
        yield Effect((name,), ("replica",))
    finally:
        await lab.wait_for_restart(name, "replica", pid)


@asynccontextmanager
async def torn_tail(lab: Lab, rng: Random) -> AsyncIterator[Effect]:
    """Kill a server in the middle of a write: a part of a batch is at the end of its log."""
    name = rng.choice(lab.server_names)
    await processes.kill(lab.pids(name))
    log = _log(lab, name)
    size = log.stat().st_size
    with log.open("ab") as file:
        file.write(_BATCH + rng.randbytes(rng.randint(1, 400)))
    assert log.stat().st_size > size, "it is longer"
    try:
        yield Effect((name,), SERVER_ROLES)
    finally:
        await asyncio.to_thread(lab.start_servers, name)


@asynccontextmanager
async def power_loss(lab: Lab, rng: Random) -> AsyncIterator[Effect]:
    """Kill every server, and take from each log what was written and not synced.

    A killed process loses nothing that it has written; a machine without power does. strace tells
    what each write to the log was and which sync came after it.
    """
    names = list(lab.server_names)
    traces = {name: lab.directory / f"{name}.trace" for name in names}
    pids = {name: lab.role_pid(name, "replica") for name in names}
    async with AsyncExitStack() as stack:
        for name, pid in pids.items():
            assert pid is not None, "the replica runs"
            only = ("-P", str(_log(lab, name)), "-e", f"trace={WRITES},{SYNCS}")
            await stack.enter_async_context(traced(pid, traces[name], *only))
        await asyncio.sleep(rng.uniform(*TRACED_S))
        await processes.kill([pid for name in names for pid in lab.pids(name)])
    for name in names:
        log, lost = _log(lab, name), unsynced(traces[name].read_text())
        os.truncate(log, log.stat().st_size - lost)
    try:
        yield Effect(tuple(names), SERVER_ROLES)
    finally:
        await asyncio.to_thread(lab.start_servers, *names)


def unsynced(trace: str) -> int:
    """Return how many bytes were written after the last sync that came to its end."""
    written = 0
    for line in trace.splitlines():
        result = _RESULT.search(line)
        if result is None:  # unfinished, or a signal
            continue
        if "sync" in line and result[1] == "0":
            written = 0
        elif "write" in line:
            written += max(0, int(result[1]))
    return written


def _log(lab: Lab, name: str) -> Path:
    """Return the file of a server's log."""
    return lab.server(name).state_dir / WAL_NAME


KINDS = (
    FaultType("a slow disk", "servers", slow_disk, servers=1),
    FaultType("a failing disk", "servers", failing_disk),
    FaultType("a full disk", "servers", full_disk),
    FaultType("a torn tail", "servers", torn_tail),
    FaultType("the power goes", "servers", power_loss),
)

"""Faults of a server's disk: slow or failing syncs, no space, torn writes and power loss."""

import asyncio
import os
import re
import shutil
import signal
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from random import Random

from wgmap_chaos.faults import processes, victims
from wgmap_chaos.faults.fault import FaultType, against, only_on
from wgmap_chaos.history.effect import Effect
from wgmap_chaos.lab import removal
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.observation import SERVER_ROLES
from wgmap_chaos.lab.topology import Engine
from wgmap_chaos.lab.waiting import until, until_true
from wgmap_cluster.log.raft.directory import WAL_NAME

SLOW_MS = (50, 400)
SYNCS = "fsync,fdatasync"
WRITES = "write,writev,pwrite64"
_BATCH_MAGIC = b"WGB1"  # starts each batch in wgmap_cluster.log.raft.wal
TRACED_S = (0.5, 2.0)  # how long writes are traced before the power is cut
DETACH_TIMEOUT_S = 5.0
_RESULT = re.compile(r"\) += (-?\d+)")
_TRACER_FIELD = "TracerPid:\t"


@asynccontextmanager
async def injected(pid: int, *arguments: str) -> AsyncIterator[None]:
    """Let strace tamper with a process's system calls during the block."""
    async with traced(pid, Path("/dev/null"), *arguments):
        yield


@asynccontextmanager
async def traced(pid: int, out: Path, *arguments: str) -> AsyncIterator[None]:
    """Let strace write a process's system calls to ``out`` during the block."""
    argv = ["strace", "-f", "-qq", "-o", str(out), *arguments, "-p", str(pid)]
    strace = await asyncio.create_subprocess_exec(
        *argv, stdin=asyncio.subprocess.DEVNULL, stderr=asyncio.subprocess.DEVNULL
    )
    try:
        await until_true(lambda: _has_tracer(pid) or not removal.alive(pid), "strace")
        yield
    finally:
        await _detach(strace)
    await until_true(lambda: not _has_tracer(pid), "strace lets go")


async def _detach(strace: asyncio.subprocess.Process) -> None:
    """Ask strace to detach, or else kill it, in which case the kernel detaches it.

    strace 6.1 hangs if its tracee is killed while it detaches: it waits for the main thread, whose
    exit is reported only after those of the other threads, for which it does not wait.
    """
    for number in (signal.SIGTERM, signal.SIGKILL):
        with suppress(ProcessLookupError):
            strace.send_signal(number)
        with suppress(TimeoutError):
            await asyncio.wait_for(strace.wait(), DETACH_TIMEOUT_S)
            return


def _has_tracer(pid: int) -> bool:
    with suppress(OSError):
        status = Path(f"/proc/{pid}/status").read_text()
        return status.partition(_TRACER_FIELD)[2][:1] not in ("", "0")
    return False


def _replica_pid(lab: Lab, name: str) -> int:
    pid = lab.role_pid(name, "replica")
    assert pid is not None, "the replica runs"
    return pid


@asynccontextmanager
async def slow_disk(lab: Lab, name: str, delay_ms: int) -> AsyncIterator[Effect]:
    """Delay every fsync of a server's replica."""
    pid = _replica_pid(lab, name)
    delay = delay_ms * 1000
    before = await _syncs_us(lab, name)
    inject = f"inject={SYNCS}:delay_enter={delay}"
    async with injected(pid, "-e", f"trace={SYNCS}", "-e", inject):

        async def has_slow_sync() -> bool:
            return await _syncs_us(lab, name) >= before + delay

        await until(has_slow_sync, "a slow sync")
        yield Effect((name,))


async def _syncs_us(lab: Lab, name: str) -> int:
    """Return the total time of a server's syncs so far, or 0 if it does not answer."""
    counters = await lab.get(name, "/v1/counters")
    fsyncs = counters["histograms"].get("fsync") if counters else None
    return round(fsyncs["sum_s"] * 1e6) if fsyncs else 0


async def _fail_calls(
    lab: Lab, name: str, calls: str, error: str, *, log_only: bool = False
) -> int:
    """Make system calls of a replica fail until it exits; return its pid."""
    pid = _replica_pid(lab, name)
    filters = ("-P", str(_wal_path(lab, name))) if log_only else ()
    async with injected(
        pid, *filters, "-e", f"trace={calls}", "-e", f"inject={calls}:error={error}"
    ):
        await until_true(lambda: not removal.alive(pid), f"{name} ends where its disk fails")
    return pid


@asynccontextmanager
async def failing_disk(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Make a server's syncs fail. It must exit, because the content of its disk is unknown."""
    await _fail_calls(lab, name, SYNCS, "EIO")
    await until_true(lambda: not lab.pids(name), f"all of {name} ends with its log")
    try:
        yield Effect((name,), SERVER_ROLES, down=(name,))
    finally:
        await asyncio.to_thread(lab.start_servers, name)


@asynccontextmanager
async def full_disk(lab: Lab, name: str) -> AsyncIterator[Effect]:
    """Make writes to a server's log fail with ENOSPC; the restarted replica has space again."""
    pid = await _fail_calls(lab, name, WRITES, "ENOSPC", log_only=True)
    try:
        yield Effect((name,), ("replica",))
    finally:
        await lab.wait_for_restart(name, "replica", pid)


@asynccontextmanager
async def torn_tail(lab: Lab, name: str, garbage: bytes) -> AsyncIterator[Effect]:
    """Kill a server, and append an incomplete batch to its log as an interrupted write would."""
    await processes.kill(lab.pids(name))
    log = _wal_path(lab, name)
    size = log.stat().st_size
    with log.open("ab") as file:
        file.write(_BATCH_MAGIC + garbage)
    assert log.stat().st_size > size, "it is longer"
    try:
        yield Effect((name,), SERVER_ROLES, down=(name,))
    finally:
        await asyncio.to_thread(lab.start_servers, name)


@asynccontextmanager
async def power_loss(lab: Lab, trace_s: float) -> AsyncIterator[Effect]:
    """Kill every server, and cut from each log the bytes that were written but not synced.

    A killed process loses none of its writes, but a machine without power does. strace records the
    writes and syncs of the last ``trace_s`` seconds to find those bytes.
    """
    names = list(lab.server_names)
    traces = {name: lab.directory / f"{name}.trace" for name in names}
    pids = {name: lab.role_pid(name, "replica") for name in names}
    async with AsyncExitStack() as stack:
        for name, pid in pids.items():
            assert pid is not None, "the replica runs"
            filters = ("-P", str(_wal_path(lab, name)), "-e", f"trace={WRITES},{SYNCS}")
            await stack.enter_async_context(traced(pid, traces[name], *filters))
        await asyncio.sleep(trace_s)
        await processes.kill([pid for name in names for pid in lab.pids(name)])
    for name in names:
        log = _wal_path(lab, name)
        lost = unsynced(traces[name].read_text())
        os.truncate(log, log.stat().st_size - lost)
    try:
        yield Effect(tuple(names), SERVER_ROLES, down=tuple(names))
    finally:
        await asyncio.to_thread(lab.start_servers, *names)


def unsynced(trace: str) -> int:
    """Return the number of bytes that a trace shows as written after the last completed sync."""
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


def _wal_path(lab: Lab, name: str) -> Path:
    return lab.server(name).state_dir / WAL_NAME


def _slow_any_disk(lab: Lab, rng: Random) -> AbstractAsyncContextManager[Effect]:
    return slow_disk(lab, rng.choice(lab.server_names), rng.randint(*SLOW_MS))


def _tear_any_log(lab: Lab, rng: Random) -> AbstractAsyncContextManager[Effect]:
    return torn_tail(lab, rng.choice(lab.server_names), rng.randbytes(rng.randint(1, 400)))


def _missing() -> str:
    return "" if shutil.which("strace") else "strace"


KINDS = only_on(
    Engine.EMBEDDED,
    FaultType("a slow disk", "servers", _slow_any_disk, servers=1, missing=_missing),
    FaultType(
        "a failing disk", "servers", against(victims.any_server, failing_disk), missing=_missing
    ),
    FaultType("a full disk", "servers", against(victims.any_server, full_disk), missing=_missing),
    FaultType("a torn tail", "servers", _tear_any_log),
    FaultType(
        "the power goes",
        "servers",
        lambda lab, rng: power_loss(lab, rng.uniform(*TRACED_S)),
        missing=_missing,
    ),
)

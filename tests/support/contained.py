"""Run the tests in their own namespaces, so that nothing can outlive the run.

::

    pytest, as it was started    waits, passes SIGTERM on, and ends with the run's exit code
      └─ process 1               reaps orphans; it dies with its parent, and all else with it
           └─ pytest             runs the tests

The two lower processes have their own PID, mount and network namespaces, with no interface
but loopback. So the kernel removes processes, namespaces and interfaces however a run ends,
parallel runs do not interfere, and no packet of a test leaves the machine.

``python -m support.contained`` (``make clean``) ends every active run of this checkout.
"""

import ctypes
import fcntl
import os
import signal
import struct
import subprocess
import sys
import time
from pathlib import Path

RUNS = Path(__file__).resolve().parents[2] / "build/test-runs"  # one locked file for each run
CLONE_NEWNS = 0x00020000
CLONE_NEWPID = 0x20000000
CLONE_NEWNET = 0x40000000
MS_REC = 0x4000
MS_PRIVATE = 0x40000
PR_SET_PDEATHSIG = 1
CAP_SYS_ADMIN = 21  # capabilities(7)
# ip and wireguard-go keep their state here. The run's state must not appear on the machine.
PRIVATE = ("/run/netns", "/run/wireguard")
_libc = ctypes.CDLL(None, use_errno=True)


def is_allowed() -> bool:
    """Return whether we may create namespaces; root inside a container often may not."""
    capabilities = Path("/proc/self/status").read_text().partition("CapEff:")[2].split()[0]
    return bool(int(capabilities, 16) >> CAP_SYS_ADMIN & 1)


def contain(runs: Path = RUNS) -> None:
    """Fork into new namespaces, and return only in the innermost process. Raises OSError."""
    run = runs / str(os.getpid())
    sys.stdout.flush()
    sys.stderr.flush()
    _checked(_libc.unshare(CLONE_NEWNS | CLONE_NEWPID | CLONE_NEWNET), "unshare")
    first = os.fork()
    if first:
        signal.signal(signal.SIGINT, signal.SIG_IGN)  # A terminal sends it to the whole group.
        signal.signal(signal.SIGTERM, lambda *_: os.kill(first, signal.SIGTERM))
        code = _exit_code(os.waitpid(first, 0)[1])
        run.unlink(missing_ok=True)
        os._exit(code)
    _checked(_libc.prctl(PR_SET_PDEATHSIG, signal.SIGKILL), "prctl")
    _lock(run)
    tests = os.fork()
    if tests:
        signal.signal(signal.SIGINT, signal.SIG_IGN)
        signal.signal(signal.SIGTERM, lambda *_: os.kill(tests, signal.SIGTERM))
        os._exit(_reap_until(tests))
    _furnish()


def _furnish() -> None:
    """Mount a new /proc and empty run directories, and bring loopback up."""
    _checked(_libc.mount(b"none", b"/", None, MS_REC | MS_PRIVATE, None), "mount /")
    _checked(_libc.mount(b"proc", b"/proc", b"proc", 0, None), "mount /proc")
    for directory in PRIVATE:
        Path(directory).mkdir(parents=True, exist_ok=True)
        _checked(_libc.mount(b"tmpfs", directory.encode(), b"tmpfs", 0, None), f"mount {directory}")
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)


def _reap_until(wanted: int) -> int:
    """Reap all processes, orphans too, until ``wanted`` ends; return its exit code."""
    while True:
        pid, status = os.wait()
        if pid == wanted:
            return _exit_code(status)


def _exit_code(status: int) -> int:
    code = os.waitstatus_to_exitcode(status)
    return code if code >= 0 else 128 - code


def _checked(result: int, what: str) -> None:
    if result:
        code = ctypes.get_errno()
        raise OSError(code, f"{what}: {os.strerror(code)}")


def _lock(run: Path) -> None:
    """Lock the run's file until this process ends. Process 1 ends after all others."""
    run.parent.mkdir(parents=True, exist_ok=True)
    fcntl.lockf(os.open(run, os.O_CREAT | os.O_WRONLY | os.O_CLOEXEC), fcntl.LOCK_EX)


def _holder(run: Path) -> int:
    """Return the pid that has locked a run's file; 0 if it is unlocked or missing."""
    layout = "hhqqi4x"  # struct flock of fcntl(2)
    asked = struct.pack(layout, fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
    try:
        with run.open("r+b") as file:
            kind, *_, pid = struct.unpack(layout, fcntl.fcntl(file, fcntl.F_GETLK, asked))
    except FileNotFoundError:
        return 0
    return 0 if kind == fcntl.F_UNLCK else int(pid)


def end_all(runs: Path = RUNS) -> int:
    """Kill all active runs, wait until they are gone, and return their number."""
    left = {run: pid for run in sorted(runs.glob("*")) if (pid := _holder(run))}
    for run, pid in left.items():
        os.kill(pid, signal.SIGKILL)
        while _holder(run):
            time.sleep(0.01)
    for run in runs.glob("*"):
        run.unlink(missing_ok=True)
    return len(left)


if __name__ == "__main__":
    sys.stdout.write(f"test runs ended: {end_all()}\n")

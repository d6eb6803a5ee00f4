"""Raise the scheduling priority of processes, so that other load does not distort measurements.

Give all processes that a benchmark compares the same priority.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from wgmap_chaos.lab.inventory import Inventory
from wgmap_chaos.lab.observation import wireguard_pids

NICE = -15


def of_lab(lab: Inventory) -> list[int]:
    """Return the processes of a lab."""
    pids = [pid for host in lab.members for pid in (*host.pids.values(), *host.wireguard.values())]
    pids += [member.pid for member in lab.etcd]
    pids += wireguard_pids(device.interface for device in lab.devices)
    pids += wireguard_pids(filter(None, (agent.gateway_interface for agent in lab.agents)))
    return [pid for pid in pids if pid is not None]


def run_delay_s(pid: int) -> float:
    """Return how long a process's main thread has waited for a CPU, or 0 if that is unknown.

    See "Scheduler Statistics" in the kernel's documentation.
    """
    with suppress(OSError):
        _, delay_ns, _ = Path(f"/proc/{pid}/schedstat").read_text().split()
        return int(delay_ns) / 1e9
    return 0.0


def run_first(pids: Iterable[int]) -> None:
    """Give processes and their future children real-time priority (SCHED_RR in sched(7)).

    Use this only for processes that run in short bursts, and never saturate a CPU.
    """
    for pid in pids:
        for thread in Path(f"/proc/{pid}/task").iterdir():
            os.sched_setscheduler(int(thread.name), os.SCHED_RR, os.sched_param(1))


def favour(pids: Iterable[int], nice: int = 0) -> None:
    """Set the nice value of processes to NICE + ``nice``; skip those that have exited."""
    for pid in pids:
        with suppress(FileNotFoundError, ProcessLookupError):
            for thread in Path(f"/proc/{pid}/task").iterdir():
                os.setpriority(os.PRIO_PROCESS, int(thread.name), NICE + nice)
        set_session_nice(pid, NICE)


def set_session_nice(pid: int, nice: int) -> None:
    """Set the weight of a process's session, if the kernel shares the CPU by session.

    See "The autogroup feature" in sched(7). Nothing happens if the process has exited, or in a
    container that may not raise priorities.
    """
    with suppress(OSError):
        Path(f"/proc/{pid}/autogroup").write_text(f"{nice}")

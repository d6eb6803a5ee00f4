"""Monitor the processes of a lab for exits, resource usage and tracebacks."""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress

import psutil

from wgmap.clock import now
from wgmap.net.buffers import enlarge_udp_buffers
from wgmap.net.udp import RECEIVE_BUFFER_BYTES
from wgmap_chaos.faults.fault import WIREGUARD
from wgmap_chaos.history.records import Logged, Record, Sample, Vanished
from wgmap_chaos.lab import observation, priority, removal
from wgmap_chaos.lab.lab import Lab

POLL_INTERVAL_S = 1.0
POLLS_PER_SAMPLE = 5
_ERROR_MARKERS = ("Traceback (most recent call last)", "was never retrieved", "ResourceWarning")
_MAX_LOGGED = 20  # tracebacks from one log


class Watch:
    """Polls all processes, and records exits and samples of their resource usage.

    It sees each start, and so it also gives wireguard-go the socket buffers that
    docs/deploy/requirements.md asks for.
    """

    def __init__(self, lab: Lab, record: Callable[[Record], None]) -> None:
        self._lab = lab
        self._record = record
        self._seen: dict[tuple[str, str], tuple[int, float]] = {}  # process -> pid, last seen

    async def run(self) -> None:
        """Poll the lab's processes and record exits and resource usage, until cancelled."""
        number = 0
        while True:
            pids = dict(self._processes())
            self._compare(pids)
            self._equip(pids)
            if number % POLLS_PER_SAMPLE == 0:
                self._sample(pids)
            number += 1
            await asyncio.sleep(POLL_INTERVAL_S)

    def _processes(self) -> Iterator[tuple[tuple[str, str], int]]:
        for server in self._lab.file.servers:
            for role, pid in observation.server_pids(server.netns, server.state_dir).items():
                if pid is not None:
                    yield (server.name, role), pid
        for agent in self._lab.file.agents:
            pid = agent.pids["agent"]
            if pid is not None and removal.alive(pid):
                yield (agent.name, "agent"), pid
        for name, interfaces in self._interfaces():
            for interface in interfaces:
                if (pid := observation.wireguard_pid(interface)) is not None:
                    yield (name, f"{WIREGUARD} {interface.rpartition('-')[2]}"), pid

    def _interfaces(self) -> Iterator[tuple[str, tuple[str, ...]]]:
        for server in self._lab.file.servers:
            yield server.name, (server.control_interface, server.mesh_interface)
        for agent in self._lab.file.agents:
            yield agent.name, agent.interfaces

    def _compare(self, pids: dict[tuple[str, str], int]) -> None:
        time = now()
        for process, (pid, seen) in list(self._seen.items()):
            if pids.get(process) != pid:
                host, role = process
                self._record(Vanished(host=host, role=role, pid=pid, seen=seen, missed=time))
                del self._seen[process]
        self._seen.update({process: (pid, time) for process, pid in pids.items()})

    def _equip(self, pids: dict[tuple[str, str], int]) -> None:
        for (_, role), pid in pids.items():
            if role == f"{WIREGUARD} ctl":
                # This stands for net.core.rmem_default, which a namespace cannot have for itself.
                with suppress(OSError):
                    enlarge_udp_buffers(pid, RECEIVE_BUFFER_BYTES)

    def _sample(self, pids: dict[tuple[str, str], int]) -> None:
        time = now()
        for (host, role), pid in pids.items():
            with suppress(psutil.Error):
                process = psutil.Process(pid)
                sample = Sample(
                    at=time,
                    host=host,
                    role=role,
                    pid=pid,
                    rss_mb=process.memory_info().rss / 1e6,
                    fds=process.num_fds(),
                    run_delay_s=priority.run_delay_s(pid),
                )
                self._record(sample)


def find_tracebacks(lab: Lab) -> Iterator[Logged]:
    """Yield every traceback in the daemons' logs, with its last line."""
    logs = lab.paths.logs
    for path in sorted(logs.glob("*.log")):
        lines = path.read_text(errors="replace").splitlines()
        for number in [index for index, line in enumerate(lines) if _is_error(line)][:_MAX_LOGGED]:
            yield Logged(host=path.stem, text=_summarize_traceback(lines, number))


def _is_error(line: str) -> bool:
    return any(marker in line for marker in _ERROR_MARKERS)


def _summarize_traceback(lines: list[str], number: int) -> str:
    """Join the first line of a traceback with its last, which names the exception."""
    for line in lines[number + 1 :]:
        if line and not line.startswith(" "):
            return f"{lines[number].strip()} ... {line.strip()}"[:300]
    return lines[number].strip()

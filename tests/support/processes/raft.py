"""Raft servers as real processes, which tests can kill, pause or give a failing disk."""

import asyncio
import contextlib
import json
import os
import signal
import sys
from pathlib import Path
from typing import Any, Self

from support.builders.raft_cluster import loopback_members
from support.waiting import TIMEOUT_S, eventually

TESTS = Path(__file__).resolve().parents[2]


class ServerProcess:
    """One server process. ``start`` takes a command prefix, such as strace."""

    def __init__(self, name: str, base: Path, members: str, settings: str) -> None:
        self.name = name
        self.state_dir = base / name
        self.state_dir.mkdir(exist_ok=True)
        self._arguments = (name, str(self.state_dir), members, settings)
        self._process: asyncio.subprocess.Process | None = None
        self._waiting: dict[int, asyncio.Future[dict[str, Any]]] = {}
        self._reading: asyncio.Task[None] | None = None
        self._last_id = 0

    async def start(self, *prefix: str) -> None:
        command = (*prefix, sys.executable, "-m", "support.processes.raft_server", *self._arguments)
        self._process = await asyncio.create_subprocess_exec(
            *command,
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            limit=1 << 24,
            env={**os.environ, "PYTHONPATH": str(TESTS)},
        )
        self._reading = asyncio.create_task(self._read(self._process))

    async def _read(self, process: asyncio.subprocess.Process) -> None:
        if process.stdout is None:
            raise AssertionError
        while line := await process.stdout.readline():
            reply = json.loads(line)
            future = self._waiting.pop(reply["id"], None)
            if future is not None and not future.done():
                future.set_result(reply)
        for future in self._waiting.values():
            if not future.done():
                future.set_exception(ConnectionError("the process ended"))
        self._waiting.clear()

    @property
    def running(self) -> bool:
        return self._process is not None

    async def call(self, op: str, timeout_s: float = TIMEOUT_S, **fields: Any) -> dict[str, Any]:
        """Send a request and return the reply; raises ConnectionError or TimeoutError."""
        process = self._process
        if process is None or process.stdin is None or self._reading is None:
            raise ConnectionError(self.name)
        if self._reading.done():
            raise ConnectionError(f"{self.name} has ended")
        self._last_id += 1
        future: asyncio.Future[dict[str, Any]] = asyncio.get_running_loop().create_future()
        self._waiting[self._last_id] = future
        process.stdin.write(json.dumps({"id": self._last_id, "op": op, **fields}).encode() + b"\n")
        return await asyncio.wait_for(future, timeout_s)

    async def tell(self) -> dict[str, Any]:
        """Return the server's status and statistics, or the error and its exit code."""
        try:
            return {**await self.call("status", 1.0), **await self.call("stats", 1.0)}
        except (ConnectionError, TimeoutError) as error:
            code = self._process.returncode if self._process is not None else None
            return {"server": self.name, "failed": repr(error), "exit_code": code}

    def signal(self, number: signal.Signals) -> None:
        if self._process is not None:
            self._process.send_signal(number)

    async def kill(self) -> None:
        if self._process is not None:
            with contextlib.suppress(ProcessLookupError):
                self._process.kill()
            await self.wait()

    async def wait(self, timeout_s: float = TIMEOUT_S) -> tuple[int, str]:
        """Wait for the process to exit; return its exit code and standard error."""
        process = self._process
        if process is None or process.stderr is None or self._reading is None:
            raise AssertionError("not started")
        answers = await asyncio.wait_for(process.stderr.read(), timeout_s)
        code = await asyncio.wait_for(process.wait(), timeout_s)
        await self._reading
        if process.stdin is not None:
            process.stdin.close()
        self._process = None
        return code, answers.decode()


class ProcessCluster:
    """``count`` server processes on loopback, and the commands that they acknowledged."""

    def __init__(self, base: Path, count: int, **settings: object) -> None:
        members = loopback_members(count)
        self.members = members
        packed = json.dumps([[member.name, member.address] for member in members])
        self.servers = [
            ServerProcess(member.name, base, packed, json.dumps(settings)) for member in members
        ]
        self.acknowledged: list[str] = []
        self.sequence = 0

    async def __aenter__(self) -> Self:
        try:
            for server in self.servers:
                await server.start()
            await self.ready()
        except BaseException:
            await self.end()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.end()

    async def end(self) -> None:
        """Kill all running servers."""
        for server in self.servers:
            if server.running:
                await server.kill()

    async def leader(self) -> ServerProcess:
        """Wait until all running servers follow the same running leader, and return it."""
        reports: list[dict[str, Any]] = []

        async def common_leader() -> ServerProcess | None:
            running = {server.name: server for server in self.servers if server.running}
            reports[:] = [await server.tell() for server in running.values()]
            names = {report.get("leader", "") for report in reports}
            return running.get(names.pop()) if len(names) == 1 else None

        return await eventually(common_leader, lambda: f"a common leader: {reports}")

    async def ready(self) -> None:
        await self.leader()

    async def write(self, server: ServerProcess) -> str:
        """Propose a new command, record it if it is acknowledged, and return the outcome."""
        self.sequence += 1
        command = f"{self.sequence}:{server.name}"
        try:
            reply = await server.call("propose", 10.0, command=command)
        except (ConnectionError, TimeoutError):
            return "unknown"
        if reply["outcome"] == "applied":
            self.acknowledged.append(command)
        return str(reply["outcome"])

    async def write_until(self, stop: asyncio.Event, server: ServerProcess) -> None:
        while not stop.is_set():
            if not server.running or await self.write(server) != "applied":
                await asyncio.sleep(0.02)

    async def require_nothing_lost(self) -> None:
        """Assert that all running servers have the same commands, and every acknowledged one."""
        leader = await self.leader()
        await self.write(leader)
        states: list[list[str]] = []

        async def fetch() -> bool:
            states[:] = [(await s.call("dump"))["commands"] for s in self.servers if s.running]
            return all(state == states[0] for state in states)

        await eventually(fetch, "all servers have the same commands")
        missing = set(self.acknowledged) - set(states[0])
        if missing:
            raise AssertionError(f"lost: {sorted(missing)[:5]} of {len(self.acknowledged)}")

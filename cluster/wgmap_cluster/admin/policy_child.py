"""Runs each of the ``policy_jobs`` in a child process with CPU and memory limits.

The cost of a policy is unknown until it is evaluated. A thread could not be killed, and would hold
the GIL. At most two children run: one for the operators, one for the tenants. Each of the two has a
fork server, because to start Python would take 50 times as long as a small job.
"""

import asyncio
import os
import signal
import socket
import subprocess
import sys
import weakref
from collections import defaultdict
from contextlib import nullcontext, suppress
from typing import TypeVar

import msgspec

from wgmap.errors import ConfigError, UnavailableError, describe_os_error
from wgmap.identifiers import TenantId
from wgmap_cluster.admin import policy_jobs
from wgmap_cluster.admin.metering import CpuMeter
from wgmap_cluster.admin.policy_jobs import LENGTH_BYTES, Allowance, Explain, Job, JobResult

# On a busy machine, a tenant's child gives way to the admin process and the operators' child.
TENANT_ALLOWANCE = Allowance(cpu_time_s=3.0, memory_bytes=128 << 20, nice=5)
OPERATOR_ALLOWANCE = Allowance(cpu_time_s=60.0, memory_bytes=512 << 20)
IDLE_S = 60.0  # Then a fork server ends, and frees its 20 MB.
READ_BYTES = 1 << 18
Result = TypeVar("Result")


class PolicyChildren:
    """Starts the child processes from a fair queue, and charges their CPU time to the tenants."""

    def __init__(self, meter: CpuMeter) -> None:
        self._meter = meter
        self._queues = defaultdict[TenantId | None, asyncio.Lock](asyncio.Lock)
        self._fair_queue = asyncio.Lock()
        self._questions = asyncio.Lock()  # of operators; a change waits for at most one of them
        self._for_operators = ForkServer()
        self._for_tenants = ForkServer()

    async def run(self, tenant: TenantId | None, job: Job, result_type: type[Result]) -> Result:
        """Return the result of a job. ``tenant`` is None for an operator of the cluster.

        Raises ConfigError for an invalid or too costly policy, and UnavailableError.
        """
        # In the request's own task, a tenant over its CPU quota would block the queue while paused.
        answer = await asyncio.create_task(self._run_queued(tenant, job))
        if answer.error:
            raise ConfigError(answer.error)
        return msgspec.msgpack.decode(answer.result, type=result_type)

    async def _run_queued(self, tenant: TenantId | None, job: Job) -> JobResult:
        is_question = tenant is None and isinstance(job, Explain)
        async with self._questions if is_question else nullcontext(), self._queues[tenant]:
            if tenant is None:
                return await self._for_operators.run(job, OPERATOR_ALLOWANCE)
            await asyncio.sleep(self._meter.debt_s(tenant))
            used_s = TENANT_ALLOWANCE.cpu_time_s  # the cost of a child that gives no answer
            try:
                async with self._fair_queue:
                    answer = await self._for_tenants.run(job, TENANT_ALLOWANCE)
                used_s = answer.used_s
            finally:
                self._meter.charge(tenant, used_s)
            return answer


class ForkServer:
    """A process that runs one job at a time in a child. It starts with the first job."""

    def __init__(self) -> None:
        self._running: _Running | None = None
        self._idle_timer: asyncio.TimerHandle | None = None

    async def run(self, job: Job, allowance: Allowance) -> JobResult:
        """Run a job in a new process. Raises ConfigError at a limit, and UnavailableError."""
        if self._idle_timer is not None:
            self._idle_timer.cancel()
        if self._running is None or self._running.process.poll() is not None:
            self.stop()
            self._running = _Running()
        running = self._running
        try:
            output = await running.exchange(policy_jobs.frame((job, allowance)))
        except ConnectionError as error:
            code = running.process.wait()  # It has closed its socket by ending.
            self.stop()
            raise _failure(code, allowance) from error
        except BaseException:
            self.stop()
            raise
        self._idle_timer = asyncio.get_running_loop().call_later(IDLE_S, self.stop)
        return msgspec.msgpack.decode(output, type=JobResult)

    def stop(self) -> None:
        """End the process and its child, if they run."""
        if self._running is not None:
            self._running.end()
            self._running = None


class _Running:
    """A fork server's process, and the socket that is its standard input and output."""

    def __init__(self) -> None:
        self._socket, theirs = socket.socketpair()
        command = sys.executable, "-P", "-m", policy_jobs.__name__
        try:
            with theirs:
                self.process = subprocess.Popen(  # noqa: S603  # our own module
                    command, stdin=theirs.fileno(), stdout=theirs.fileno(), process_group=0
                )
        except OSError as error:
            self._socket.close()
            detail = f"no process can be started for the policy ({describe_os_error(error)})"
            raise UnavailableError(f"not done: {detail}; try again") from error
        self._socket.setblocking(False)
        self.end = weakref.finalize(self, _kill, self.process, self._socket)

    async def exchange(self, request: bytes) -> bytes:
        """Send a job, and return its result. Raises ConnectionError if the process ends."""
        await asyncio.get_running_loop().sock_sendall(self._socket, request)
        return await self._read(int.from_bytes(await self._read(LENGTH_BYTES)))

    async def _read(self, size: int) -> bytes:
        data = bytearray()
        while len(data) < size:
            wanted = min(size - len(data), READ_BYTES)
            if not (chunk := await asyncio.get_running_loop().sock_recv(self._socket, wanted)):
                raise ConnectionResetError
            data += chunk
        return bytes(data)


def _kill(process: subprocess.Popen[bytes], connection: socket.socket) -> None:
    connection.close()
    if process.returncode is None:  # Otherwise its ID may be another process's by now.
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


def _failure(code: int, allowance: Allowance) -> ConfigError | UnavailableError:
    if code == policy_jobs.AT_A_LIMIT:
        return ConfigError(
            f"the policy takes more than {allowance.cpu_time_s:g} s or"
            f" {allowance.memory_bytes >> 20} MB to evaluate; use fewer or simpler rules and tests"
        )
    detail = f"the policy's process ended with {code}; see this server's journal"
    return UnavailableError(f"not done: {detail}")

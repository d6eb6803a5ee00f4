"""Runs each of the ``policy_jobs`` in a child process with CPU and memory limits.

The cost of a policy is unknown until it is evaluated. A thread could not be killed, and would hold
the GIL. At most two children run: one for the operators, one for the tenants.
"""

import asyncio
import sys
from asyncio.subprocess import PIPE
from collections import defaultdict
from contextlib import suppress
from typing import TypeVar

import msgspec

from wgmap.errors import ConfigError, UnavailableError, describe_os_error
from wgmap.identifiers import TenantId
from wgmap_cluster.admin import policy_jobs
from wgmap_cluster.admin.metering import CpuMeter
from wgmap_cluster.admin.policy_jobs import Allowance, Job, JobResult

# On a busy machine, a tenant's child gives way to the admin process and the operators' child.
TENANT_ALLOWANCE = Allowance(cpu_time_s=3.0, memory_bytes=128 << 20, nice=5)
OPERATOR_ALLOWANCE = Allowance(cpu_time_s=60.0, memory_bytes=512 << 20)
Result = TypeVar("Result")


class PolicyChildren:
    """Starts the child processes from a fair queue, and charges their CPU time to the tenants."""

    def __init__(self, meter: CpuMeter) -> None:
        self._meter = meter
        self._queues = defaultdict[TenantId | None, asyncio.Lock](asyncio.Lock)
        self._fair_queue = asyncio.Lock()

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
        async with self._queues[tenant]:
            if tenant is None:
                return await run_child(job, OPERATOR_ALLOWANCE)
            await asyncio.sleep(self._meter.debt_s(tenant))
            used_s = TENANT_ALLOWANCE.cpu_time_s  # the cost of a child that gives no answer
            try:
                async with self._fair_queue:
                    answer = await run_child(job, TENANT_ALLOWANCE)
                used_s = answer.used_s
            finally:
                self._meter.charge(tenant, used_s)
            return answer


async def run_child(job: Job, allowance: Allowance) -> JobResult:
    """Run one job in a new process. Raises ConfigError at a limit, and UnavailableError."""
    command = sys.executable, "-P", "-m", policy_jobs.__name__
    try:
        child = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE)
    except OSError as error:
        detail = f"no process can be started for the policy ({describe_os_error(error)}); try again"
        raise UnavailableError(f"not done: {detail}") from error
    try:
        output, _ = await child.communicate(msgspec.msgpack.encode((job, allowance)))
    finally:
        with suppress(ProcessLookupError):
            child.kill()
        await child.wait()
    if child.returncode in policy_jobs.EXITS_AT_A_LIMIT:
        raise ConfigError(
            f"the policy takes more than {allowance.cpu_time_s:g} s or"
            f" {allowance.memory_bytes >> 20} MB to evaluate; use fewer or simpler rules and tests"
        )
    if child.returncode:
        detail = f"the policy's process ended with {child.returncode}; see this server's journal"
        raise UnavailableError(f"not done: {detail}")
    return msgspec.msgpack.decode(output, type=JobResult)

"""Schedules the admin process's CPU time: operators first, tenants in a fair queue with quotas.

A *time slice* is the work of a request between two of its awaits. An operator's slices run at once.
A tenant's slices wait in a fair queue: tenants are served round-robin, however many requests each
has, the event loop runs between any two slices, and a tenant over its CPU quota is paused.

So a handler that tenants may call must keep its time slices short, start tasks only with
``gather``, and start no thread. Work that cannot be cut into short slices belongs in
``policy_child``.
"""

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Generator
from contextlib import AbstractContextManager
from contextvars import ContextVar
from functools import partial
from types import coroutine
from typing import Any, TypeVar

from wgmap.clock import now
from wgmap.identifiers import TenantId
from wgmap_cluster.runtime.rate_limit import CpuBudget, cpu_rate

# The CPU quota for all requests of one tenant. One request for a long list can cost as much as
# a thousand others.
TENANT_CPU = cpu_rate(share=0.25, burst_s=5.0)
# The CPU quota of all tenants together. With so short a burst, a pause follows each long time
# slice, during which an operator's request can run to its end.
TOTAL_CPU = cpu_rate(share=0.5, burst_s=0.005)
Result = TypeVar("Result")
# Runs further work as a part of the current request.
_RUN: ContextVar[Callable[[Awaitable[None]], Awaitable[None]]] = ContextVar(
    "run", default=lambda work: work
)


class CpuMeter:
    """The tenants' CPU quotas, and the fair queue for their time slices."""

    def __init__(self) -> None:
        self._budget = CpuBudget(TENANT_CPU)
        self._total = CpuBudget(TOTAL_CPU)
        # A lock serves its waiters in order. Each tenant has at most one slice in the fair queue.
        self._queues = defaultdict[TenantId, asyncio.Lock](asyncio.Lock)
        self._fair_queue = asyncio.Lock()

    def debt_s(self, tenant: TenantId) -> float:
        """Return the seconds until a tenant is within its CPU quota again."""
        return self._budget.debt_s(tenant, now())

    def measure(self, tenant: TenantId) -> AbstractContextManager[None]:
        """Charge a tenant for the CPU time of a ``with`` block, which must not await."""
        return self._budget.measure(tenant, now())

    def charge(self, tenant: TenantId, used_s: float) -> None:
        """Charge a tenant for CPU time that was measured elsewhere, as in a child process."""
        self._budget.charge_s(tenant, now(), used_s)

    async def run(self, tenant: TenantId, work: Awaitable[Result]) -> Result:
        """Await ``work`` in a tenant's time slices, and charge the tenant for the CPU time."""
        token = _RUN.set(partial(self.run, tenant))
        try:
            return await self._run_in_slices(tenant, work)
        finally:
            _RUN.reset(token)

    @coroutine
    def _run_in_slices(
        self, tenant: TenantId, work: Awaitable[Result]
    ) -> Generator[Any, None, Result]:
        slices = work.__await__()
        awaited = None
        while True:
            try:
                yield awaited
                yield from self._wait_for_slice(tenant).__await__()
            except BaseException as error:  # noqa: BLE001  # A cancellation belongs to the work.
                resume = partial(slices.throw, error)
            else:
                resume = partial(slices.send, None)
            try:
                with self.measure(tenant), self._total.measure(None, now()):
                    awaited = resume()
            except StopIteration as end:
                result: Result = end.value
                return result

    async def _wait_for_slice(self, tenant: TenantId) -> None:
        """Wait for a tenant's next time slice. The next waiter wakes once that slice is charged."""
        async with self._queues[tenant]:
            await asyncio.sleep(self.debt_s(tenant))
            async with self._fair_queue:
                await asyncio.sleep(self._total.debt_s(None, now()))


async def gather(*jobs: Awaitable[None]) -> None:
    """Run jobs concurrently as a part of the current request. The first error ends them all."""
    tasks = [asyncio.ensure_future(_RUN.get()(job)) for job in jobs]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()

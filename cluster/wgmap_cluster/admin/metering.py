"""Shares the admin process's time between the cluster's operators and the tenants.

A *step* is the work of a request between two of its waits. An operator's steps run at once. A
tenant's steps wait for a turn: tenants alternate, however many requests each has, the event loop
runs between any two turns, and a tenant in debt gets none.

So a handler that tenants may call must keep its steps short, start tasks only with ``gather``, and
start no thread. Work that cannot be cut into short steps belongs in ``policy_child``.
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
from wgmap_cluster.rate_limit import ProcessorBudget

# The part of a processor, and the burst in seconds, for all requests of one tenant. One request for
# a long list can cost as much as a thousand others.
TENANT_PROCESSOR = (0.25, 5.0)
# Likewise for the steps of all tenants. With so short a burst, a pause follows each long step, in
# which an operator's request can take all its steps.
TOTAL_PROCESSOR = (0.5, 0.005)
Result = TypeVar("Result")
# Runs further work as a part of the current request.
_RUN: ContextVar[Callable[[Awaitable[None]], Awaitable[None]]] = ContextVar(
    "run", default=lambda work: work
)


class Meter:
    """The tenants' budgets of processor time, and their turns."""

    def __init__(self) -> None:
        self._budget = ProcessorBudget(*TENANT_PROCESSOR)
        self._total = ProcessorBudget(*TOTAL_PROCESSOR)
        # A lock serves its waiters in order. Only one step of each tenant waits for the turn.
        self._queues = defaultdict[int, asyncio.Lock](asyncio.Lock)
        self._turn = asyncio.Lock()

    def debt_s(self, tenant: int) -> float:
        """Return the seconds until a tenant may cause work again."""
        return self._budget.debt_s(tenant, now())

    def measure(self, tenant: int) -> AbstractContextManager[None]:
        """Charge a tenant for a block, which must not wait."""
        return self._budget.measure(tenant, now())

    def charge(self, tenant: int, used_s: float) -> None:
        """Charge a tenant for the processor time of another process."""
        self._budget.charge_s(tenant, now(), used_s)

    async def run(self, tenant: int, work: Awaitable[Result]) -> Result:
        """Await ``work`` in a tenant's turns, and at its cost."""
        token = _RUN.set(partial(self.run, tenant))
        try:
            return await self._take_steps(tenant, work)
        finally:
            _RUN.reset(token)

    @coroutine
    def _take_steps(self, tenant: int, work: Awaitable[Result]) -> Generator[Any, None, Result]:
        steps = work.__await__()
        awaited = None
        while True:
            try:
                yield awaited
                yield from self._wait_for_turn(tenant).__await__()
            except BaseException as error:  # noqa: BLE001  # A cancellation belongs to the work.
                resume = partial(steps.throw, error)
            else:
                resume = partial(steps.send, None)
            try:
                with self.measure(tenant), self._total.measure(None, now()):
                    awaited = resume()
            except StopIteration as end:
                result: Result = end.value
                return result

    async def _wait_for_turn(self, tenant: int) -> None:
        """Return when a step may run. The next waiter wakes only after that step is charged."""
        async with self._queues[tenant]:
            await asyncio.sleep(self.debt_s(tenant))
            async with self._turn:
                await asyncio.sleep(self._total.debt_s(None, now()))


async def gather(*jobs: Awaitable[None]) -> None:
    """Run jobs concurrently as a part of the current request. The first error ends them all."""
    tasks = [asyncio.ensure_future(_RUN.get()(job)) for job in jobs]
    try:
        await asyncio.gather(*tasks)
    finally:
        for task in tasks:
            task.cancel()

"""Keeps the machine's nftables table as the core wants it, without blocking the event loop."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from math import inf
from typing import TypeVar

from wgmap.clock import now
from wgmap_agent.host import forwarding
from wgmap_agent.shared_gateway.core import Core, RuleChanges
from wgmap_agent.shared_gateway.machine_rules import Machine, Tenant
from wgmap_agent.shared_gateway.machine_table import MachineTable, NotesByLink
from wgmap_agent.shared_gateway.usage import Counters, GatewayUsage

Result = TypeVar("Result")


class TableRunner:
    """Does all work on the table in one thread. Its methods raise NetworkError.

    So the usage gets samples and last counters in the order in which they were read.

    Attributes:
        machine: The machine's addresses. Nothing is written until they are known.
        has_tenants: Whether the table has been given all tenants once.
        repaired_at: The time at which the last successful ``repair`` began.
    """

    def __init__(self, table: MachineTable, core: Core, usage: GatewayUsage) -> None:
        self.machine: Machine | None = None
        self.has_tenants = False
        self.repaired_at = -inf
        self._table = table
        self._core = core
        self._usage = usage
        self._thread = ThreadPoolExecutor(1)
        self._changes: RuleChanges = {}  # by slot, until they have succeeded

    async def change(self) -> None:
        """Write the changes that the core wants, and tell it so."""
        if self.machine is None:
            return
        self._changes |= self._core.rule_changes()
        rules = {
            slot: Tenant(tenant.id, slot, tenant.has_exit) if tenant else None
            for slot, tenant in self._changes.items()
        }
        if not self.has_tenants:
            await self._write(self._table.fit, self.machine, list(filter(None, rules.values())))
            forwarding.enable({4}, None)
            self.has_tenants = True
        elif rules:
            await self._write(self._table.change, rules)
        self._core.on_rules(now(), self._changes)
        self._changes = {}

    async def repair(self) -> None:
        """Undo other programs' changes, and follow the machine's addresses and networks."""
        if self.has_tenants:
            started_at = now()
            self.repaired_at = -inf
            await self._write(self._table.repair, self.machine)
            forwarding.enable({4}, None)
            self.repaired_at = started_at

    async def sample(self) -> None:
        """Give the present values of all counters to the usage."""
        sample = await self._start(self._table.read_counters)
        self._usage.on_sample(now(), sample)

    async def read_quota_notes(self) -> NotesByLink:
        """Return a note for tenants whose new connections a quota has just dropped."""
        return await self._start(self._table.read_quota_notes)

    async def _write(self, write: Callable[..., Counters], *arguments: object) -> None:
        loop = asyncio.get_running_loop()

        def write_and_count() -> None:
            # The kernel no longer has these counters, so they must arrive even if the waiting task
            # is cancelled at the supervisor's stop.
            loop.call_soon_threadsafe(self._usage.on_removal, write(*arguments))

        await self._start(write_and_count)

    def _start(self, work: Callable[[], Result]) -> "asyncio.Future[Result]":
        return asyncio.get_running_loop().run_in_executor(self._thread, work)

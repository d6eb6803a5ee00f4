"""Carries out the jobs that ``core`` gives, on the slots and through the workers."""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from ipaddress import IPv4Address
from typing import NamedTuple, TypeVar

from wgmap.clock import now
from wgmap.daemon.log import Logger
from wgmap.errors import ConfigError, WgmapError
from wgmap.protocol.shared_gateways import ListedTenant
from wgmap.wg.keys import PrivateKey
from wgmap_agent.shared_gateway.supervisor import files
from wgmap_agent.shared_gateway.supervisor.config import SharedGatewayConfig
from wgmap_agent.shared_gateway.supervisor.core import Core, Job, Plan, Step, Version
from wgmap_agent.shared_gateway.supervisor.handoff import REFUSED, Handoffs
from wgmap_agent.shared_gateway.supervisor.slots import Slots
from wgmap_agent.shared_gateway.supervisor.worker_client import RELEASE, Workers

Result = TypeVar("Result")

log = Logger("tenants")


class Planner(NamedTuple):
    """The machine's part in the files of all tenants."""

    config: SharedGatewayConfig
    key: PrivateKey
    resolvers: tuple[IPv4Address, ...]
    handoffs: Handoffs

    def plan(self, tenant: ListedTenant) -> Plan:
        """Return a tenant's files and their version, or why its entry in the list is unusable."""
        seat = self.config.seat
        machine = files.MachineSettings(
            self.resolvers, self.config.enforced_max_age_hours, self.config.post_quantum
        )
        basis = f"{RELEASE}/{machine.digest()}"
        # Until the tenant is found to match its entry, it keeps no hand-off that it has.
        link = REFUSED if tenant.name in self.handoffs else ""
        handoff = None
        try:
            if self.handoffs:
                _, identity = files.find_member(tenant, seat)
                instance_id = identity.agent.instance_id
                link = "" if self.handoffs.entry_for(tenant, instance_id) is None else REFUSED
                handoff = self.handoffs.of(tenant, instance_id)
            link = handoff.digest if handoff else ""
            content = files.make_files(tenant, seat, self.key, machine, handoff)
            digests = files.digest(content), files.certified_digest(content)
        except ConfigError as error:
            refusal = str(error)
        except Exception as error:  # noqa: BLE001  # No tenant's entry may stop the others.
            refusal = f"its entry in the list cannot be read: {error!r}"
        else:
            version = Version(tenant.id, *digests, basis, link)
            return Plan(version, content, "", handoff, self.handoffs.disagreement(tenant))
        return Plan(Version(tenant.id, "", "", basis, link), {}, refusal, handoff)


class JobRunner:
    """Runs each of the core's jobs as a task, and tells the core how it has ended.

    Attributes:
        planner: It must be set before the core hears of the machine's settings.
    """

    def __init__(
        self, core: Core, slots: Slots, workers: Workers, on_end: Callable[[], None]
    ) -> None:
        """Make the threads. ``on_end`` is called whenever the core has heard of a job's end."""
        self.planner: Planner | None = None
        self._core = core
        self._slots = slots
        self._workers = workers
        self._on_end = on_end
        self._threads = ThreadPoolExecutor(core.max_threads)
        self._removing = asyncio.Lock()
        self._next_batch: set[int] = set()  # the slots that wait for their removal
        self._removed: set[int] = set()  # those that have gone with another slot's batch
        self._warnings: dict[tuple[int, Step], str] = {}  # the last reason, until the step succeeds

    async def run(self, job: Job) -> None:
        """Do a job. An error is a problem of its tenant alone."""
        if job.step is Step.PLAN:
            assert self.planner is not None
            plan = await self._in_thread(self.planner.plan, job.tenant)
            self._core.on_plan(now(), job, plan)
        elif job.step is Step.INSPECT:
            is_sound = await self._in_thread(self._inspect, job.slot)
            self._core.on_inspection(now(), job, is_sound=is_sound)
        elif job.step is Step.PROBE:
            assert job.plan is not None
            silence = await self._in_thread(self._slots.probe, job.slot, job.plan.handoff)
            self._warn_once(job, "a probe has failed", silence)
            self._core.on_probe(now(), job, silence)
        else:
            try:
                await self._change(job)
            except (WgmapError, OSError) as error:
                self._warn_once(job, "the work on a slot failed", str(error))
                self._core.on_failure(now(), job, str(error))
            else:
                self._warnings.pop((job.slot, job.step), None)
                self._core.on_done(now(), job)
        self._on_end()

    def _warn_once(self, job: Job, message: str, reason: str) -> None:
        """Log a reason unless it is empty or the last one: a broken link fails again and again."""
        if reason and reason != self._warnings.get((job.slot, job.step)):
            log.warning(message, slot=job.slot, reason=reason)
        self._warnings[job.slot, job.step] = reason

    async def _change(self, job: Job) -> None:
        if job.step in {Step.DISCONNECT, Step.EVICT}:
            await self._in_thread(self._slots.disconnect, job.slot)
            log.info(job.step.name.lower(), slot=job.slot)
        elif job.step is Step.SET_ROLE:
            await self._in_thread(partial(self._slots.set_role, job.slot, is_active=job.is_active))
        elif job.step is Step.SET_FALLBACKS:
            assert job.plan is not None
            await self._in_thread(self._slots.set_fallbacks, job.slot, job.plan.handoff)
        elif job.step is Step.ATTACH:
            assert job.plan is not None
            await self._in_thread(self._slots.attach, job.slot, job.plan.handoff)
            log.info("attached", slot=job.slot)
        elif job.step is Step.REMOVE:
            if job.worker:
                await self._workers.release(job.slot, job.worker)
            await self._remove(job.slot)
            log.info("removed", slot=job.slot)
        else:
            assert job.tenant is not None
            assert job.plan is not None
            assert job.worker is not None
            name = job.tenant.name
            log.info(job.step.name.lower(), tenant=name, slot=job.slot, worker=job.worker.name)
            if job.step is Step.CREATE:
                await self._in_thread(self._slots.create, job.slot, job.worker, job.plan.handoff)
                self._slots.mark(job.slot, job.plan.version._replace(digest=""))
            else:
                await self._in_thread(self._slots.write, job.slot, job.plan.files)
                self._slots.mark(job.slot, job.plan.version)
                self._workers.serve(job.slot, job.worker, name, job.plan.version.digest)

    async def _remove(self, slot: int) -> None:
        """Remove a slot with all others that wait, because a removal looks at every process."""
        self._next_batch.add(slot)
        async with self._removing:
            if slot in self._next_batch:
                batch, self._next_batch = self._next_batch, set()
                try:
                    await self._in_thread(self._slots.remove, batch)
                    self._removed |= batch
                except (WgmapError, OSError):
                    if len(batch) == 1:
                        raise
            if slot in self._removed:
                self._removed.remove(slot)
            else:  # Its batch has failed, perhaps because of another slot.
                await self._in_thread(self._slots.remove, [slot])

    def _inspect(self, slot: int) -> bool:
        """Return whether a slot can be kept. One that cannot be inspected now is kept."""
        try:
            version = self._slots.version(slot)
            if not version.tenant:
                log.warning("the slot is damaged, and will be replaced", slot=slot)
                return False
            if self._slots.has_too_many_neighbours(slot, has_handoff=bool(version.handoff)):
                log.warning("too many neighbours; the namespace will be replaced", slot=slot)
                return False
        except (WgmapError, OSError) as error:
            log.warning("cannot inspect a slot", slot=slot, reason=error)
        return True

    async def _in_thread(self, work: Callable[..., Result], *arguments: object) -> Result:
        return await asyncio.get_running_loop().run_in_executor(self._threads, work, *arguments)

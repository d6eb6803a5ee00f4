"""The core of a shared gateway's supervisor on a model of its machine, in simulated time."""

from collections import Counter
from collections.abc import Callable, Iterable, Mapping

from wgmap.protocol.shared_gateways import ListedTenant
from wgmap_agent.shared_gateway.placement import worker_of
from wgmap_agent.shared_gateway.supervisor.core import Core, Installed, Job, Plan, Step, Version
from wgmap_agent.shared_gateway.supervisor.handoff import Handoff
from wgmap_agent.shared_gateway.supervisor.overview import Overview

CORES = 4
REFUSED = "unusable"  # A tenant with this domain gets no files.


def tenant(slot: int, name: str = "", domain: str = "wgmap", signer: bytes = b"") -> ListedTenant:
    """Return an entry of the list. In the model, the domain stands for all that is in its files."""
    name = name or f"tenant{slot}"
    return ListedTenant(name, name, slot, "", "", False, (), domain, (), signer)


def plan_of(listed: ListedTenant, basis: str = "now", link: str = "") -> Plan:
    """Return a tenant's plan. ``link`` stands for the digest of its hand-off."""
    handoff = Handoff.model_construct(interface=f"vlan{listed.slot}") if link else None
    if listed.domain == REFUSED:
        return Plan(Version(listed.id, "", "", basis, link), {}, "its entry is unusable", handoff)
    version = Version(listed.id, listed.domain, listed.signer.hex(), basis, link)
    return Plan(version, {}, "", handoff)


def installed(count: int, tenants_per_worker: int = 100) -> dict[int, Installed]:
    """Return the slots that a former supervisor has left."""
    return {
        slot: Installed(
            plan_of(tenant(slot)).version,
            worker_of(slot, tenants_per_worker, is_alone=False),
        )
        for slot in range(count)
    }


class GatewayMachine:
    """A machine whose jobs end at once, unless ``is_held`` or ``fails`` says otherwise.

    Attributes:
        steps: The step and slot of each job that has begun.
        held: The jobs that have not ended. ``release`` ends them.
        serving: The slots whose agents run, with a link.
        rules: The ID of each slot's tenant in the machine's table.
        addressed: The slots whose hand-offs have their addresses.
        attached: The slots whose hand-offs have their links.
        unplugged: The slots whose interfaces the machine lacks.
        silent: The slots whose routers do not answer.
    """

    def __init__(
        self,
        slots: Mapping[int, Installed] | None = None,
        tenants_per_worker: int | None = 100,
        handoffs: Mapping[str, str] | None = None,
    ) -> None:
        """Start a supervisor. ``handoffs`` has the digest of each, by the tenant's name."""
        self.now = 0.0
        self._handoffs = handoffs or {}
        self.addressed: set[int] = set()
        self.core = Core(tenants_per_worker, cores=CORES, handed_off=self._handoffs)
        self.overview = Overview(self.core, "edge", 1)
        self.slots = dict(slots or {})
        self.links = set(self.slots)
        self.serving = set(self.slots)
        self.attached = {slot for slot, content in self.slots.items() if content.version.handoff}
        self.unplugged: set[int] = set()
        self.silent: set[int] = set()
        self.damaged: set[int] = set()
        self.rules: dict[int, str] = {}
        self.steps: list[tuple[Step, int]] = []
        self.held: list[Job] = []
        self.is_held: Callable[[Job], bool] = lambda _: False
        self.fails: Callable[[Job], bool] = lambda _: False
        self.answers: Callable[[int], bool] = lambda _: True  # whether a started agent does
        self.writes_rules = True
        self.fewest_serving = len(self.serving)
        self._workers = Counter(each.worker for each in self.slots.values())
        self.core.adopt(self.slots)
        for slot, content in self.slots.items():
            if content.worker:
                self.core.on_health(self.now, slot, "", ())
        self.core.on_settings(self.now)
        self.core.on_servers(do_answer=True)

    def give_list(self, tenants: Iterable[ListedTenant] = (), vacated: Iterable[int] = ()) -> None:
        """Give the core changes of the list, and let it act."""
        changes = dict.fromkeys(vacated) | {each.slot: each for each in tenants}
        self.core.on_list(self.now, changes)
        self.settle()

    def set_role(self, *, has_address: bool) -> None:
        self.core.on_role(self.now, has_address=has_address)
        self.settle()

    def set_interface(self, slot: int, *, exists: bool, has_event: bool = True) -> None:
        """Make or delete the operator's interface of a slot. The slot's link vanishes with it."""
        if exists:
            self.unplugged.discard(slot)
        else:
            self.unplugged.add(slot)
            self.attached.discard(slot)
            self.addressed.discard(slot)
        if has_event:
            self.core.on_interface(self.now, f"vlan{slot}")
            self.settle()

    def run(self, seconds: float) -> None:
        """Let time pass, with the supervisor's work of each second."""
        for _ in range(int(seconds)):
            self.now += 1
            self.settle()
            self.overview.report()
            self.overview.status([])

    def release(self) -> None:
        """End the held jobs, and hold no more."""
        self.is_held = lambda _: False
        while self.held:
            self._end(self.held.pop(0))
        self.settle()

    def settle(self) -> None:
        """Do jobs until the core has no more."""
        while True:
            jobs = self.core.jobs(self.now)
            changes = self.core.rule_changes() if self.writes_rules else {}
            if not jobs and not changes:
                return
            for slot, listed in changes.items():
                self.rules.pop(slot, None)
                if listed:
                    self.rules[slot] = listed.id
            self.core.on_rules(self.now, changes)
            for job in jobs:
                self.steps.append((job.step, job.slot))
                if self.is_held(job):
                    self.held.append(job)
                else:
                    self._end(job)

    def begun(self, *steps: Step) -> list[int]:
        """Return the slots of the jobs with these steps that have begun, in their order."""
        return [slot for step, slot in self.steps if step in steps]

    def problems(self) -> dict[int, str]:
        """Return the problems in the status, by slot."""
        return {
            each.slot: each.problem for each in self.overview.status([]).tenants if each.problem
        }

    def _end(self, job: Job) -> None:
        if job.step is Step.PLAN:
            assert job.tenant is not None
            link = self._handoffs.get(job.tenant.name, "")
            self.core.on_plan(self.now, job, plan_of(job.tenant, link=link))
        elif job.step is Step.INSPECT:
            self.core.on_inspection(self.now, job, is_sound=job.slot not in self.damaged)
        elif job.step is Step.PROBE:
            self.core.on_probe(self.now, job, "no router" if job.slot in self.silent else "")
        elif job.step is Step.ATTACH and job.slot in self.unplugged:
            self.core.on_failure(self.now, job, "no interface")
        elif job.step is Step.SET_ROLE and job.slot not in self.attached:
            self.core.on_failure(self.now, job, "no link")
        elif self.fails(job):
            self.core.on_failure(self.now, job, f"no memory for slot {job.slot}")
        else:
            self._change(job)
            self.core.on_done(self.now, job)
            if job.step is Step.START and self.answers(job.slot):
                self.core.on_health(self.now, job.slot, "", ())

    def _change(self, job: Job) -> None:
        if job.step in {Step.DISCONNECT, Step.EVICT}:
            self.links.discard(job.slot)
            self.serving.discard(job.slot)
            self.addressed.discard(job.slot)
            self.attached.discard(job.slot)
            self.fewest_serving = min(self.fewest_serving, len(self.serving))
        elif job.step in {Step.SET_FALLBACKS, Step.ATTACH}:
            assert job.slot in self.links
            assert job.plan is not None
            assert job.plan.version.handoff == self.slots[job.slot].version.handoff
            if job.step is Step.ATTACH:
                self.attached.add(job.slot)
        elif job.step is Step.SET_ROLE:
            assert job.slot in self.links
            assert self.slots[job.slot].version.handoff
            (self.addressed.add if job.is_active else self.addressed.discard)(job.slot)
        elif job.step is Step.REMOVE:
            assert job.slot not in self.links
            self.damaged.discard(job.slot)
            if removed := self.slots.pop(job.slot, None):
                self._workers[removed.worker] -= 1
        else:
            assert job.plan is not None
            if job.step is Step.CREATE:
                self._create(job)
            else:
                assert job.slot in self.links
                assert self.slots[job.slot].version.tenant == job.plan.version.tenant
                self.serving.add(job.slot)
            self.slots[job.slot] = Installed(job.plan.version, job.worker)

    def _create(self, job: Job) -> None:
        assert job.worker is not None
        assert job.slot not in self.slots
        if len(job.worker.slots) > 1 and not self._workers[job.worker]:
            for other in filter(None, +self._workers):
                shares_ids = len(other.slots) > 1 and set(other.slots) & set(job.worker.slots)
                assert not shares_ids, f"{job.worker} has user IDs of {other}"
        self._workers[job.worker] += 1
        self.links.add(job.slot)

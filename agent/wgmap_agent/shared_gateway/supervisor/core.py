"""Decides what a shared gateway's machine must do to each of its slots. It does no I/O.

The machine runs an agent for each tenant that the map servers list, in that tenant's slot. What is
wanted and what is installed are compared slot by slot, so a new tenant, a crash, an upgrade and a
wiped machine are one case. A slot is compared only after an event that concerns it, so the work
follows the changes and not the number of tenants. The comparison yields the slot's next ``Step``::

    empty --CREATE--> connected --DISCONNECT or EVICT--> disconnected --REMOVE--> empty
                       |     ^
                       +START+

A connected slot with a hand-off first gets SET_FALLBACKS, whether this supervisor has made it or
taken it over. It is also *tended*: after a failover or an event of the operator's interface, and
then periodically. It gets ATTACH if it lacks the link, and then SET_ROLE, whose failure shows that
the link is lost. PROBE asks the router meanwhile. Whatever fails there is the tenant's problem, but
the slot stays: its devices and hosts need no link to reach each other.

Each kind of step has a queue and a limit of its own. So 5,000 starts delay no suspension.

A slot is *outdated* if its tenant belongs in another worker. It serves on until it is evicted, and
only a few evicted tenants at a time are without a slot.

Start reading at ``Core._next_step``.
"""

from collections import OrderedDict
from collections.abc import Container, Mapping
from dataclasses import dataclass, field
from enum import Enum, auto
from math import ceil, inf
from typing import NamedTuple, TypeAlias

from wgmap.protocol.shared_gateways import HANDOFF_PROBLEM, SLOTS, ListedTenant
from wgmap_agent.core.problems import Note
from wgmap_agent.core.schedule import MAX_DOUBLINGS, Timers
from wgmap_agent.shared_gateway.placement import Worker, choose_worker_size, worker_of
from wgmap_agent.shared_gateway.supervisor.handoff import Handoff
from wgmap_agent.shared_gateway.supervisor.job_queue import JobQueue

STARTS_PER_WORKER = 4  # at a time. A worker has one core for Python, but a start also waits.
MIN_EVICTED = 4  # tenants that may be without a slot at a time; more with more cores
START_S = 15.0  # After this time, an agent that has not answered no longer delays the next start.
RETRY_S = 5.0  # between two starts of one tenant; it doubles with each failure
MAX_RETRY_S = 60.0
# The periodic inspection looks at all slots in turn, for damage of which no event tells.
INSPECTION_ROUND_S = 10.0  # at least
INSPECTED_PER_S = 10  # slots, at most
# Between two announcements of a hand-off's addresses, or two attempts to attach its link. The time
# doubles after a failover or a disturbance. The machine cannot see when a switch forwards again, so
# the maximum, plus the second between two calls of ``jobs``, bounds the time until traffic returns.
MIN_ANNOUNCE_S = 1.0
MAX_ANNOUNCE_S = 3.0
PROBE_S = 5.0  # from a router's answer until the next probe
REPROBE_S = 1.0  # from a probe without an answer until the next
SILENT_PROBES = 2  # in a row; then the router's silence is a problem
PROBING_THREADS = 32  # A silent router takes three seconds for each address.
STARTING = "its agent is starting"
OUTDATED = "its slot waits to be made anew"

RuleChanges: TypeAlias = dict[int, ListedTenant | None]  # by slot; None deletes its rules


class Version(NamedTuple):
    """The tenant that is installed in a slot: its ID, and digests of its files and settings."""

    tenant: str  # the ID; empty if the slot is damaged or half made
    digest: str  # of the files with which its programs were started; empty before that
    certified: str = ""  # from ``files.certified_digest``
    basis: str = ""  # the release, Python and machine's settings with which its programs started
    handoff: str = ""  # the digest of its hand-off; empty if it has none


class Installed(NamedTuple):
    """The content of a slot that is not empty."""

    version: Version
    worker: Worker


class Plan(NamedTuple):
    """What a tenant's entry in the list asks to be installed."""

    version: Version
    files: dict[str, str]  # the text by the name
    refusal: str = ""  # the reason why the entry is unusable; then there are no files
    handoff: Handoff | None = None
    disagreement: str = ""  # of the machine's file with the list; the tenant is served without NAT


_UNKNOWN_RULES = "", False  # in the machine's table; they must be written or deleted


class Step(Enum):
    """A kind of job on a slot, the most urgent first."""

    DISCONNECT = auto()  # Delete its link, because its tenant must not use it any more.
    EVICT = auto()  # The same, because the slot is outdated or damaged.
    SET_ROLE = auto()  # Add and announce the addresses of its hand-off, or delete them.
    SET_FALLBACKS = auto()  # Write the routes that apply while its hand-off has no link.
    ATTACH = auto()  # Make the link of its hand-off, with the routes.
    REMOVE = auto()  # Stop its programs, and delete its namespace and files.
    CREATE = auto()  # Make its namespace and link.
    START = auto()  # Write its files, and have its worker run them.
    # These three change nothing, so the others do not wait for them.
    PLAN = auto()  # Make its ``Plan``.
    INSPECT = auto()  # Find out whether it is damaged, or has too many neighbours.
    PROBE = auto()  # Find out whether the router of its hand-off answers.


_CHANGES = tuple(step for step in Step if step not in {Step.PLAN, Step.INSPECT, Step.PROBE})
_TENDING = Step.ATTACH, Step.SET_ROLE  # They touch nothing that an inspection judges.


class Job(NamedTuple):
    """A step for a slot, with what the slot was to contain when the step began."""

    step: Step
    slot: int
    tenant: ListedTenant | None
    plan: Plan | None
    worker: Worker | None  # in which the slot is, or is being made
    is_active: bool = False  # whether the machine had the floating address


class TenantStatus(NamedTuple):
    """What the status and the reports say about a listed tenant."""

    tenant: ListedTenant
    worker: Worker | None  # None while it has none
    problem: str  # the reason why it is not served; empty if it is
    notes: tuple[Note, ...]
    is_handed_off: bool = False  # its Internet, by the machine's file


@dataclass(slots=True)
class _Link:
    """What is known about the hand-off of a connected slot."""

    has_fallbacks: bool = False  # written by this supervisor; a former one may have wanted others
    is_attached: bool = False
    role: bool | None = None  # ``is_active`` when it was last tended; None if that is due again
    tended_at: float = -inf
    attached_at: float = -inf  # the end of the last ATTACH, whatever its result
    disturbed_at: float = -inf  # the last sign that a disturbance may have ended
    failure: str = ""  # of ATTACH or SET_ROLE, until a role has been set again
    probe: Job | None = None  # the running one, unless a new link has made its result worthless
    silent_probes: int = 0  # in a row
    silence: str = ""  # the last probe's finding

    @property
    def problem(self) -> str:
        """The reason why the link carries no traffic, or ""."""
        reason = self.failure or (self.silence if self.silent_probes >= SILENT_PROBES else "")
        return reason and HANDOFF_PROBLEM + reason


@dataclass(slots=True)
class _Slot:
    number: int
    tenant: ListedTenant | None = None  # as listed
    plan: Plan | None = None  # It may be of that tenant's former entry.
    needs_plan: bool = False
    installed: Installed | None = None
    is_connected: bool = False  # It may have a link.
    needs_rebuild: bool = False  # It was found damaged, or was chosen for eviction.
    served_as: str = ""  # the tenant's name in its worker's orders
    rules: tuple[str, bool] | None = None  # the tenant's ID and exit in the machine's table
    link: _Link | None = None  # None unless it is connected, and was made with a hand-off
    change: Job | None = None  # the one that is running
    inspection: Job | None = None  # likewise, unless a change has made its result worthless
    allowed_at: dict[Step, float] = field(default_factory=dict)
    failures: int = 0  # since its last start
    failure: str = ""  # the last one's reason
    problem: str = STARTING  # of its agent, as in ``Health``
    notes: tuple[Note, ...] = ()

    @property
    def is_taken(self) -> bool:
        """Whether it contains a tenant other than the listed one."""
        if self.installed is None:
            return False
        return self.tenant is None or self.installed.version.tenant not in {"", self.tenant.id}

    @property
    def is_unusable(self) -> bool:
        """Whether the listed tenant must not keep the namespace and state that it has.

        A tenant can make its entry in the servers' list unusable, and then gets no new files. It
        keeps its old ones only until the software release or a setting of the machine changes.
        """
        if self.installed is None or self.plan is None or not self.installed.version.tenant:
            return False
        if self.installed.version.handoff != self.plan.version.handoff:
            return True
        if self.plan.refusal:
            return self.installed.version.basis != self.plan.version.basis
        return self.installed.version.certified != self.plan.version.certified

    @property
    def may_return_soon(self) -> bool:
        """Whether it is listed with a usable entry."""
        return self.tenant is not None and not (self.plan and self.plan.refusal)

    @property
    def handoff(self) -> Handoff | None:
        """The settings of its link; None until it has been planned."""
        return self.plan.handoff if self.link and self.plan else None

    def link_step(self, has_address: bool | None) -> Step | None:
        """Return the step that its hand-off needs; None if it needs none, or waits for its plan."""
        if self.link is None:
            return None
        is_due = has_address not in {None, self.link.role}
        if is_due and self.link.is_attached:
            return Step.SET_ROLE
        if self.handoff is None:
            return None
        if not self.link.has_fallbacks:
            return Step.SET_FALLBACKS
        return Step.ATTACH if is_due else None

    @property
    def wanted_rules(self) -> tuple[str, bool] | None:
        """The ``rules`` that it should have. A former tenant's link never gets the next one's."""
        if self.tenant is None or (self.is_taken and self.is_connected):
            return None
        return self.tenant.id, self.tenant.has_exit


class Core:
    """The state of all slots of a machine. It changes none before it has a list of tenants.

    After any event, call ``jobs``; also once a second. Report each job's end to ``on_done``,
    ``on_plan``, ``on_inspection``, ``on_probe`` or ``on_failure``.

    Attributes:
        occupied: The slots that are listed, or may still have a link or counters.
    """

    def __init__(
        self, tenants_per_worker: int | None, *, cores: int, handed_off: Container[str] = ()
    ) -> None:
        """Begin without slots.

        ``tenants_per_worker`` is the operator's setting, if there is one. ``handed_off`` has the
        names of the tenants with a hand-off.
        """
        self.occupied: set[int] = set()
        self._tenants_per_worker = tenants_per_worker
        self._worker_size = choose_worker_size(tenants_per_worker, ())
        self._handed_off = handed_off
        self._max_evicted = max(MIN_EVICTED, cores)
        self._queues = {
            Step.DISCONNECT: JobQueue(4),
            Step.EVICT: JobQueue(4),
            Step.SET_ROLE: JobQueue(8),  # It mostly waits for the kernel.
            Step.SET_FALLBACKS: JobQueue(4),
            Step.ATTACH: JobQueue(4 + cores),  # It runs programs, which must delay no failover.
            Step.REMOVE: JobQueue(SLOTS),  # Each waits for its worker, and then all go together.
            Step.CREATE: JobQueue(1 + cores, limit_per_group=cores),
            Step.START: JobQueue(STARTS_PER_WORKER + 2 * cores, STARTS_PER_WORKER),
            Step.PLAN: JobQueue(1),  # It is all Python, which more threads would not speed up.
            Step.INSPECT: JobQueue(2),
            Step.PROBE: JobQueue(PROBING_THREADS),
        }
        self._timers = Timers()
        self._slots: OrderedDict[int, _Slot] = OrderedDict()  # in the order of their inspection
        self._has_list = False
        self._has_settings = False
        self._has_address: bool | None = None
        self._role_changed_at = 0.0
        self._hears_servers = False
        self._outdated: OrderedDict[int, None] = OrderedDict()  # those that still serve
        self._evicted: set[int] = set()  # until their tenants have started again
        # The workers of another ``tenants_per_worker`` have the user IDs that the new ones need.
        self._former_workers: dict[Worker, set[int]] = {}  # with their slots
        self._blocked: set[int] = set()  # the slots that wait for the end of one
        self._with_handoff: set[int] = set()  # the connected slots that have one
        self._wrong_rules: set[int] = set()
        self._reviewed: set[int] = set()  # since the last call of ``take_statuses``
        self._timers.call_at(-inf, self._inspect_next)

    def adopt(self, installed: Mapping[int, Installed]) -> None:
        """Take over the slots that a former supervisor has left, before the first list."""
        workers = (content.worker for content in installed.values())
        self._worker_size = choose_worker_size(self._tenants_per_worker, workers)
        for number, content in sorted(installed.items()):
            slot = _Slot(number, installed=content, is_connected=True)
            slot.needs_rebuild = not content.version.tenant
            slot.rules = _UNKNOWN_RULES
            slot.link = _Link(is_attached=True) if content.version.handoff else None
            self._slots[number] = slot
            self.occupied.add(number)
            shared = worker_of(number, self._worker_size, is_alone=False)
            if len(content.worker.slots) > 1 and content.worker != shared:
                self._former_workers.setdefault(content.worker, set()).add(number)

    @property
    def max_threads(self) -> int:
        """The number of threads with which no job waits for another. Removals share one."""
        limits = (queue.limit for step, queue in self._queues.items() if step is not Step.REMOVE)
        return sum(limits) + 1

    # Events

    def on_list(self, now: float, changes: Mapping[int, ListedTenant | None]) -> None:
        """Take in the changed entries of the servers' list, by slot; at first, all entries."""
        is_first = not self._has_list
        self._has_list = True
        if is_first:
            changes = {**dict.fromkeys(self._slots), **changes}
        for number, tenant in sorted(changes.items()):
            slot = self._slots.setdefault(number, _Slot(number))
            if slot.tenant and (tenant is None or tenant.id != slot.tenant.id):
                self._forget_tenant(slot)
            elif tenant and is_first:
                slot.served_as = tenant.name  # The former supervisor has started it.
            slot.tenant = tenant
            slot.needs_plan = True
            self._review(now, number)

    def _forget_tenant(self, slot: _Slot) -> None:
        slot.plan = None
        slot.served_as = ""
        slot.failures = 0
        slot.failure = ""

    def on_settings(self, now: float) -> None:
        """Record that the machine's part in all plans is known for the first time, or is new."""
        self._has_settings = True
        for slot in list(self._slots.values()):
            slot.needs_plan = True
            self._review(now, slot.number)

    def on_servers(self, *, do_answer: bool) -> None:
        """Record whether a map server answers. Without one, an evicted tenant could not return."""
        self._hears_servers = do_answer

    def on_role(self, now: float, *, has_address: bool) -> None:
        """Record whether the machine has the floating address."""
        if has_address != self._has_address:
            self._has_address = has_address
            self._role_changed_at = now
            for number in list(self._with_handoff):
                self._review(now, number)

    def on_interface(self, now: float, name: str) -> None:
        """Record that an interface of the operator has appeared, changed or vanished."""
        for number in self._with_handoff:
            slot = self._slots[number]
            if slot.link and slot.handoff and slot.handoff.interface == name:
                self._on_disturbance(now, number, slot.link)

    def on_health(self, now: float, number: int, problem: str, notes: tuple[Note, ...]) -> None:
        """Record what a worker says of an agent. ``problem`` is empty if it serves its tenant."""
        slot = self._slots.get(number)
        if slot is None or not slot.is_connected:
            return
        slot.problem = problem
        slot.notes = notes
        if problem:
            self.on_suspicion(now, number)
        self._end_start(now, number)

    def on_suspicion(self, now: float, number: int) -> None:
        """Have a slot inspected soon, because it may be damaged. A tenant can cause that."""
        if slot := self._slots.get(number):
            at = max(now, slot.allowed_at.get(Step.INSPECT, now))
            self._timers.call_at(at, self._inspect, number)

    def inspect_all(self, now: float) -> None:
        """Have all slots inspected, without waiting for their periodic inspection."""
        for number in self._slots:
            self._inspect(now, number)

    # Jobs

    def jobs(self, now: float) -> list[Job]:
        """Return the jobs to begin now."""
        while self._timers.run_next(now):
            pass
        while self._hears_servers and self._outdated and len(self._evicted) < self._max_evicted:
            self._evict(now, next(iter(self._outdated)))
        return [
            self._begin(now, step, self._slots[number])
            for step, queue in self._queues.items()
            for number in queue.take()
        ]

    def _begin(self, now: float, step: Step, slot: _Slot) -> Job:
        if step is Step.CREATE:
            assert slot.plan is not None
            slot.installed = Installed(slot.plan.version._replace(digest=""), self._worker(slot))
            slot.is_connected = True
            slot.link = _Link() if slot.plan.version.handoff else None
        worker = slot.installed.worker if slot.installed else None
        job = Job(step, slot.number, slot.tenant, slot.plan, worker, bool(self._has_address))
        if step is Step.PLAN:
            slot.needs_plan = False
        elif step is Step.INSPECT:
            slot.inspection = job
        elif step is Step.PROBE:
            assert slot.link is not None
            slot.link.probe = job
        else:
            slot.change = job
        if step in _CHANGES and step not in _TENDING:
            slot.inspection = None
            self._queues[Step.INSPECT].discard(slot.number)
        if step in {Step.CREATE, Step.START, Step.INSPECT}:
            slot.allowed_at[step] = now + RETRY_S
        return job

    def on_plan(self, now: float, job: Job, plan: Plan) -> None:
        """Record the result of a PLAN."""
        self._queues[Step.PLAN].finish(job.slot)
        slot = self._slots.get(job.slot)
        if slot and slot.tenant and slot.tenant.id == plan.version.tenant:
            slot.plan = plan
        self._review(now, job.slot)

    def on_inspection(self, now: float, job: Job, *, is_sound: bool) -> None:
        """Record the result of an INSPECT. A slot that is not sound is made anew."""
        self._queues[Step.INSPECT].finish(job.slot)
        slot = self._slots.get(job.slot)
        if slot and slot.inspection is job and not is_sound:
            slot.needs_rebuild = True
            self._review(now, job.slot)

    def on_probe(self, now: float, job: Job, silence: str) -> None:
        """Record the result of a PROBE. ``silence`` is empty if each next hop has answered."""
        self._queues[Step.PROBE].finish(job.slot)
        slot = self._slots.get(job.slot)
        if slot and (link := slot.link) and link.probe is job:
            if link.silence and not silence:
                self._on_disturbance(now, job.slot, link)
            link.silence = silence
            link.silent_probes = link.silent_probes + 1 if silence else 0
            slot.allowed_at[Step.PROBE] = now + (REPROBE_S if silence else PROBE_S)
        self._review(now, job.slot)

    def on_done(self, now: float, job: Job) -> None:
        """Record that a job has changed its slot as it should."""
        slot = self._slots[job.slot]
        slot.change = None
        if job.step is Step.START:
            self._on_started(now, slot, job)  # Its turn lasts until its agent answers.
        else:
            self._queues[job.step].finish(job.slot)
        if job.step in {Step.DISCONNECT, Step.EVICT}:
            slot.is_connected = False
            slot.problem = STARTING
            slot.notes = ()
            slot.link = None
        elif job.step is Step.SET_FALLBACKS:
            assert slot.link is not None
            slot.link.has_fallbacks = True
        elif job.step in _TENDING:
            self._on_tended(now, slot, job, failure="")
        elif job.step is Step.REMOVE:
            slot.installed = None
            slot.needs_rebuild = False
            self._leave_former_worker(now, job)
        self._review(now, job.slot)

    def on_failure(self, now: float, job: Job, reason: str) -> None:
        """Record that a job has failed to change its slot. It is repeated after a while."""
        slot = self._slots[job.slot]
        slot.change = None
        self._queues[job.step].finish(job.slot)
        if job.step in _TENDING:
            self._on_tended(now, slot, job, failure=reason)
        else:
            delay_s = RETRY_S * 2 ** min(slot.failures, MAX_DOUBLINGS)
            slot.allowed_at[job.step] = now + min(delay_s, MAX_RETRY_S)
            slot.failures += 1
            slot.failure = reason
            slot.needs_rebuild |= job.step is Step.CREATE
        self._review(now, job.slot)

    def _on_started(self, now: float, slot: _Slot, job: Job) -> None:
        assert job.plan is not None
        assert job.tenant is not None
        assert slot.installed is not None
        if job.plan.version.digest != slot.installed.version.digest:
            slot.problem = STARTING
            slot.notes = ()
        slot.installed = slot.installed._replace(version=job.plan.version)
        slot.served_as = job.tenant.name
        slot.failures = 0
        slot.failure = ""
        self._timers.call_at(now + START_S, self._end_start, slot.number)

    def _end_start(self, now: float, number: int) -> None:
        """Give the next tenant its turn to start, if this slot only waited for its agent."""
        slot = self._slots.get(number)
        is_writing = slot and slot.change and slot.change.step is Step.START
        if self._queues[Step.START].is_running(number) and not is_writing:
            self._queues[Step.START].finish(number)
            self._timers.cancel(self._end_start, number)
            if slot and not slot.needs_rebuild:
                self._evicted.discard(number)
        self._review(now, number)

    # Hand-offs

    def _on_tended(self, now: float, slot: _Slot, job: Job, *, failure: str) -> None:
        """Record the end of an ATTACH or a SET_ROLE, and set the time of the next one."""
        link = slot.link
        assert link is not None
        link.is_attached = not failure
        if job.step is Step.ATTACH:
            link.attached_at = now
            link.probe = None
            link.silent_probes = 0
        if job.step is Step.ATTACH and not failure:
            link.disturbed_at = now
            link.role = None
            return
        link.failure = failure
        link.role = job.is_active
        link.tended_at = now
        if job.step is Step.SET_ROLE and failure:
            # A tenant can delete its link again and again, and each new one takes several programs.
            next_at = max(now, link.attached_at + MIN_ANNOUNCE_S)
        else:
            quiet_s = now - max(self._role_changed_at, link.disturbed_at)
            next_at = now + min(max(quiet_s, MIN_ANNOUNCE_S), MAX_ANNOUNCE_S)
        self._timers.call_at(next_at, self._tend, slot.number)

    def _on_disturbance(self, now: float, number: int, link: _Link) -> None:
        """Have a link tended soon, and then as often as after a failover.

        A tenant can cause events of its interface at will, so they never beat MIN_ANNOUNCE_S.
        """
        link.disturbed_at = now
        self._timers.hasten(max(now, link.tended_at + MIN_ANNOUNCE_S), self._tend, number)

    def _tend(self, now: float, number: int) -> None:
        slot = self._slots.get(number)
        if self._queues[Step.START].is_waiting(number):  # Any other step would cost it its place.
            self._timers.call_at(now + MIN_ANNOUNCE_S, self._tend, number)
        elif slot and slot.link:
            slot.link.role = None
            self._review(now, number)

    def _is_probe_due(self, now: float, slot: _Slot) -> bool:
        """Return whether to ask a slot's router now. If it is too early, set a timer."""
        if not (slot.link and slot.link.is_attached and slot.handoff):
            return False
        allowed_at = slot.allowed_at.get(Step.PROBE, now)
        if now < allowed_at:
            self._timers.call_at(allowed_at, self._probe, slot.number)
        return now >= allowed_at

    def _probe(self, now: float, number: int) -> None:
        # Each callback has one timer for a slot, and that of ``_review`` belongs to its changes.
        self._review(now, number)

    # The comparison

    def _review(self, now: float, number: int) -> None:
        """Compare one slot with what is wanted, and bring all queues and sets in line."""
        slot = self._slots.get(number)
        if slot is None or not self._has_list:
            return
        self._reviewed.add(number)
        step = None if slot.change else self._next_step(now, slot)
        if step and now < (allowed_at := slot.allowed_at.get(step, now)):
            self._timers.call_at(allowed_at, self._review, number)
            step = None
        for each in _CHANGES:
            self._enqueue(slot, each, is_needed=each is step)
        can_plan = self._has_settings and slot.tenant is not None
        self._enqueue(slot, Step.PLAN, is_needed=can_plan and slot.needs_plan)
        self._enqueue(slot, Step.PROBE, is_needed=self._is_probe_due(now, slot))

        if self._is_outdated(slot) and slot.is_connected and not slot.needs_rebuild:
            self._outdated[number] = None
        else:
            self._outdated.pop(number, None)
        if not slot.may_return_soon:
            self._evicted.discard(number)
        _set_member(self._with_handoff, number, is_member=slot.link is not None)
        _set_member(self._wrong_rules, number, is_member=slot.rules != slot.wanted_rules)
        is_occupied = bool(slot.tenant or slot.is_connected or slot.rules)
        _set_member(self.occupied, number, is_member=is_occupied)
        if not is_occupied and slot.installed is None:
            del self._slots[number]

    def _next_step(self, now: float, slot: _Slot) -> Step | None:
        """Return the change that a slot needs next, or None if it needs none or must wait."""
        if slot.installed is None:
            return Step.CREATE if self._can_start(slot) and self._has_ids(now, slot) else None
        if not slot.is_connected:
            return Step.REMOVE
        if slot.is_taken or slot.is_unusable:
            return Step.DISCONNECT
        if slot.needs_rebuild:
            return Step.EVICT
        if step := slot.link_step(self._has_address):
            return step
        return Step.START if self._needs_start(slot) else None

    def _needs_start(self, slot: _Slot) -> bool:
        """Return whether a connected slot's programs must get its plan."""
        if self._is_outdated(slot) or not self._can_start(slot):
            return False
        assert slot.installed is not None
        assert slot.plan is not None
        assert slot.tenant is not None
        # A start that has failed may have written some files of another plan.
        is_current = slot.installed.version == slot.plan.version and not slot.failure
        return not is_current or slot.served_as != slot.tenant.name

    def _can_start(self, slot: _Slot) -> bool:
        """Return whether a slot has a usable plan, and its rules in the machine's table."""
        if slot.plan is None or slot.plan.refusal:
            return False
        is_planning = slot.needs_plan or self._queues[Step.PLAN].is_running(slot.number)
        return not is_planning and slot.rules == slot.wanted_rules

    def _enqueue(self, slot: _Slot, step: Step, *, is_needed: bool) -> None:
        queue = self._queues[step]
        if is_needed and not queue.is_running(slot.number):
            # The starts of one worker share a core, and a hostile worker can drag them out.
            is_of_worker = step in {Step.CREATE, Step.START}
            queue.add(slot.number, self._worker(slot) if is_of_worker else None)
        else:
            queue.discard(slot.number)

    def _worker(self, slot: _Slot) -> Worker:
        """Return the worker that a slot's listed tenant should have."""
        tenant = slot.tenant
        is_alone = tenant is not None and (bool(tenant.signer) or tenant.name in self._handed_off)
        return worker_of(slot.number, self._worker_size, is_alone=is_alone)

    # Outdated slots

    def _is_outdated(self, slot: _Slot) -> bool:
        if slot.installed is None or slot.is_taken:
            return False
        return slot.installed.worker != self._worker(slot)

    def _evict(self, now: float, number: int) -> None:
        """Have an outdated slot made anew, together with all others of a former worker."""
        installed = self._slots[number].installed
        assert installed is not None
        together = self._former_workers.get(installed.worker)
        for each in sorted(together or [number]):
            self._slots[each].needs_rebuild = True
            self._evicted.add(each)
            self._review(now, each)

    def _has_ids(self, now: float, slot: _Slot) -> bool:
        """Return whether the user IDs of a slot's worker are free; evict those who have them."""
        worker = self._worker(slot)
        if len(worker.slots) == 1:
            return True
        is_free = True
        for former, numbers in self._former_workers.items():
            if former.first <= worker.last and worker.first <= former.last:
                is_free = False
                self._blocked.add(slot.number)
                if any(number in self._outdated for number in numbers):
                    self._evict(now, min(numbers))
        return is_free

    def _leave_former_worker(self, now: float, removal: Job) -> None:
        if removal.worker not in self._former_workers:
            return
        self._former_workers[removal.worker].discard(removal.slot)
        if not self._former_workers[removal.worker]:
            del self._former_workers[removal.worker]
            blocked, self._blocked = self._blocked, set()
            for number in sorted(blocked):
                self._review(now, number)

    # The periodic inspection

    def _inspect_next(self, now: float) -> None:
        self._timers.call_at(now + 1, self._inspect_next)
        for _ in range(min(INSPECTED_PER_S, ceil(len(self._slots) / INSPECTION_ROUND_S))):
            number = next(iter(self._slots))
            self._slots.move_to_end(number)
            self._inspect(now, number)

    def _inspect(self, _now: float, number: int) -> None:
        slot = self._slots.get(number)
        if slot and slot.is_connected and (not slot.change or slot.change.step in _TENDING):
            self._enqueue(slot, Step.INSPECT, is_needed=True)

    # The machine's table, and the status

    @property
    def has_rule_changes(self) -> bool:
        """Whether ``rule_changes`` has anything to return."""
        return bool(self._wrong_rules)

    def rule_changes(self) -> RuleChanges:
        """Return the slots whose rules in the machine's table must change, with their tenants.

        Before the first ``on_rules``, these are all tenants that the table must have.
        """
        slots = (self._slots[number] for number in self._wrong_rules)
        return {slot.number: slot.tenant if slot.wanted_rules else None for slot in slots}

    def on_rules(self, now: float, changes: RuleChanges) -> None:
        """Record that a result of ``rule_changes`` is in the table, and its last counters kept."""
        for number, tenant in sorted(changes.items()):
            slot = self._slots.setdefault(number, _Slot(number))
            slot.rules = (tenant.id, tenant.has_exit) if tenant else None
            self._review(now, number)

    def on_rules_lost(self, now: float) -> None:
        """Evict all tenants, because the table is gone and cannot be written.

        Each starts again once ``on_rules`` has confirmed its rules.
        """
        for slot in list(self._slots.values()):
            if slot.rules is not None:
                slot.rules = _UNKNOWN_RULES
            slot.needs_rebuild |= slot.is_connected
            self._review(now, slot.number)

    def take_statuses(self) -> dict[int, TenantStatus | None]:
        """Return the statuses that may have changed since the last call; None if not listed."""
        reviewed, self._reviewed = self._reviewed, set()
        return {number: self._status(self._slots.get(number)) for number in reviewed}

    def _status(self, slot: _Slot | None) -> TenantStatus | None:
        if slot is None or slot.tenant is None:
            return None
        plan = slot.plan or Plan(Version("", ""), {})
        failure = plan.refusal or slot.failure
        is_handed_off = bool(plan.handoff and plan.handoff.internet)
        if slot.installed is None or slot.is_taken:
            return TenantStatus(slot.tenant, None, failure or STARTING, (), is_handed_off)
        problem = OUTDATED if self._is_outdated(slot) else slot.problem or plan.disagreement
        if slot.link:
            problem = slot.link.problem or problem
        worker = slot.installed.worker
        return TenantStatus(slot.tenant, worker, failure or problem, slot.notes, is_handed_off)


def _set_member(members: set[int], number: int, *, is_member: bool) -> None:
    if is_member:
        members.add(number)
    else:
        members.discard(number)

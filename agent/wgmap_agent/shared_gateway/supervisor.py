"""``wgmap-agent supervise``: runs one of the two machines of a shared gateway.

It polls the map servers for the list of tenants, and keeps a network namespace with an ordinary
agent running for each of them.

It runs as root and reads no packets. The tenants keep running when it stops. Each of its jobs
repeats on its own, so that a silent server or a slow tenant delays no failover. ``core`` makes the
decisions.
"""

import asyncio
import fcntl
import shutil
import sys
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from ipaddress import IPv4Address
from math import inf
from typing import NamedTuple, NoReturn

import msgspec

from wgmap import __version__
from wgmap.clock import now
from wgmap.daemon.log import Logger
from wgmap.daemon.signals import on_shutdown_signal
from wgmap.daemon.systemd import notify
from wgmap.errors import ConfigError, ConflictError, TooFastError, UnavailableError, WgmapError
from wgmap.files import replace_file
from wgmap.net.errors import named_errors
from wgmap.net.iproute import Network
from wgmap.protocol.shared_gateways import (
    MAX_PROBLEM,
    REPORT_INTERVAL_S,
    ListedTenant,
    SeatReport,
    TenantBytes,
    TenantList,
)
from wgmap.wg import keyfile
from wgmap_agent.host import forwarding
from wgmap_agent.shared_gateway import files, health, neighbours, status, unanswered
from wgmap_agent.shared_gateway.addresses import link_of
from wgmap_agent.shared_gateway.api import Api
from wgmap_agent.shared_gateway.config import TenantsConfig
from wgmap_agent.shared_gateway.core import MAX_STARTING, STARTING, Core, Start, Version
from wgmap_agent.shared_gateway.floating import FloatingAddress
from wgmap_agent.shared_gateway.launcher import Launcher
from wgmap_agent.shared_gateway.machine_rules import Machine, Tenant
from wgmap_agent.shared_gateway.machine_table import MachineTable, NotesByLink
from wgmap_agent.shared_gateway.processes import ProcessLauncher
from wgmap_agent.shared_gateway.slots import Slots
from wgmap_agent.shared_gateway.surroundings import find_machine
from wgmap_agent.shared_gateway.units import UnitLauncher
from wgmap_agent.shared_gateway.usage import GatewayUsage

INTERVAL_S = 1.0
SURVEY_S = 10.0  # between two looks at the machine's addresses, networks and units
REPORT_GAP_S = 3.0  # at least, between two reports
LAST_REPORT_S = 10.0  # for repeating a report at the stop; systemd waits 15 s
THREADS = 16  # Silent servers and slow tenants can block about half of them.
LIST_FILE = "list.json"  # the last list, for a restart while no server answers

log = Logger("tenants")


class Plan(NamedTuple):
    """The servers' list of tenants, and by slot, each one's files or why they cannot be made."""

    listed: TenantList
    machine: Machine
    tenants: dict[int, ListedTenant]
    contents: dict[int, files.Files]
    refusals: dict[int, str]
    settings: str = ""  # a digest of the machine's part in all ``contents``

    def version(self, slot: int) -> Version:
        """Return the ``Version`` that should be installed in a slot."""
        content = self.contents.get(slot, {})
        return Version(
            self.tenants[slot].id,
            files.digest(content),
            files.certified_digest(content),
            # An upgrade of the distribution removes the Python on which a tenant's agent runs.
            f"{__version__}/{sys.implementation.cache_tag}/{self.settings}",
        )


async def run(config: TenantsConfig) -> None:
    """Supervise until SIGTERM or SIGINT. Raises WgmapError."""
    with named_errors(str(config.directory)):
        config.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        (config.directory / status.FILE).unlink(missing_ok=True)
        if status.lock(config.directory, fcntl.LOCK_EX) is None:
            await asyncio.sleep(INTERVAL_S)  # A reader of the status has the lock for a moment.
            if status.lock(config.directory, fcntl.LOCK_EX) is None:
                raise ConflictError(f"{config.directory}: in use by another supervisor")
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(THREADS))
    async with Network() as network:
        with closing(MachineTable()) as table:
            await Supervisor(config, network, table).run()
    log.info("stopped; the tenants keep running")


def remove_all(config: TenantsConfig) -> None:
    """Remove all tenants and the table from a machine without a supervisor. Raises WgmapError."""
    launcher = _make_launcher(config)
    slots = Slots(config)
    with named_errors(str(config.directory)), closing(MachineTable()) as table:
        config.directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        if status.lock(config.directory, fcntl.LOCK_EX) is None:
            raise ConflictError(f"{config.directory}: in use by a supervisor; stop that first")
        for slot in slots.installed():
            slots.disconnect(slot)
            launcher.stop(slot)
            slots.remove(slot)
        table.remove()
        shutil.rmtree(config.directory)


async def report_remaining(
    usage: GatewayUsage,
    report: Callable[[dict[str, TenantBytes]], Awaitable[None]],
    *,
    is_large: bool,
) -> None:
    """Send the last reports of a stopping machine, one for each epoch. Raises WgmapError.

    A reboot would lose the counters. In a large cluster they hold minutes of traffic, so a report
    that fails, as during the servers' election, is repeated for up to LAST_REPORT_S.
    """
    deadline = now() + LAST_REPORT_S
    while True:
        try:
            await report(usage.remaining())
        except (UnavailableError, TooFastError):
            if not is_large or now() >= deadline:
                raise
            await asyncio.sleep(INTERVAL_S)
        if not usage.remaining():
            return


def _make_launcher(config: TenantsConfig) -> Launcher:
    return UnitLauncher() if config.launcher == "systemd" else ProcessLauncher(config.directory)


class Supervisor:
    """The supervisor's periodic jobs and their shared state. Blocking work runs in threads."""

    def __init__(self, config: TenantsConfig, network: Network, table: MachineTable) -> None:
        """Load the machine's key and its saved list of tenants, and create the API clients.

        Raises ConfigError if a file that the configuration names cannot be used.
        """
        self._config = config
        self._table = table
        self._key = keyfile.load(config.key_file)
        self._lists = Api(config, self._key.public)
        self._reports = Api(config, self._key.public)
        self._slots = Slots(config)
        self._launcher = _make_launcher(config)
        self._core = Core()
        self._listed = self._saved_list()
        self._occupied = self._listed.slots if self._listed else ()  # slots that may have a link
        self._next_plan: Plan | None = None
        self._plan: Plan | None = None  # the one that the core and the table follow
        self._planned_at = -inf
        self._surveyed_at = -inf
        self._running: set[int] = set()
        self._neighbours = 0  # the kernel's lowest total since the last check of all slots
        self._floating = FloatingAddress(network, self._slots, self._core.on_failure)
        self._usage = GatewayUsage()
        self._reported: SeatReport | None = None  # without its counters
        # After a restart, the first report waits until the running agents have been checked.
        self._reported_at = now() if self._listed else -inf
        self._counted_at = self._reported_at + REPORT_GAP_S - REPORT_INTERVAL_S
        self._has_unanswered_clients = False
        self._quota_notes: NotesByLink = {}
        self._problems: dict[str, str] = {}  # by job

    async def run(self) -> None:
        """Run all jobs until a signal arrives, and then report all counters."""
        stopped = asyncio.Event()
        jobs = (
            self._repeat("report", self._report_if_due),
            self._repeat("list of tenants", self._poll),
            self._repeat("addresses", self._update_plan),
            self._repeat("slots", self._reconcile),
            self._repeat("floating address", self._floating.follow_change, pause_s=0),
            self._repeat("neighbours", self._limit_neighbours),
            self._repeat("dropped answers", self._log_unanswered_clients, pause_s=SURVEY_S),
            self._repeat("dropped connections", self._read_quota_notes),
            self._repeat("status", self._write_status),
            self._table.keep(self._fit_table, log.warning),
        )
        with on_shutdown_signal(stopped.set):
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(job) for job in jobs]
                notify("READY=1")
                await stopped.wait()
                for task in tasks:
                    task.cancel()
            # Silent servers can delay the report until systemd kills us, or until a further flush.
            await self._table.repair_before_stop()
            with suppress(WgmapError):
                self._usage.on_sample(now(), self._table.read_counters())
                await report_remaining(self._usage, self._report, is_large=self._is_large)
            await self._table.repair_before_stop()

    async def _repeat(
        self, name: str, job: Callable[[], Awaitable[None]], pause_s: float = INTERVAL_S
    ) -> NoReturn:
        """Repeat a job. Its error is a problem of the machine until the job succeeds."""
        while True:
            try:
                await job()
            except (WgmapError, OSError) as error:
                problem = f"{name}: {error}"
                if problem != self._problems.get(name):
                    log.warning(problem)
                self._problems[name] = problem
                await asyncio.sleep(INTERVAL_S)
            else:
                if solved := self._problems.pop(name, None):
                    log.info("solved", problem=solved)
                await asyncio.sleep(pause_s)

    # The list

    def _saved_list(self) -> TenantList | None:
        with suppress(OSError, msgspec.DecodeError):
            saved = (self._config.directory / LIST_FILE).read_bytes()
            return msgspec.json.decode(saved, type=TenantList)
        return None

    async def _poll(self) -> None:
        try:
            listed = await asyncio.to_thread(self._lists.new_list)
        except WgmapError as error:
            if not self._occupied:
                raise
            effect = "meanwhile this machine keeps its tenants, also suspended and deleted ones"
            raise WgmapError(f"{error}; {effect}") from error
        if listed:
            self._listed = listed
            replace_file(
                self._config.directory / LIST_FILE, msgspec.json.encode(listed), is_durable=False
            )

    async def _update_plan(self) -> None:
        listed = self._listed
        if listed is None:
            return
        old = self._next_plan
        if old and old.listed == listed and now() < self._planned_at + SURVEY_S:
            return
        if old is None:  # The first plan can take long, and a report may be due before it.
            await self._floating.look_for(IPv4Address(listed.address))
        machine = await asyncio.to_thread(find_machine, self._config, listed)
        self._planned_at = now()
        if old is None or old.listed != listed or old.machine != machine:
            self._next_plan = await asyncio.to_thread(self._make_plan, listed, machine)

    def _make_plan(self, listed: TenantList, machine: Machine) -> Plan:
        max_age_hours = self._config.enforced_max_age_hours
        tenants = {tenant.slot: tenant for tenant in listed.tenants}
        settings = files.settings_digest(machine.resolvers, max_age_hours)
        plan = Plan(listed, machine, tenants, {}, {}, settings)
        seat = self._config.seat
        old = self._next_plan
        for slot, tenant in plan.tenants.items():
            # A signed tenant can change its own entry at will, which must cost little.
            if (
                old
                and slot in old.contents
                and (old.machine, old.tenants[slot]) == (machine, tenant)
            ):
                plan.contents[slot] = old.contents[slot]
                continue
            try:
                plan.contents[slot] = files.make_files(
                    tenant, seat, self._key, machine.resolvers, max_age_hours
                )
            except ConfigError as error:
                plan.refusals[slot] = str(error)
            except Exception as error:  # noqa: BLE001  # No tenant's entry may stop the others.
                plan.refusals[slot] = f"its entry in the list cannot be read: {error!r}"
        return plan

    # The slots

    async def _reconcile(self) -> None:
        """Remove, check and start tenants, so that the slots match the servers' list of tenants.

        A tenant's veth link exists only while the machine's nftables table has rules for it.
        """
        plan = self._next_plan
        if plan is None:
            return
        if plan is not self._plan:
            self._core.on_list({slot: plan.version(slot) for slot in plan.tenants}, plan.refusals)
            self._plan = plan
            self._surveyed_at = -inf
        removals = self._core.removals(self._slots.installed())
        for slot in removals:
            self._slots.disconnect(slot)  # Not in a thread: no repair of the table may come first.
        self._occupied = plan.listed.slots
        if now() >= self._surveyed_at + SURVEY_S:
            await self._fit_table()
            forwarding.enable({4}, None)
            await self._floating.use(plan.machine.floating_address)
            self._running = await asyncio.to_thread(self._launcher.running)
            self._surveyed_at = now()
        await asyncio.gather(*map(self._remove, removals[:MAX_STARTING]))

        installed = self._slots.installed()
        await asyncio.gather(*map(self._check, self._core.checks(now(), installed)))
        starts = self._core.starts(now(), installed, self._running)
        await asyncio.gather(*(self._start(plan, slot, start) for slot, start in starts.items()))

    async def _fit_table(self) -> None:
        if plan := self._plan:
            tenants = [Tenant(each.id, each.slot, each.has_exit) for each in plan.listed.tenants]
            self._usage.on_removal(self._table.fit(plan.machine, tenants))

    async def _limit_neighbours(self) -> None:
        """Disconnect the slots that exceed their ARP/ND quota, so that they are replaced."""
        total = neighbours.count_all()
        self._neighbours = min(self._neighbours, total)
        if total > self._neighbours + neighbours.SHARE:
            for slot in self._slots.complete():
                if await asyncio.to_thread(self._slots.has_too_many_neighbours, slot):
                    log.warning("too many neighbours; the namespace will be replaced", slot=slot)
                    self._slots.disconnect(slot)
            self._neighbours = total
        neighbours.enlarge_tables()

    async def _remove(self, slot: int) -> None:
        with self._working_on(slot):
            await asyncio.to_thread(self._launcher.stop, slot)
            await asyncio.to_thread(self._slots.remove, slot)
            log.info("removed", slot=slot)

    async def _start(self, plan: Plan, slot: int, start: Start) -> None:
        log.info(start.name.lower(), tenant=plan.tenants[slot].name, slot=slot)
        with self._working_on(slot):
            if start is Start.CREATE:
                await asyncio.to_thread(self._slots.create, slot)
                self._slots.mark(slot, plan.version(slot)._replace(digest=""))
            await self._floating.renew(slot)
            if start is Start.RESUME:
                await asyncio.to_thread(self._launcher.start, slot)
            else:
                self._slots.write(slot, plan.contents[slot])
                await asyncio.to_thread(self._launcher.restart, slot)
                self._slots.mark(slot, plan.version(slot))
            self._running.add(slot)

    async def _check(self, slot: int) -> None:
        path = self._slots.directory(slot) / files.SOCKET
        answer = await health.ask(path, self._slots.uid(slot))
        if answer is None:
            self._core.on_silence(now(), slot)
        else:
            self._core.on_status(now(), slot, answer.complaint, answer.notes)

    @contextmanager
    def _working_on(self, slot: int) -> Iterator[None]:
        """Record an error as one tenant's problem, so that the work on the others goes on."""
        try:
            yield
        except (WgmapError, OSError) as error:
            log.warning("the work on a slot failed", slot=slot, reason=error)
            self._core.on_failure(slot, str(error))

    # Reports

    @property
    def _is_large(self) -> bool:
        return self._listed is not None and self._listed.is_large

    def _tenant_problems(self) -> Iterator[tuple[ListedTenant, str]]:
        """Yield each listed tenant, with the reason why it is not served or an empty string."""
        planned = {each.id for each in self._plan.listed.tenants} if self._plan else set()
        obstacle = self._problems.get("addresses") or self._problems.get("slots")
        for tenant in self._listed.tenants if self._listed else ():
            problem = self._core.problem(tenant.slot) if tenant.id in planned else STARTING
            yield tenant, obstacle if obstacle and problem == STARTING else problem

    def _make_report(self) -> SeatReport:
        """Return the machine's status report for the map servers, without traffic counters."""
        problems = {each.id: text[:MAX_PROBLEM] for each, text in self._tenant_problems() if text}
        return SeatReport(problems, slots=self._occupied, has_address=self._floating.is_here)

    async def _report_if_due(self) -> None:
        has_news = self._usage.ended() or self._make_report() != self._reported
        if now() >= self._counted_at + REPORT_INTERVAL_S:
            self._usage.on_sample(now(), self._table.read_counters())
            await self._report(self._usage.due(now(), is_large=self._is_large))
            self._counted_at = now()
        elif has_news and now() >= self._reported_at + REPORT_GAP_S:
            # All counters would make a large entry in the servers' log.
            await self._report(self._usage.ended())

    async def _report(self, counters: dict[str, TenantBytes]) -> None:
        report = self._make_report()
        await asyncio.to_thread(
            self._reports.report, msgspec.structs.replace(report, counters=counters)
        )
        self._reported = report
        self._reported_at = now()
        self._usage.on_reported(counters)

    async def _log_unanswered_clients(self) -> None:
        """Log once when handshake responses begin to be dropped, so no tenant floods the log."""
        clients = unanswered.read(self._config.client_networks)
        if clients and not self._has_unanswered_clients:
            log.warning(unanswered.describe(clients), fix=unanswered.FIX)
        self._has_unanswered_clients = bool(clients)

    async def _read_quota_notes(self) -> None:
        self._quota_notes = self._table.read_quota_notes()

    async def _write_status(self) -> None:
        problems = list(self._problems.values())
        if self._listed is None and not problems:
            problems.append("it has no list of tenants yet")
        tenants = []
        for tenant, problem in self._tenant_problems():
            notes = self._core.notes(tenant.slot, tenant.id)
            if of_machine := self._quota_notes.get(link_of(tenant.slot).name):
                notes = (of_machine, *notes)
            tenants.append(status.TenantStatus(tenant.name, tenant.slot, problem, notes))
        config = self._config
        new = status.MachineStatus(
            config.gateway, config.seat, self._floating.is_here, problems, tenants
        )
        replace_file(config.directory / status.FILE, msgspec.json.encode(new), is_durable=False)

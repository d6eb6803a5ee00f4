"""Runs a scenario: starts the lab and the workloads, injects faults, and records the recovery."""

import asyncio
import os
import subprocess
import tempfile
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from dataclasses import replace
from pathlib import Path
from random import Random

from wgmap.clock import now
from wgmap.errors import WgmapError
from wgmap_chaos.faults import catalogue, releases, wallclock
from wgmap_chaos.faults.fault import FaultType
from wgmap_chaos.faults.gateways import DEVICES
from wgmap_chaos.history import file
from wgmap_chaos.history.records import Run
from wgmap_chaos.lab import interruption
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.interruption import interruptible
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.topology import Nat
from wgmap_chaos.run import convergence
from wgmap_chaos.run.injector import Injector
from wgmap_chaos.run.scenario import Scenario
from wgmap_chaos.run.watch import Watch, favoured_hosts, find_tracebacks
from wgmap_chaos.workloads import (
    agents,
    client_host,
    customer,
    flow_process,
    gateways,
    probes,
    readers,
)
from wgmap_chaos.workloads.client import SimulatedClient
from wgmap_chaos.workloads.fleet import Fleet, Rates, identity
from wgmap_chaos.workloads.hostile import HostilePeers
from wgmap_chaos.workloads.hostile_tenant import portal
from wgmap_chaos.workloads.hostile_tenant.workload import ATTACK_NAMES, HostileTenant
from wgmap_chaos.workloads.operators import Operators
from wgmap_chaos.workloads.policies import Policies
from wgmap_chaos.workloads.renewals import Renewals
from wgmap_chaos.workloads.replication import Digests, Writes

STALENESS_S = 1.0  # the servers' default staleness bound
THREADS = 48  # most of them only wait for I/O


def run(scenario: Scenario, out: Path, command: str) -> Path:
    """Run a scenario, write its files to ``out``, and return the path of the history.

    ``command`` is recorded as the way to repeat it. Raises ConfigError for an impossible scenario,
    and LabError if the run itself fails.
    """
    _fault_types(scenario)  # Reject an impossible scenario before the lab comes up.
    out.mkdir(parents=True, exist_ok=True)
    with interruptible(), _lab(out, scenario) as lab:
        netns = client_host.create(lab.plan)
        with file.Recorder(out / file.NAME) as recorder:
            chaos_run = _Run(scenario, lab, netns, recorder)
            try:
                interruption.run(chaos_run.run(command))
            except ExceptionGroup as group:
                raise _merge_errors(group) from group
    return out / file.NAME


def _fault_types(scenario: Scenario) -> list[FaultType]:
    settings = scenario.run
    nats = sum(group.kind is not Nat.FIREWALL for group in settings.nat)
    return catalogue.choose(
        scenario.faults.kinds,
        settings.servers,
        settings.agents,
        nats,
        settings.engine,
        device_count=DEVICES if settings.group else 0,
        signed_count=settings.signed_agents,
        has_shared_gateway=settings.shared_gateway,
    )


def _merge_errors(group: ExceptionGroup) -> Exception:
    """Merge a group of WgmapErrors into one; return any other group unchanged."""
    expected, unexpected = group.split(WgmapError)
    if expected is None or unexpected is not None:
        return group
    return LabError("; ".join(str(error) for error in _leaves(expected)))


def _leaves(group: BaseExceptionGroup) -> Iterator[BaseException]:
    for error in group.exceptions:
        if isinstance(error, BaseExceptionGroup):
            yield from _leaves(error)
        else:
            yield error


@contextmanager
def _lab(out: Path, scenario: Scenario) -> Iterator[Lab]:
    """Run a lab with adjustable wall clocks and a release to upgrade to; copy logs to ``out``."""
    settings = scenario.run
    with tempfile.TemporaryDirectory(prefix="wgmap-chaos-") as name:
        directory = Path(name)
        releases.make_other(directory / releases.DIRECTORY, settings.upgrade_from)
        lab = Lab(
            directory,
            servers=settings.servers,
            agents=settings.agents + settings.signed_agents,
            signed_agents=settings.signed_agents,
            hosts=customer.HOSTS if settings.shared_gateway else 0,
            no_udp=[customer.WITHOUT_UDP] if settings.shared_gateway else [],
            nats=settings.nat,
            engine=settings.engine,
            group=replace(settings.group, devices=DEVICES) if settings.group else None,
            environments=wallclock.environments(wallclock.build(directory)),
        )
        try:
            with lab:
                yield lab
        finally:
            for log in lab.paths.logs.glob("*.log"):
                (out / log.name).write_bytes(log.read_bytes())


class _Run:
    """Connects the workloads, the injector and the recorder to a running lab."""

    def __init__(self, scenario: Scenario, lab: Lab, netns: str, recorder: file.Recorder) -> None:
        self._scenario = scenario
        self._netns = netns
        self._recorder = recorder
        self._record = recorder.add
        self._lab = lab
        self._servers = client_host.servers(self._lab.file)
        load = scenario.load
        rates = Rates(load.registers, load.lookups, load.refreshes, load.askers)
        self._fleet = Fleet(rates, self._rng("fleet"), self._record)
        seed = scenario.run.seed
        self._hostile = HostilePeers(
            lab, netns, self._servers, seed, self._record, churn_prefixes=load.churn_prefixes
        )
        self._tenant = HostileTenant(
            lab, netns, load.hostile_tenant, self._rng("tenant"), self._record
        )
        self._policies = Policies(self._lab, load.access, self._rng("policies"), self._record)
        self._probes: probes.Probes | None = None
        self._tenants = [0]

    def _rng(self, purpose: str) -> Random:
        return Random(f"{purpose} {self._scenario.run.seed}")  # noqa: S311  # must be reproducible

    async def run(self, command: str) -> None:
        loop = asyncio.get_running_loop()
        loop.set_default_executor(ThreadPoolExecutor(THREADS))
        load = self._scenario.load
        if load.hostile_tenant or self._scenario.run.shared_gateway:
            await portal.open_api(self._lab)  # This restarts processes, so it precedes the watch.
        self._record(self._header(command))
        favoured = favoured_hosts(self._scenario, self._lab.server_names)
        watch = asyncio.create_task(Watch(self._lab, self._record, favoured).run())
        try:
            await self._enrol()
            path = self._recorder.path.with_name("flows.jsonl")
            async with (
                customer.served(self._lab, self._record) as courses,
                self._policies.enforced(),
                flow_process.flows(self._lab, load.flow, path, self._record, courses),
                readers.names(self._lab, load.names, self._rng("names"), self._record),
                readers.events(self._lab, load.events, self._record),
                gateways.observed(self._lab, self._record),
            ):
                async with self._probing(), self._load(), self._tenant.attacking(self._servers):
                    await self._hostile.wait_until_under_way()
                    await asyncio.sleep(self._scenario.run.warm_s)
                    await self._injector().run(self._scenario.run.minutes * 60)
                    healed_at = now()
                converge_s = self._scenario.bounds.converge_s
                await asyncio.gather(
                    convergence.settle(self._lab, healed_at, converge_s, self._record),
                    self._hostile.settle(converge_s),
                    self._policies.settle(converge_s),
                )
        finally:
            watch.cancel()
        clients = [*self._fleet.clients, *self._fleet.retired]
        targets = [client.identity for client in clients]
        if self._probes is not None:
            targets += probes.identities()
        askers = {client.identity.tenant: client for client in clients[: len(self._tenants)]}
        await convergence.record_final_state(self._lab, askers, targets, self._record)
        for record in find_tracebacks(self._lab):
            self._record(record)
        for client in clients:
            client.close()

    def _header(self, command: str) -> Run:
        scenario = self._scenario
        return Run(
            command=command,
            commit=commit(),
            seed=scenario.run.seed,
            engine=scenario.run.engine,
            servers=scenario.run.servers,
            agents=scenario.run.agents,
            devices=tuple(device.name for device in self._lab.devices),
            gateways=scenario.run.group.members if scenario.run.group else (),
            tenants=scenario.load.tenants,
            attacks=ATTACK_NAMES if scenario.load.hostile_tenant else (),
            shared_gateway=scenario.run.shared_gateway,
            names=scenario.load.names > 0,
            events=scenario.load.events > 0,
            clients=scenario.load.clients,
            probes=scenario.load.probes > 0,
            minutes=scenario.run.minutes,
            load=os.getloadavg()[0],
            begun=now(),
            staleness_s=STALENESS_S,
            checkers=scenario.run.checkers,
            **scenario.bounds.model_dump(),
        )

    def _injector(self) -> Injector:
        fault_types = _fault_types(self._scenario)
        section = self._scenario.faults
        return Injector(
            self._lab,
            fault_types,
            section,
            self._rng("faults"),
            self._record,
            self._update_server_keys,
        )

    def _client(self, number: int) -> SimulatedClient:
        rng = self._rng(f"light {number}")
        own = identity(number, self._tenants)
        return SimulatedClient(own, self._netns, self._servers, rng, self._record)

    def _update_server_keys(self) -> None:
        self._servers = client_host.servers(self._lab.file)
        for client in (*self._fleet.clients, *self._fleet.retired):
            client.set_servers(self._servers)
        self._tenant.set_servers(self._servers)
        self._hostile.set_servers(self._servers)
        if self._probes is not None:
            self._probes.set_servers(self._servers)

    async def _enrol(self) -> None:
        load = self._scenario.load
        server = self._lab.file.servers[0]
        self._tenants += await asyncio.to_thread(client_host.add_tenants, server, load.tenants)
        clients = [self._client(number) for number in range(load.clients)]
        peers = [client_host.enrolment(client.identity) for client in clients]
        await asyncio.to_thread(client_host.enrol, server, peers)
        for client in clients:
            self._fleet.add(client)

    @asynccontextmanager
    async def _probing(self) -> AsyncIterator[None]:
        """Run the probes during the block, and add their records to the history afterwards."""
        load = self._scenario.load
        if not load.probes:
            yield
            return
        path = self._recorder.path.with_name("probes.jsonl")
        plan = probes.Plan(self._netns, str(path), load.probes, self._scenario.run.seed)
        self._probes, peers = await probes.Probes.start(plan)
        try:
            await asyncio.to_thread(client_host.enrol, self._lab.file.servers[0], peers)
            self._probes.set_servers(self._servers)
            yield
        finally:
            await self._probes.end()
        for record in file.records(path):
            self._record(record)

    @asynccontextmanager
    async def _load(self) -> AsyncIterator[None]:
        """Run the workloads during the block, and wait for their pending calls afterwards."""
        load = self._scenario.load
        rng = self._rng("operators")
        operators = Operators(self._lab, self._fleet, self._client, rng, self._record)
        contacts = agents.Contacts(self._lab, self._rng("contacts"), self._record)
        rotations = agents.Rotations(self._lab, self._rng("rotations"), self._record)
        renewals = Renewals(self._lab, self._rng("renewals"), self._record)
        writes = Writes(self._lab, self._rng("writes"), self._record)
        digests = Digests(self._lab, self._record)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(writes.run(load.writes))
            tasks.create_task(digests.run(load.digests))
            tasks.create_task(self._fleet.run())
            tasks.create_task(operators.run(load.operators))
            tasks.create_task(contacts.run(load.contacts))
            tasks.create_task(rotations.run(load.rotations))
            tasks.create_task(renewals.run(load.renewals))
            tasks.create_task(self._hostile.run(load.hostile))
            tasks.create_task(self._policies.run())
            try:
                yield
            finally:
                for workload in (
                    self._fleet,
                    writes,
                    digests,
                    operators,
                    contacts,
                    rotations,
                    renewals,
                    self._hostile,
                    self._policies,
                ):
                    workload.stop()


def commit() -> str:
    """Return the commit of this checkout, marked if it has uncommitted changes."""
    argv = ["git", "describe", "--always", "--dirty", "--abbrev=9"]
    result = subprocess.run(
        argv, cwd=Path(__file__).parent, capture_output=True, text=True, check=False
    )
    return result.stdout.strip()

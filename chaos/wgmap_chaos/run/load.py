"""Connects all workloads of a scenario to a running lab."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from random import Random

from wgmap_chaos.history import file
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.waiting import Deadline, until_true
from wgmap_chaos.run import convergence
from wgmap_chaos.run.scenario import Scenario
from wgmap_chaos.workloads import (
    agents,
    client_host,
    customer,
    gateways,
    handshakes,
    probes,
    readers,
    sessions,
    traffic,
    unlocks,
)
from wgmap_chaos.workloads.background import Pace, running
from wgmap_chaos.workloads.fleet import Plan
from wgmap_chaos.workloads.fleet_process import FleetProcess
from wgmap_chaos.workloads.hostile import HostilePeers
from wgmap_chaos.workloads.hostile_tenant.workload import HostileTenant
from wgmap_chaos.workloads.operators import Operators
from wgmap_chaos.workloads.policies import Policies
from wgmap_chaos.workloads.renewals import Renewals
from wgmap_chaos.workloads.replication import Writes, sample_digests


class Load:
    """The workloads of one run."""

    _fleet: FleetProcess  # while the load is applied

    def __init__(self, scenario: Scenario, lab: Lab, recorder: file.Recorder) -> None:
        """Create the host of the simulated clients; raises LabError."""
        load = scenario.load
        self._rates = load
        self._seed = scenario.run.seed
        self._responders = scenario.run.responders
        self._lab = lab
        self._recorder = recorder
        self._record = recorder.add
        self._netns = client_host.create_for_crowd(lab)
        self._servers = client_host.servers(lab.file)
        self._pace = Pace()
        self._hostile = HostilePeers(
            lab, self._netns, self._pace, self._seed, self._record, load.churn_prefixes
        )
        self._hostile.set_servers(self._servers)
        self._tenant = HostileTenant(
            lab, self._netns, load.hostile_tenant, self._pace, self._rng("tenant"), self._record
        )
        self._policies = Policies(lab, load.access, self._rng("policies"), recorder)
        self._renewals = Renewals(lab, self._rng("renewals"), self._record)
        self._owners_address: str | None = None
        self._probes: probes.Probes | None = None
        self._access_changes: list[asyncio.Task[None]] = []

    @asynccontextmanager
    async def applied(self) -> AsyncIterator[None]:
        """Run the workloads during the block, and record the servers' final state after it."""
        plan = await self._enrol()
        if devices := self._lab.devices:
            self._owners_address = await unlocks.give_owner(self._lab, devices[unlocks.OWNED])
        async with FleetProcess.started(plan, self._servers, self._record) as self._fleet:
            async with self._traffic(), self._probing(), self._calls(), self._observations():
                await until_true(self._hostile.is_under_way, "the first hostile peer attacks")
                yield
            await convergence.record_final_state(self._lab, self._fleet, self._record)

    async def converge(self, deadline: Deadline) -> None:
        """Wait until the lab is healthy after faults, and record the result of each check."""
        await convergence.converge(self._lab, self._recorder, self._fleet, deadline)

    async def flush(self) -> None:
        """Wait until the history has all that the simulated clients have recorded so far."""
        await self._fleet.flush()

    async def finish_access_changes(self) -> None:
        """Stop the policy changes, hostile peers and certificate renewals, and wait for them."""
        self._hostile.stop()
        self._policies.stop()
        self._renewals.stop()
        tasks = self._access_changes
        await until_true(lambda: all(task.done() for task in tasks), "the last change of a right")

    def update_server_keys(self) -> None:
        """Tell the simulated clients the keys of servers that were replaced."""
        self._servers = client_host.servers(self._lab.file)
        self._fleet.set_servers(self._servers)
        self._tenant.set_servers(self._servers)
        self._hostile.set_servers(self._servers)
        if self._probes is not None:
            self._probes.set_servers(self._servers)

    def _rng(self, purpose: str) -> Random:
        return Random(f"{purpose} {self._seed}")  # noqa: S311  # must be reproducible

    async def _enrol(self) -> Plan:
        """Add the tenants and enrol the simulated clients; return the plan of their fleet."""
        load = self._rates
        plan = Plan(
            netns=self._netns,
            seed=self._seed,
            responders=self._responders,
            tenants=[0, *await client_host.add_tenants(self._lab, load.tenants)],
            clients=load.clients,
            askers=load.askers,
            peers=load.peers,
            registers=load.registers,
            lookups=load.lookups,
            refreshes=load.refreshes,
            checks=load.checks,
            moves_per_day=load.moves_per_day,
            contacts_per_hour=load.contacts_per_hour,
            has_probes=load.probes > 0,
        )
        await self._import(await asyncio.to_thread(plan.enrolments))
        return plan

    async def _import(self, peers: list[dict[str, object]]) -> None:
        await asyncio.to_thread(client_host.enrol, self._lab.file.servers[0], peers)

    @asynccontextmanager
    async def _traffic(self) -> AsyncIterator[None]:
        await self._policies.apply_first()
        async with customer.served(self._lab, self._rates.flow, self._record) as of_customer:
            courses = traffic.data_courses(self._lab, self._rates.flow)
            courses += *of_customer, *self._policies.courses
            async with traffic.flowing(courses, self._record):
                with handshakes.counted(self._lab, self._record):
                    yield

    @asynccontextmanager
    async def _probing(self) -> AsyncIterator[None]:
        """Run the probes during the block, and add their records to the history afterwards."""
        if not self._rates.probes:
            yield
            return
        path = self._recorder.path.with_name("probes.jsonl")
        plan = probes.Plan(self._netns, str(path), self._rates.probes, self._seed)
        self._probes = await probes.Probes.start(plan)
        try:
            await self._import([host.enrolment() for host in probes.identities()])
            self._probes.set_servers(self._servers)
            await self._probes.wait_until_probing()
            yield
        finally:
            await self._probes.end()
            for record in file.records(path):
                self._record(record)
            path.unlink()

    @asynccontextmanager
    async def _calls(self) -> AsyncIterator[None]:
        """Run the workloads that change state during the block; then await their open requests."""
        rates = self._rates
        rng = self._rng("operators")
        operators = Operators(self._lab, self._fleet, rng, self._record)
        writes = Writes(self._lab, self._rng("writes"), self._record)
        async with self._tenant.attacking(self._servers), asyncio.TaskGroup() as tasks:
            tasks.create_task(writes.run(rates.writes))
            tasks.create_task(self._fleet.run())
            operating = tasks.create_task(operators.run(rates.operators))
            self._access_changes = [
                tasks.create_task(self._hostile.run(rates.hostile)),
                tasks.create_task(self._policies.run()),
                tasks.create_task(self._renewals.run(rates.renewals)),
            ]
            yield
            writes.stop()
            operators.stop()
            await operating  # Its last operation may still add a client to the fleet.
            self._fleet.stop()

    @asynccontextmanager
    async def _observations(self) -> AsyncIterator[None]:
        """Run the observing workloads, whose pending calls can be cancelled at the end."""
        lab = self._lab
        rates = self._rates
        async with running(
            self._pace.run(self._record),
            self._hostile.dump_devices(),
            sample_digests(lab, rates.digests, self._record),
            agents.make_contacts(lab, rates.contacts, self._rng("contacts"), self._record),
            sessions.observe(lab.file.agents, self._record),
            gateways.observe_holder(lab, self._record),
            unlocks.repeat(lab, self._owners_address, self._record),
            readers.query_names(lab, rates.names, self._record),
            readers.follow_events(lab, rates.events, self._record),
        ):
            yield

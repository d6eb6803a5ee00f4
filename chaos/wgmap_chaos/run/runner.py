"""Runs a scenario: starts the lab and its load, plays the rounds, and records all of it."""

import asyncio
import os
import subprocess
import tempfile
import traceback
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from wgmap.clock import now
from wgmap.errors import ConfigError, WgmapError, first_error
from wgmap_chaos.faults import releases, snapshots, wallclock
from wgmap_chaos.faults.gateways import DEVICES
from wgmap_chaos.history import file
from wgmap_chaos.history.history import History
from wgmap_chaos.history.records import Abort, Fleet, Op, Run
from wgmap_chaos.lab import interruption
from wgmap_chaos.lab.errors import StuckError
from wgmap_chaos.lab.interruption import interruptible
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.run.load import Load
from wgmap_chaos.run.meter import measure_servers
from wgmap_chaos.run.rounds import WITHOUT_FAULTS, Rounds
from wgmap_chaos.run.scenario import Scenario
from wgmap_chaos.run.schedule import PlannedRound, Schedule
from wgmap_chaos.run.watch import Watch, find_tracebacks
from wgmap_chaos.workloads import customer
from wgmap_chaos.workloads.background import running
from wgmap_chaos.workloads.hostile_tenant import portal

STALENESS_S = 1.0  # the servers' default staleness bound
THREADS = 96  # most of them only wait for I/O


class Runner:
    """One run of a scenario, or of some of its rounds."""

    def __init__(self, scenario: Scenario, command: str, numbers: Sequence[int] = ()) -> None:
        """Plan a scenario's rounds of faults: all, or those in ``numbers``. Raises ConfigError.

        ``command`` is the command line that repeats the run.
        """
        self._scenario = scenario
        self._command = command
        self._schedule = Schedule(scenario)
        whole = self._schedule.select(range(1, self._schedule.length + 1))
        self.planned = self._schedule.select(numbers) if numbers else whole
        if not self.planned:
            raise ConfigError(f"these rounds are left out: {'; '.join(self._schedule.left_out)}")
        self._share = min(1.0, len(self.planned) / len(whole))
        self._rounds: Rounds | None = None

    def run(self, out: Path) -> History:
        """Play the rounds, write the history and the logs to ``out``, and return the history.

        An error that ends the run early is recorded too. Raises LabError after a signal.
        """
        out.mkdir(parents=True, exist_ok=True)
        for fault in self._schedule.left_out:
            print(f"left out: {fault}")
        print(f"starting the lab for {len(self.planned)} rounds", flush=True)
        with interruptible(), file.Recorder(out / file.NAME) as recorder:
            recorder.add(self._header())
            try:
                with _lab(recorder, self._scenario) as lab:
                    interruption.run(self._play(lab, recorder))
            except Exception as error:  # noqa: BLE001  # What was seen so far is still judged.
                interruption.check()
                recorder.add(self._describe(error))
        return recorder.history

    async def _play(self, lab: Lab, recorder: file.Recorder) -> None:
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(THREADS))
        scenario = self._scenario
        # These two restart processes, so they precede the watch.
        if set(snapshots.KINDS) & set(self._schedule.kinds):
            await snapshots.make_frequent(lab)
        if scenario.load.hostile_tenant or scenario.run.shared_gateway:
            await portal.open_api(lab)
        load = Load(scenario, lab, recorder)
        rounds = Rounds(lab, recorder, load.converge, load.update_server_keys, load.flush)
        observers = [Watch(lab, recorder.add).run()]
        if scenario.run.fleet:
            observers.append(measure_servers(lab, recorder.add))
        async with running(*observers), load.applied():
            self._rounds = rounds
            await rounds.play(WITHOUT_FAULTS)
            for planned in self._all_rounds():
                print(f"round {planned.number:2}: {await rounds.play(planned)}", flush=True)
            await load.finish_access_changes()
            await rounds.play(WITHOUT_FAULTS)

    def _all_rounds(self) -> Iterator[PlannedRound]:
        """Yield the planned rounds of faults, then further ones for the scenario's ``minutes``."""
        yield from self.planned
        end = now() + 60 * self._scenario.run.minutes
        for further in self._schedule.after(self.planned[-1].number):
            if now() >= end:
                return
            yield further

    def _describe(self, error: Exception) -> Abort:
        cause = first_error(error) if isinstance(error, ExceptionGroup) else error
        if not isinstance(cause, WgmapError):
            traceback.print_exception(error)
        return Abort(
            at=now(),
            round=self._rounds.current if self._rounds else 0,
            error=str(cause) if isinstance(cause, WgmapError) else repr(cause),
            is_stuck=self._rounds is not None and isinstance(cause, StuckError),
        )

    def _header(self) -> Run:
        settings = self._scenario.run
        load = self._scenario.load
        rates = {
            Op.LOOKUP: load.lookups,
            Op.REFRESH: load.refreshes,
            Op.CHECK: load.checks,
            Op.REGISTER: load.registers,
            Op.ENROL: load.writes,
            Op.REVOKE: load.writes,
            Op.CLOSE: load.access,
        }
        # A run of only some rounds must reach a proportional part of the minimum counts.
        owed = {name: int(count * self._share) for name, count in self._scenario.minimums.items()}
        fleet = Fleet(
            tenants=load.tenants + 1,
            responders=settings.responders,
            contacts_per_hour=load.contacts_per_hour,
            moves_per_day=load.moves_per_day,
            cores=len(os.sched_getaffinity(0)),
        )
        return Run(
            command=self._command,
            commit=commit(),
            seed=settings.seed,
            engine=settings.engine,
            servers=settings.servers,
            agents=settings.agents,
            clients=load.clients,
            fleet=fleet if settings.fleet else None,
            operations=tuple(op for op, rate in rates.items() if rate),
            probes=load.probes > 0,
            load=os.getloadavg()[0],
            begun=now(),
            staleness_s=STALENESS_S,
            minimums={name: count for name, count in owed.items() if count},
            left_out=self._schedule.left_out,
        )


@contextmanager
def _lab(recorder: file.Recorder, scenario: Scenario) -> Iterator[Lab]:
    """Run a lab with adjustable wall clocks and a release to upgrade to, and keep its logs."""
    settings = scenario.run
    with tempfile.TemporaryDirectory(prefix="wgmap-chaos-") as name:
        directory = Path(name)
        other = releases.make_other(directory / releases.DIRECTORY, settings.upgrade_from)
        # An earlier release can return only to a cluster that has its format.
        founder = releases.environment(other)["PYTHONPATH"] if settings.upgrade_from else ""
        lab = Lab(
            directory,
            servers=settings.servers,
            responders=settings.responders,
            agents=settings.agents + settings.signed_agents,
            signed_agents=settings.signed_agents,
            hosts=customer.HOSTS if settings.shared_gateway else 0,
            no_udp=[customer.WITHOUT_UDP] if settings.shared_gateway else [],
            nats=settings.nat,
            engine=settings.engine,
            group=replace(settings.group, devices=DEVICES) if settings.group else None,
            founder=founder,
            environments=wallclock.environments(wallclock.build(directory)),
        )
        try:
            with lab:
                yield lab
        finally:
            for log in lab.paths.logs.glob("*.log"):
                recorder.path.with_name(log.name).write_bytes(log.read_bytes())
            for record in find_tracebacks(lab):
                recorder.add(record)


def commit() -> str:
    """Return the commit of this checkout, marked if it has uncommitted changes."""
    argv = ["git", "describe", "--always", "--dirty", "--abbrev=9"]
    result = subprocess.run(
        argv, cwd=Path(__file__).parent, capture_output=True, text=True, check=False
    )
    return result.stdout.strip()

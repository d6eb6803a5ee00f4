"""The interface between the runner and a benchmark.

A benchmark is a module with a ``BENCHMARK``. Each of its cases is a generator of samples that gets
a ``Run``, which provides sizes, labs and priorities. To add one, list it in ``__main__.NAMES``.
"""

import os
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from bench.samples import Sample, Target
from wgmap_chaos.lab import priority, shell
from wgmap_chaos.lab.errors import LabError
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.namespace import Namespace
from wgmap_chaos.lab.topology import Engine, GroupOptions, Nat, NatGroup

ROOT = Path(__file__).resolve().parent.parent
TENANTS_VARIABLE = "WGMAP_BENCH_TENANTS"  # overrides the largest number of tenants
HOSTS_VARIABLE = "WGMAP_BENCH_HOSTS"  # overrides the largest fleet that has peers
T = TypeVar("T")


@dataclass(frozen=True)
class Run:
    """One run of a benchmark.

    A short run only shows that the benchmark works. It has tiny sizes and leaves priorities alone,
    so its figures mean nothing. ``responders`` is their number in each server.
    """

    short: bool
    responders: int = 1

    def size(self, full: T, *, short: T) -> T:
        """Return a parameter's full value, or its reduced value in a short run."""
        return short if self.short else full

    def require(self, program: str) -> None:
        """Raise LabError unless a program is installed."""
        if shutil.which(program) is None:
            raise LabError(f"this case needs {program}; install it")

    @contextmanager
    def directory(self) -> Iterator[Path]:
        """Provide a temporary directory."""
        with tempfile.TemporaryDirectory(prefix="wgmap-bench-") as name:
            yield Path(name)

    @contextmanager
    def lab(  # the options of `lab up`
        self,
        *,
        servers: int = 3,
        agents: int | Sequence[Nat | None],
        delay_ms: float = 0.0,
        engine: Engine = Engine.EMBEDDED,
        group: GroupOptions | None = None,
        is_signed: bool = False,
    ) -> Iterator[Lab]:
        """Provide a lab. ``agents`` is their number, or the NAT in front of each.

        ``delay_ms`` is the one-way delay of the underlay. Raises LabError.
        """
        kinds = [None] * agents if isinstance(agents, int) else agents
        nats = [NatGroup(kind, (f"a{number}",)) for number, kind in enumerate(kinds, 1) if kind]
        with Lab(
            servers=servers,
            responders=self.responders,
            agents=len(kinds),
            nats=nats,
            engine=engine,
            group=group,
            delay_ms=delay_ms,
            is_signed=is_signed,
        ) as lab:
            self.prioritize(lab)
            yield lab

    @contextmanager
    def private_network(self) -> Iterator[None]:
        """Move this thread and its new children to a namespace that has only loopback."""
        namespace = Namespace(f"bench-{os.getpid()}")
        with ExitStack() as stack:
            shell.run(["ip", "netns", "add", namespace.name])
            try:
                namespace.ip("link", "set", "lo", "up")
                stack.enter_context(namespace.entered())
            finally:
                # Without its name, the namespace ends with its last process, even after a crash.
                shell.run(["ip", "netns", "delete", namespace.name])
            yield

    def prioritize(self, lab: Lab | None = None, pids: Iterable[int] = ()) -> None:
        """Give the runner, a lab and other processes the same priority, above other work.

        Call it again after a daemon of the lab was restarted.
        """
        if not self.short:
            lab_pids = priority.of_lab(lab.file) if lab else []
            priority.favour([os.getpid(), *lab_pids, *pids])

    @contextmanager
    def real_time(self, pids: Iterable[int]) -> Iterator[None]:
        """Let the runner and these processes preempt all others (sched(7), SCHED_RR)."""
        if not self.short:
            priority.run_first([os.getpid(), *pids])
        try:
            yield
        finally:
            os.sched_setscheduler(0, os.SCHED_OTHER, os.sched_param(0))


@dataclass(frozen=True)
class Benchmark:
    """A benchmark's summary in one line, its cases by name, and its targets.

    With ``x_metric``, its plot has a line for each other metric of the same unit, over that one.
    With ``y_unit`` too, the lines are the metrics of that unit, over a logarithmic axis.
    ``takes_responders`` says that all its cases follow ``Run.responders``.
    ``only_counts`` says that it measures no time, and so needs no priority over other work.
    """

    summary: str
    cases: Mapping[str, Callable[[Run], Iterator[Sample]]]
    targets: Sequence[Target] = ()
    x_metric: str | None = None
    y_unit: str | None = None
    takes_responders: bool = False
    only_counts: bool = False

"""Runs one tenant's agent in a thread of a worker, beside the agents of other tenants.

The thread has an event loop of its own, and is in the tenant's network and mount namespaces. Other
threads reach the service only through that loop's ``call_soon_threadsafe``.
"""

import asyncio
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from wgmap.clock import now
from wgmap.daemon import log
from wgmap.protocol.shared_gateways import MAX_PROBLEM
from wgmap_agent.core.control.holding import SPLIT_FIX
from wgmap_agent.core.hosting import Hosting
from wgmap_agent.core.problems import Note, Problem
from wgmap_agent.daemon import serving
from wgmap_agent.daemon.service import Service
from wgmap_agent.shared_gateway import notes, tenant_bounds
from wgmap_agent.shared_gateway.messages import Health

NOTES_INTERVAL_S = 30.0  # The kernel keeps its sample of a dropped packet for a minute.
HOSTING = Hosting(
    machine_decides_role=True,
    drift_check_slowdown=60.0,  # A tenant's namespace has no other program.
    # A tunnel's silence is dated to the dump before it. With WireGuard's 10 s for an answer, this
    # must stay below ``Settings.lost_s``.
    quiet_poll_s=4.0,
    health_interval_s=10.0,
    has_other_firewall=False,
    has_own_namespace=True,
    has_spare_port=False,  # The machine translates only the slot's ports.
    max_grant_bytes=tenant_bounds.MAX_GRANT_BYTES,
)
SPLIT_BRAIN = "both machines have the floating address; let VRRP pass between them"


async def serve(service: Service, name: str, on_health: Callable[[Health], None]) -> None:
    """Run a service that was made with HOSTING, until its ``stop`` is called.

    This must be the main coroutine of the current thread's ``asyncio.run``. Log lines carry the
    tenant's ``name``. ``on_health`` is called in this thread, at the start and after each change.
    However this ends, the service has released all that it held, and its tunnels stay up.

    Raises ConfigError or ConflictError. Any other exception is a bug; a new ``Service`` may follow.
    """
    source = log.Source(name)
    source.attach()
    # The executor's threads are started from this one, so they inherit its namespaces.
    executor = ThreadPoolExecutor(tenant_bounds.EXECUTOR_THREADS, name, initializer=source.attach)
    asyncio.get_running_loop().set_default_executor(executor)
    reporter = HealthReporter(service, on_health)
    await serving.serve(service, partial(service.run_housekeeping, reporter.check))


class HealthReporter:
    """Reports a service's health when it changes.

    ``Health.problem`` is cheap. The notes need a whole status and the kernel's samples of dropped
    packets. So they are read only when a problem is new, and otherwise every NOTES_INTERVAL_S.
    """

    def __init__(self, service: Service, on_health: Callable[[Health], None]) -> None:
        self._service = service
        self._on_health = on_health
        self._reported: Health | None = None
        self._causes: tuple[str, ...] = ()  # all problems at the last reading
        self._next_notes_at = 0.0

    def check(self) -> None:
        """Look at the service, and call ``on_health`` if its health differs from the last one."""
        own_problems = self._service.problems.all(now())
        problem = self._why_not_serving(own_problems)
        causes = problem, *(each.what for each in own_problems)
        if causes == self._causes and now() < self._next_notes_at:
            return
        self._causes = causes
        self._next_notes_at = now() + NOTES_INTERVAL_S
        status = self._service.status()
        problems = [Note(each.what, each.fix) for each in status.problems]
        health = Health(problem, notes.choose([*problems, *status.notes]))
        if health != self._reported:
            self._reported = health
            self._on_health(health)

    def _why_not_serving(self, problems: tuple[Problem, ...]) -> str:
        if not self._service.is_registered:
            text = "its agent is not registered"
        elif self._service.gateway.runner is None:
            text = "its gateway does not run"
        elif any(problem.fix == SPLIT_FIX for problem in problems):
            return SPLIT_BRAIN
        else:
            return ""
        causes = [problem.what for problem in problems[:1]]
        return notes.printable(": ".join([text, *causes]), MAX_PROBLEM)

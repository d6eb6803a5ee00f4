"""Runs one tenant's agent in a thread of a worker, beside the agents of other tenants.

The thread has an event loop of its own, and is in the tenant's network and mount namespaces. Other
threads reach the service only through that loop's ``call_soon_threadsafe``.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import NamedTuple, NoReturn

from wgmap.protocol.shared_gateways import MAX_PROBLEM
from wgmap_agent.core.control.holding import SPLIT_FIX
from wgmap_agent.core.hosting import Hosting
from wgmap_agent.core.problems import Note
from wgmap_agent.core.types import Status
from wgmap_agent.daemon import serving
from wgmap_agent.daemon.service import Service
from wgmap_agent.shared_gateway import notes, tenant_bounds

# A tenant's namespace has no other program, and no other firewall.
HOSTING = Hosting(
    machine_decides_role=True,
    min_audit_interval_s=30.0,
    has_other_firewall=False,
    max_grant_bytes=tenant_bounds.MAX_GRANT_BYTES,
)
SPLIT_BRAIN = "both machines have the floating address; let VRRP pass between them"


class Health(NamedTuple):
    """The state of a tenant's agent, as printable text."""

    complaint: str  # the reason why it does not serve its tenant; empty if it does
    notes: tuple[Note, ...]  # its problems and its notes, from ``notes.choose``


async def serve(service: Service, name: str, on_health: Callable[[Health], None]) -> None:
    """Run a service that was made with HOSTING, until its ``stop`` is called.

    This must be the main coroutine of the current thread's ``asyncio.run``. Log lines carry the
    tenant's ``name``. ``on_health`` is called in this thread, at the start and after each change.
    However this ends, the service has released all that it held, and its tunnels stay up.

    Raises ConfigError or ConflictError. Any other exception is a bug; a new ``Service`` may follow.
    """
    del name
    await serving.serve(service, partial(_watch_health, service, on_health))


async def _watch_health(service: Service, on_health: Callable[[Health], None]) -> NoReturn:
    reported = None
    while True:
        status = service.status()
        problems = (Note(problem.what, problem.fix) for problem in status.problems)
        health = Health(_complaint(status), notes.choose([*problems, *status.notes]))
        if health != reported:
            reported = health
            on_health(health)
        await asyncio.sleep(1.0)


def _complaint(status: Status) -> str:
    if not status.registered:
        text = "its agent is not registered"
    elif status.gateway is None or not status.gateway.is_running:
        text = "its gateway does not run"
    elif any(problem.fix == SPLIT_FIX for problem in status.problems):
        return SPLIT_BRAIN
    else:
        return ""
    causes = [problem.what for problem in status.problems if problem.peer is None]
    return notes.printable(": ".join([text, *causes[:1]]), MAX_PROBLEM)

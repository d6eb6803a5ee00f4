"""Runs a ``Service`` with its control socket and its background tasks, in the current thread.

Whatever belongs to a process, such as signals and garbage collection, is left to the caller:
``process`` for an agent of its own, or a worker of a shared gateway for many.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack

from wgmap_agent.daemon.control_socket import ControlSocket
from wgmap_agent.daemon.service import Service


async def serve(service: Service, *jobs: Callable[[], Awaitable[object]]) -> None:
    """Run a service until its ``stop`` is called, and ``jobs`` beside it.

    One of those must be ``Service.run_housekeeping``, with the caller's way to report health.

    However this ends, the service is closed, and its tunnels stay up. Raises ConfigError, or
    ConflictError if another agent has the control socket. Any other exception is a bug.
    """
    async with AsyncExitStack() as stack:
        control_socket = ControlSocket(service)
        try:
            await control_socket.start()
            # The client of a "stop" waits for this socket, so it closes last.
            stack.push_async_callback(control_socket.close)
        finally:
            stack.callback(service.close)
        async with asyncio.TaskGroup() as tasks:
            background = [tasks.create_task(_run(job)) for job in (service.gateway.run, *jobs)]
            await service.run()
            await service.gateway.repair_before_stop()
            for task in background:
                task.cancel()


async def _run(job: Callable[[], Awaitable[object]]) -> None:
    await job()

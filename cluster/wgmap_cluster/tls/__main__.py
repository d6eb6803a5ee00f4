"""``python -m wgmap_cluster.tls --config FILE --socket-fd N``; started by the supervisor."""

import argparse
import asyncio
import contextlib
import os
import socket
import sys
from asyncio.sslproto import SSLProtocol
from pathlib import Path

from wgmap.config import load
from wgmap.daemon import log
from wgmap.daemon.signals import on_shutdown_signal
from wgmap.errors import ExitCode, WgmapError
from wgmap_cluster.config import ServerConfig
from wgmap_cluster.runtime import watchdog
from wgmap_cluster.stream import link_owners
from wgmap_cluster.tls import certificate, sandbox
from wgmap_cluster.tls.listener import Listener

NICE = 5  # Anybody can keep this process busy, so lookups and the log take precedence.
# For each connection. asyncio's own 256 KB would add up to more than a gigabyte.
TLS_BUFFER_BYTES = 16 << 10


def main() -> int:
    """Serve TLS links until SIGTERM or SIGINT, and return the exit code."""
    parser = argparse.ArgumentParser(prog="wgmap-tls", description=__doc__)
    parser.add_argument("--config", type=Path, required=True)
    parser.add_argument("--socket-fd", type=int, required=True)
    options = parser.parse_args()
    log.setup("wgmap-tls")
    with contextlib.suppress(PermissionError):  # The systemd unit may forbid it.
        os.nice(NICE)
    SSLProtocol.max_size = TLS_BUFFER_BYTES
    try:
        config = load(options.config, ServerConfig)
        control = config.control
        owners = link_owners.listen(config.server.state_dir)
        listener = Listener(certificate.make_context(control), control.port, owners)
        with contextlib.suppress(asyncio.CancelledError):
            asyncio.run(_run(listener, socket.socket(fileno=options.socket_fd)))
    except WgmapError as error:
        sys.stderr.write(f"wgmap-tls: {error}\n")
        return error.exit_code
    return ExitCode.OK


async def _run(listener: Listener, listening: socket.socket) -> None:
    task = asyncio.current_task()
    assert task is not None, "runs in a task"
    # aiohttp leaves some errors to the loop, such as a host name that it cannot decode. Anybody
    # could fill the journal with them. A failure of one of our own tasks ends the process.
    task.get_loop().set_exception_handler(lambda _loop, _context: None)
    with on_shutdown_signal(task.cancel):
        assert listening.family == socket.AF_INET6, "the sandbox relies on it"
        sandbox.enter()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(watchdog.heartbeat())
            tasks.create_task(listener.serve(listening))
            watchdog.notify(watchdog.READY)


if __name__ == "__main__":
    sys.exit(main())

"""``python -m wgmap_cluster.responder --config FILE --socket-fd N [N ...]``.

Started by the supervisor, which owns the UDP sockets, for LISP and for DNS, and the raw ones for
probes, and passes them down. It is ready as soon as answers are authoritative for the first time.
"""

import argparse
import asyncio
import contextlib
import ipaddress
import os
import random
import socket
import sys
from functools import partial
from pathlib import Path

from wgmap.config import load
from wgmap.daemon import log
from wgmap.daemon.signals import on_shutdown_signal
from wgmap.errors import ExitCode, WgmapError
from wgmap_cluster.config import ServerConfig
from wgmap_cluster.interfaces.endpoints import ControlTunnels
from wgmap_cluster.interfaces.setup import control_tunnel, open_interface, relay_key
from wgmap_cluster.responder.dns import DnsServer
from wgmap_cluster.responder.limits import Settings
from wgmap_cluster.responder.reflector import Reflector
from wgmap_cluster.responder.runner import Responder
from wgmap_cluster.responder.service import Service

NICE = -5  # packets wait for it, so it does not wait for a processor
REFRESH_S = 2.0  # the agent has asked another server by then


def main() -> int:
    """Run a responder until SIGTERM or SIGINT."""
    parser = argparse.ArgumentParser(prog="wgmap-responder", description=__doc__)
    parser.add_argument("--config", type=Path, required=True)
    parser.add_argument("--socket-fd", type=int, nargs="+", required=True)
    options = parser.parse_args()
    log.setup("wgmap-responder")
    with contextlib.suppress(PermissionError):  # it takes root, or LimitNICE as in the unit
        os.nice(NICE)
    try:
        config = load(options.config, ServerConfig)
        udp, *others = map(_inherited, options.socket_fd)
    except WgmapError as error:
        sys.stderr.write(f"wgmap-responder: {error}\n")
        return error.exit_code
    with contextlib.suppress(asyncio.CancelledError):
        asyncio.run(_run(config, udp, others))
    return ExitCode.OK


def _inherited(number: int) -> socket.socket:
    """Take over a socket of the supervisor; raises WgmapError."""
    try:
        udp = socket.socket(fileno=number)
        if udp.type == socket.SOCK_STREAM or udp.family not in (socket.AF_INET, socket.AF_INET6):
            raise WgmapError(f"--socket-fd {number} is no UDP socket")
    except OSError as error:
        raise WgmapError(f"--socket-fd {number}: {error.strerror}") from error
    udp.setblocking(False)
    return udp


def _settings(config: ServerConfig, udp: socket.socket) -> Settings:
    address = ipaddress.ip_address(udp.getsockname()[0])
    timeout_s = min(config.server.staleness_s, REFRESH_S)
    # Without tunnels a source address proves nothing: an unknown host could use up the limit of a
    # peer. The replica limits what it accepts, and load generators send as fast as they can.
    if config.control.insecure_listen:
        return Settings(address, timeout_s, requests=None, registers=None, fan_out=None)
    return Settings(address, timeout_s, relay=relay_key(config))


async def _run(config: ServerConfig, udp: socket.socket, others: list[socket.socket]) -> None:
    # Nonces must not be guessed, so they come from the operating system.
    opening = partial(open_interface, config.control.interface)
    tunnels = ControlTunnels(None if config.control.insecure_listen else opening)
    service = Service(_settings(config, udp), random.SystemRandom(), tunnels)
    responder = Responder(service, udp, config.server.state_dir)
    probes = [one for one in others if one.type == socket.SOCK_RAW]
    if probes and (control := control_tunnel(config)):
        Reflector(probes, control.port, control.key.public, service.counters)
    for one in others:
        if one not in probes:
            DnsServer(one, service.follower, service.counters, service.budget).start()
    task = asyncio.current_task()
    assert task is not None, "runs in a task"
    with on_shutdown_signal(task.cancel):
        await responder.run()


if __name__ == "__main__":
    sys.exit(main())

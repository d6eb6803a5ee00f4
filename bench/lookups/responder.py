"""A program that runs a responder as behind control tunnels, but on loopback.

    python responder.py STATE_DIR PORT PROBE_PORT RELAY_KEY

It has the usual limits, a relay, and raw sockets for NAT probes. The previous release runs this
file too, so it may import only what both releases have.
"""

import asyncio
import logging
import os
import random
import socket
import sys
from ipaddress import IPv6Address
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from wgmap.net.udp import open_socket
from wgmap.wg.keys import PublicKey
from wgmap_cluster.responder.__main__ import NICE
from wgmap_cluster.responder.cookies import SECRET_BYTES, Cookies
from wgmap_cluster.responder.limits import Settings
from wgmap_cluster.responder.reflector import Reflector
from wgmap_cluster.responder.runner import Responder
from wgmap_cluster.responder.service import Service
from wgmap_cluster.supervisor.sockets import open_probe_sockets

ADDRESS = IPv6Address("::1")


async def serve(state_dir: Path, port: int, probe_port: int, key: PublicKey) -> None:
    """Answer until the process is killed. The replica listens in ``state_dir``."""
    service = Service(Settings(ADDRESS, relay=key), random.SystemRandom(), None)
    control: Any = SimpleNamespace(port=probe_port)  # No other part of a tunnel is needed.
    cookies = Cookies(os.urandom(SECRET_BYTES))
    sockets = open_probe_sockets(control)
    Reflector(sockets, probe_port, key, cookies, service.counters, service.searches)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as in_place_of_wireguard:
        in_place_of_wireguard.bind(("127.0.0.1", probe_port))  # Or each probe would get an ICMP.
        await Responder(service, open_socket(ADDRESS, port), state_dir).run()


def main(state_dir: str, port: str, probe_port: str, key: str) -> None:
    """Run the responder with the program's arguments."""
    logging.disable(logging.WARNING)  # It would warn when its replica is killed at the end.
    os.nice(NICE)
    asyncio.run(serve(Path(state_dir), int(port), int(probe_port), PublicKey(bytes.fromhex(key))))


if __name__ == "__main__":
    main(*sys.argv[1:])

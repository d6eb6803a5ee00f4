"""What a host asks the map servers by an invitation: through a control tunnel for this alone.

Each attempt has an interface of its own, and one of the invitation's keys by chance: of two hosts
that use one key at a time, one gets no answer. The servers are asked in turn, so one that is dead
costs next to nothing.
"""

import asyncio
import random
import socket
from contextlib import closing, suppress
from datetime import UTC, datetime
from ipaddress import IPv6Network, ip_interface
from itertools import cycle

from wgmap.addresses import control_address, host_prefix
from wgmap.clock import now
from wgmap.errors import UnavailableError
from wgmap.lisp.codec import MAX_DATAGRAM
from wgmap.net.iproute import Network
from wgmap.net.udp import open_socket
from wgmap.protocol.joining import MAX_HOST, Answer, Invitation, Request, Status, decode, encode
from wgmap.wg import probe
from wgmap.wg.device import DeviceConfig, PeerConfig
from wgmap.wg.keys import PublicKey

PORT = 4342
ATTEMPTS_S = 1.0, 2.0, 3.0, 4.0, 5.0  # how long each waits for an answer
HEDGE_S = 0.15  # until the next server is asked
NO_QUORUM = "the map servers have no quorum; nothing was changed, try again later"


async def ask(invitation: Invitation, interface: str, control_key: PublicKey) -> Answer:
    """Hand over this host's key; raises UnavailableError, DeviceError, NetworkError, ConfigError.

    ``interface``: what to call the one that is made for it.
    """
    request = encode(Request(bytes(control_key), socket.gethostname()[:MAX_HOST]))
    backend, answer = await probe.choose(), None
    async with Network() as network:
        for wait_s in ATTEMPTS_S:
            key = random.choice(invitation.private_keys())  # noqa: S311  # no secret
            try:
                device = await backend.open(interface)
                await device.configure(DeviceConfig(key, peers=_peers(invitation)))
                await device.close()
                await network.up(interface)
                address = control_address(IPv6Network((invitation.prefix << 64, 64)), key.public)
                await network.add_address(interface, ip_interface((address, 64)))
                with closing(open_socket(address, 0, interface)) as opened:
                    answer = await _exchange(opened, invitation, request, now() + wait_s) or answer
            finally:
                await backend.remove(interface)
            if answer is not None and answer.status is not Status.UNAVAILABLE:
                return answer
    raise UnavailableError(_silence(invitation) if answer is None else NO_QUORUM)


def _peers(invitation: Invitation) -> tuple[PeerConfig, ...]:
    return tuple(
        PeerConfig(
            PublicKey(one.key), one.endpoint, (host_prefix(invitation.control_address(one)),)
        )
        for one in invitation.servers
    )


async def _exchange(
    opened: socket.socket, invitation: Invitation, request: bytes, end: float
) -> Answer | None:
    """Ask one server after the other until one has decided; None: none answers."""
    loop, answer = asyncio.get_running_loop(), None
    for server in cycle(invitation.servers):
        if now() >= end:
            break
        with suppress(OSError, ValueError, TimeoutError):
            async with asyncio.timeout(HEDGE_S):
                await loop.sock_sendto(
                    opened, request, (str(invitation.control_address(server)), PORT)
                )
                answer = decode(await loop.sock_recv(opened, MAX_DATAGRAM), Answer)
        if answer is not None and answer.status is not Status.UNAVAILABLE:
            break
    return answer


def _silence(invitation: Invitation) -> str:
    *others, last = (str(one.endpoint) for one in invitation.servers)
    tried = f"{', '.join(others)} and {last}" if others else last
    until = datetime.fromtimestamp(invitation.expires, UTC)
    return (
        f"no map server answers at {tried} (UDP). Is that blocked on the way?"
        f" Or the invitation is gone: it was valid until {until:%Y-%m-%d %H:%M} UTC"
    )

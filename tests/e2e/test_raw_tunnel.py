"""The tunnel of a raw client, which is WireGuard without a device, against a real one."""

import asyncio
import contextlib
import ipaddress
import socket

import pytest

from support.netns import netbed
from wgmap.addresses import Endpoint, control_address
from wgmap.net.iproute import Network
from wgmap.wg.interface import Backend, InterfaceConfig, PeerConfig
from wgmap.wg.keys import PrivateKey
from wgmap_chaos.crowd.identity import ServerEndpoint
from wgmap_chaos.lab.namespace import socket_in
from wgmap_chaos.workloads.raw_client import RawTunnel
from wgmap_cluster.config import CONTROL_PORT
from wgmap_cluster.interfaces.setup import TunnelSpec, ensure_interface

pytestmark = [pytest.mark.slow, pytest.mark.netns]
PREFIX = ipaddress.IPv6Network("fd77:676d:6170::/64")
OWN = ipaddress.IPv6Address("fd77:676d:6170::1")


async def test_a_raw_tunnel_exchanges_messages_with_a_real_wireguard_device(
    backend: Backend,
) -> None:
    key = PrivateKey.generate()
    address = control_address(PREFIX, key.public)
    with netbed("lt") as bed:
        server, client = bed.namespace("s"), bed.namespace("c")
        bed.veth(server, client, ["192.0.2.1/24"], ["192.0.2.10/24"])
        server_key = PrivateKey.generate()
        spec = TunnelSpec(bed.name("c"), server_key, CONTROL_PORT, OWN, PREFIX)
        async with contextlib.AsyncExitStack() as stack:
            with server.entered():
                network = await stack.enter_async_context(Network())
                device = await ensure_interface(backend, network, spec)
            stack.push_async_callback(device.close)
            peer = PeerConfig(key.public, allowed_ips=(ipaddress.ip_network(address),))
            await device.configure(InterfaceConfig(peers=(peer,)))
            far = stack.enter_context(socket_in(server.name, socket.AF_INET6))
            far.bind((str(OWN), 4342))
            near = stack.enter_context(socket_in(client.name, socket.AF_INET))

            def send(data: bytes, target: tuple[str, int]) -> None:
                near.sendto(data, target)

            place = ServerEndpoint("ms1", ("192.0.2.1", spec.port), server_key.public, OWN)
            tunnel = RawTunnel(key, address, place, send)
            assert await answered(tunnel, near, far, b"first") == b"an answer"
            # The same again after the server's device has lost its sessions, as in a reboot.
            gone = PeerConfig(key.public, remove=True)
            await device.configure(InterfaceConfig(peers=(gone,)))
            await device.configure(InterfaceConfig(peers=(peer,)))
            assert await answered(tunnel, near, far, b"second") == b"an answer"
            # And where the server begins: it lost its sessions, and knows where the client is.
            there = Endpoint(ipaddress.ip_address("192.0.2.10"), near.getsockname()[1])
            peer = PeerConfig(key.public, there, (ipaddress.ip_network(address),))
            await device.configure(InterfaceConfig(peers=(gone, peer)))
            loop = asyncio.get_running_loop()
            await loop.sock_sendto(far, b"unsolicited", (str(address), 4342))
            assert await asyncio.wait_for(hear(tunnel, near), 20) == b"unsolicited"


async def answered(
    tunnel: RawTunnel, near: socket.socket, far: socket.socket, request: bytes
) -> bytes | None:
    """Repeat a request until it has arrived, answer it, and return the received answer."""
    loop = asyncio.get_running_loop()

    async def source_of_request() -> tuple[str, int]:
        while True:  # Repetitions of an earlier request may come first.
            data, source = await loop.sock_recvfrom(far, 2048)
            if data == request:
                return source[0], source[1]

    async with asyncio.timeout(20):
        arrived = asyncio.create_task(source_of_request())
        while not arrived.done():
            tunnel.send(request)
            with contextlib.suppress(TimeoutError):  # nothing but the handshake's answer comes
                await asyncio.wait_for(hear(tunnel, near), 0.4)
        await loop.sock_sendto(far, b"an answer", arrived.result())
        return await hear(tunnel, near)


async def hear(tunnel: RawTunnel, near: socket.socket) -> bytes:
    """Pass datagrams to the tunnel until one holds a message, and return that message."""
    loop = asyncio.get_running_loop()
    while True:
        data = await loop.sock_recv(near, 2048)
        message = tunnel.receive(data)
        if message is not None:
            return message

"""The agent applies changes to real WireGuard devices.

[l: 10.5.0.1] 192.0.2.1 ---- veth ---- 192.0.2.2 [r: 10.5.0.2]
"""

import asyncio
import errno
import ipaddress
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass

import pytest
import pytest_asyncio

from support.netns import Namespace, Netbed, netbed
from support.waiting import eventually
from wgmap.addresses import Endpoint
from wgmap.wg.interface import Backend, PeerState, WireGuardError
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap_agent.core.types import Interface, InterfaceEntry, Kind, PeerEntry, StateChange
from wgmap_agent.host.wireguard import WireGuard

pytestmark = pytest.mark.netns

DATA = Interface.DATA
PORT = 51820


@dataclass
class End:
    """A host with its devices."""

    namespace: Namespace
    devices: WireGuard
    key: PublicKey
    prefix: ipaddress.IPv4Network
    underlay: str

    def peer(self, keepalive_s: int = 0, reset: int = 0) -> PeerEntry:
        endpoint = Endpoint(ipaddress.ip_address(self.underlay), PORT)
        return PeerEntry(endpoint, (self.prefix,), keepalive_s, reset)

    async def set(self, other: "End", old: PeerEntry | None, new: PeerEntry | None) -> None:
        await self.devices.apply(StateChange(Kind.PEER, (DATA, other.key), old, new))

    async def sees(self, other: "End") -> PeerState | None:
        return (await self.devices.interfaces[DATA].read()).peers.get(other.key)


async def made(bed: Netbed, backend: Backend, stack: AsyncExitStack, number: int) -> End:
    secret = PrivateKey.generate()
    devices = WireGuard((secret,))
    namespace = bed.namespace("lr"[number - 1])
    names = {interface: bed.name(f"{interface[0]}{number}") for interface in Interface}
    with namespace.entered():
        await devices.open(stack, backend, names)
    await devices.apply(
        StateChange(Kind.WIREGUARD, DATA, None, InterfaceEntry(secret.public, PORT))
    )
    namespace.ip("addr", "add", f"10.5.0.{number}/24", "dev", names[DATA])
    namespace.ip("link", "set", names[DATA], "up")
    prefix = ipaddress.IPv4Network(f"10.5.0.{number}/32")
    return End(namespace, devices, secret.public, prefix, f"192.0.2.{number}")


@pytest_asyncio.fixture
async def ends(backend: Backend) -> AsyncIterator[tuple[End, End]]:
    with netbed("wh") as bed:
        async with AsyncExitStack() as stack:
            left = await made(bed, backend, stack, 1)
            right = await made(bed, backend, stack, 2)
            sides = left.namespace, right.namespace
            bed.veth(*sides, [f"{left.underlay}/24"], [f"{right.underlay}/24"])
            yield left, right


async def seen(end: End, other: End, condition: Callable[[PeerState], bool]) -> PeerState:
    """Wait until a device's state of its peer meets a condition, and return that state."""

    async def matching_state() -> PeerState | None:
        state = await end.sees(other)
        return state if state and condition(state) else None

    return await eventually(matching_state)


async def shaken(end: End, other: End, after: float = 0.0) -> float:
    """Wait for a handshake later than ``after``, and return its time."""
    state = await seen(end, other, lambda peer: (peer.last_handshake or 0.0) > after)
    assert state.last_handshake
    return state.last_handshake


async def test_a_keepalive_starts_a_handshake_and_a_reset_the_next_one(
    ends: tuple[End, End],
) -> None:
    left, right = ends
    await right.set(left, None, left.peer())
    await left.set(right, None, right.peer(keepalive_s=25))
    first = await shaken(left, right)
    await asyncio.sleep(0.1)  # WireGuard ignores an initiation within 20 ms of the last one.
    await left.set(right, right.peer(25), right.peer(25, reset=1))
    await shaken(left, right, first)  # Without a reset, the session would last for two minutes.
    await left.set(right, right.peer(25, 1), right.peer(0, 1))
    assert "1 received" in left.namespace.run("ping", "-c1", "-W9", "10.5.0.2")
    await left.set(right, right.peer(0, 1), None)
    assert await left.sees(right) is None


async def test_a_roamed_endpoint_is_not_overwritten_by_other_changes(ends: tuple[End, End]) -> None:
    """A roamed endpoint survives other changes, and waking a peer tells it our new address."""
    left, right = ends
    await right.set(left, None, left.peer())
    # With so long an interval, only waking the peer sends a packet from the new address.
    await left.set(right, None, right.peer(keepalive_s=3600))
    await shaken(right, left)
    port = left.namespace.run("sh", "-c", "ls /sys/class/net | grep v0").strip()
    left.namespace.ip("addr", "flush", "dev", port)
    left.namespace.ip("addr", "add", "192.0.2.9/24", "dev", port)
    await left.devices.wake([(DATA, right.key)])
    moved = f"192.0.2.9:{PORT}"
    await seen(right, left, lambda peer: str(peer.endpoint) == moved)
    await right.set(left, left.peer(), left.peer(keepalive_s=9))
    state = await seen(right, left, lambda peer: peer.keepalive_s == 9)
    assert str(state.endpoint) == moved
    await seen(left, right, lambda peer: peer.keepalive_s == 3600)


async def test_a_port_that_another_program_has_is_refused_until_it_is_free(
    ends: tuple[End, End],
) -> None:
    left, _ = ends
    with left.namespace.entered():
        other = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    other.bind(("0.0.0.0", PORT + 1))
    change = StateChange(
        Kind.WIREGUARD, DATA, InterfaceEntry(left.key, PORT), InterfaceEntry(left.key, PORT + 1)
    )
    with pytest.raises(WireGuardError) as refused:
        await left.devices.apply(change)
    assert refused.value.errno == errno.EADDRINUSE
    assert (await left.devices.interfaces[DATA].read()).listen_port != PORT + 1
    other.close()
    await left.devices.apply(change)
    assert (await left.devices.interfaces[DATA].read()).listen_port == PORT + 1


@pytest.mark.guarantee
async def test_changing_the_private_key_leaves_the_udp_socket_open(ends: tuple[End, End]) -> None:
    """Packets would be lost while a device reopened its socket."""
    left, _ = ends
    new = PrivateKey.generate()
    left.devices.keys[new.public] = new

    def sockets() -> list[str]:
        lines = left.namespace.run("cat", "/proc/net/udp", "/proc/net/udp6").splitlines()
        return [line.split()[9] for line in lines if f":{PORT:X} " in line]

    before = sockets()
    await left.devices.apply(
        StateChange(
            Kind.WIREGUARD, DATA, InterfaceEntry(left.key, PORT), InterfaceEntry(new.public, PORT)
        )
    )
    assert (await left.devices.interfaces[DATA].read()).public_key == new.public
    assert before
    assert sockets() == before

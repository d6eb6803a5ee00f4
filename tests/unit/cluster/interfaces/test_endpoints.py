"""The endpoints of control tunnels, read from device dumps that all callers share."""

import asyncio
import errno
import ipaddress

import pytest

from support.fakes.device import MemoryDevice
from support.waiting import eventually
from wgmap.addresses import Endpoint, IPAddress
from wgmap.wg.device import DeviceConfig, DeviceError, PeerConfig
from wgmap.wg.keys import PublicKey
from wgmap_cluster.interfaces.endpoints import MAX_DUMP_AGE_S, ControlTunnels
from wgmap_cluster.state.peer_spec import PeerSpec
from wgmap_cluster.state.rows import Peer

HOME, AWAY, ELSEWHERE = (ipaddress.ip_address(f"192.0.2.{n}") for n in (11, 12, 13))
ONE, TWO = (Peer(n, f"p{n}", n.to_bytes(32), n.to_bytes(16), 0, PeerSpec()) for n in (1, 2))


async def move(device: MemoryDevice, peer: Peer, where: IPAddress) -> None:
    change = PeerConfig(PublicKey(peer.control_key), Endpoint(where, 51822))
    await device.configure(DeviceConfig(peers=(change,)))


async def test_a_tunnel_that_just_moved_is_seen_where_it_is() -> None:
    device = MemoryDevice()
    tunnels = ControlTunnels(device.open)
    assert await tunnels.locate(ONE, {HOME}) is None
    for where, other in ((HOME, AWAY), (AWAY, HOME)):
        await move(device, ONE, where)
        assert await tunnels.locate(ONE, {where}) == where
        reads = device.reads
        assert await tunnels.locate(ONE, {where, other}) == where
        assert device.reads == reads, "that is known"
        assert await tunnels.locate(ONE, {other}) == where


async def test_a_look_that_is_underway_says_yes_but_never_no() -> None:
    device = MemoryDevice()
    tunnels = ControlTunnels(device.open)
    await move(device, ONE, HOME)
    await move(device, TWO, HOME)
    device.read_s = 0.05
    first = asyncio.create_task(tunnels.locate(ONE, {HOME}))
    await eventually(lambda: device.reads == 1)
    await move(device, TWO, AWAY)  # the dump has already passed it
    assert await tunnels.locate(ONE, {HOME}) == HOME
    assert device.reads == 1
    moved, lie = await asyncio.gather(tunnels.locate(TWO, {AWAY}), tunnels.locate(TWO, {ELSEWHERE}))
    assert (moved, lie) == (AWAY, AWAY)
    assert device.reads == 2, "they had a later look, one together"
    assert await first == HOME


async def test_who_repeats_itself_is_seen_where_the_last_look_saw_it() -> None:
    device = MemoryDevice()
    tunnels = ControlTunnels(device.open)
    await move(device, ONE, HOME)
    assert tunnels.underlay_address(ONE, MAX_DUMP_AGE_S) is None, "nobody has looked yet"
    await tunnels.locate(TWO, {HOME})
    await move(device, ONE, AWAY)
    assert tunnels.underlay_address(ONE, MAX_DUMP_AGE_S) == HOME
    assert device.reads == 1, "that is not worth a look"


async def test_looks_take_at_most_half_of_the_time() -> None:
    device = MemoryDevice()
    device.read_s = 0.02
    tunnels = ControlTunnels(device.open)
    loop = asyncio.get_running_loop()
    began = loop.time()
    for _ in range(3):
        await tunnels.locate(ONE, {HOME})
    assert loop.time() - began >= (3 + 2) * 0.02


async def test_an_error_reaches_all_who_asked_and_is_over() -> None:
    device = MemoryDevice()
    tunnels = ControlTunnels(device.open)
    device.refuses = errno.ENOBUFS
    asked = (tunnels.locate(ONE, {HOME}), tunnels.locate(TWO, {HOME}))
    results = await asyncio.gather(*asked, return_exceptions=True)
    assert [type(result) for result in results] == [DeviceError, DeviceError]
    device.refuses = None
    assert await tunnels.locate(ONE, {HOME}) is None


async def test_who_gives_up_does_not_take_the_look_along() -> None:
    device = MemoryDevice()
    device.read_s = 0.01
    tunnels = ControlTunnels(device.open)
    impatient = asyncio.create_task(tunnels.locate(ONE, {HOME}))
    patient = asyncio.create_task(tunnels.locate(TWO, {HOME}))
    await eventually(lambda: device.reads == 1)
    impatient.cancel()
    assert await patient is None
    assert device.reads == 1


async def test_an_interface_that_was_replaced_is_opened_again() -> None:
    devices = [MemoryDevice(), MemoryDevice()]
    former, present = devices

    async def opened() -> MemoryDevice:
        return devices.pop(0)

    await move(former, ONE, HOME)
    await move(present, ONE, AWAY)
    tunnels = ControlTunnels(opened)
    assert await tunnels.locate(ONE, {HOME}) == HOME
    former.refuses = errno.ENODEV
    with pytest.raises(DeviceError):
        await tunnels.locate(ONE, {AWAY})
    assert await tunnels.locate(ONE, {AWAY}) == AWAY

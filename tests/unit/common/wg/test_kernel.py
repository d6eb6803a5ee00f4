"""A kernel device whose dumps are always interrupted, as happens with 100,000 peers."""

import asyncio
import errno
import ipaddress
from contextlib import closing
from unittest.mock import patch

import pytest

from wgmap.addresses import Endpoint
from wgmap.wg import genl
from wgmap.wg.interface import InterfaceConfig, PeerConfig, WireGuardError
from wgmap.wg.kernel import Channel, KernelInterface
from wgmap.wg.keys import PublicKey

KEY, OTHER = (PublicKey(bytes(31) + end) for end in (b"1", b"2"))
HOME = Endpoint(ipaddress.ip_address("192.0.2.1"), 51822)


class Changing(Channel):
    """A device with one peer that interrupts every dump."""

    async def _exchange(self, request: bytes, **_: bool) -> list[genl.Message]:
        assert request
        [data] = genl.set_device(
            0, "wg0", InterfaceConfig(listen_port=7, peers=(PeerConfig(KEY, HOME),))
        )
        return [*genl.parse(data), genl.Message(0, code=0, interrupted=True)]


async def test_an_interrupted_dump_returns_listed_peers_and_raises_eagain_for_missing_ones() -> (
    None
):
    device = KernelInterface("wg0", Changing())
    dump = await device.dump()
    peer = dump.peer(KEY)
    assert peer is not None
    assert peer.endpoint == HOME
    assert [batch.keys for batch in dump.packed_peers()] == [(KEY,)]
    assert not dump.is_complete
    with pytest.raises(WireGuardError) as caught:
        dump.peer(OTHER)
    assert caught.value.errno == errno.EAGAIN
    with pytest.raises(WireGuardError, match="cannot read"):
        await device.read()
    settings = await device.read_settings()
    assert (settings.listen_port, settings.peers) == (7, {})
    await device.close()


@pytest.mark.parametrize(("removals", "threads"), [(1, 0), (500, 1)])
async def test_many_peer_removals_are_sent_from_a_thread(removals: int, threads: int) -> None:
    """The family is unknown, so a real kernel refuses the change, with or without WireGuard."""
    channel = Channel()
    channel._family = 0xFFF0
    config = InterfaceConfig(peers=removals * (PeerConfig(KEY, remove=True),))
    with closing(channel), patch("asyncio.to_thread", wraps=asyncio.to_thread) as to_thread:
        assert channel.configure_now("wg0", config) == (None if threads else errno.ENOENT)
        assert await channel.configure("wg0", config) == errno.ENOENT
    assert to_thread.call_count == threads

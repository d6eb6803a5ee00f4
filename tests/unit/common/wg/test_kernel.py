"""A kernel device whose dumps are always interrupted, as happens with 100,000 peers."""

import errno
import ipaddress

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

    async def _exchange(self, request: bytes) -> list[genl.Message]:
        assert request
        [data] = genl.set_device(0, "wg0", InterfaceConfig(peers=(PeerConfig(KEY, HOME),)))
        return [*genl.parse(data), genl.Message(0, code=0, interrupted=True)]


async def test_what_an_interrupted_listing_has_is_known_and_what_it_lacks_is_not() -> None:
    device = KernelInterface("wg0", Changing())
    dump = await device.dump()
    peer = dump.peer(KEY)
    assert peer is not None
    assert peer.endpoint == HOME
    assert dump.rx_bytes(KEY) == peer.rx_bytes
    for read in (dump.peer, dump.handshake_s, dump.rx_bytes):
        with pytest.raises(WireGuardError) as caught:
            read(OTHER)
        assert caught.value.errno == errno.EAGAIN
    with pytest.raises(WireGuardError, match="cannot read"):
        await device.read()
    await device.close()

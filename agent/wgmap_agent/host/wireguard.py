"""The agent's WireGuard devices: what they have, and changes one difference at a time.

A device's own key and port are part of what is compared: where another program has the port, the
device is there without one, and gets it as soon as it is free.
"""

from collections.abc import Iterable, Mapping
from contextlib import AsyncExitStack
from itertools import groupby
from operator import itemgetter

from wgmap.wg.device import Backend, Device, DeviceConfig, PeerConfig
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap_agent.core.types import DeviceEntry, Interface, Kind, PeerEntry, StateChange

KEEPALIVE_S = 25  # whatever it is: from 0 to any number WireGuard sends one at once


class WireGuard:
    """The devices for data and control; they outlive the agent."""

    def __init__(self, keys: Iterable[PrivateKey]) -> None:
        """``keys``: those that a device may be configured with."""
        self.keys = {key.public: key for key in keys}
        self.devices: dict[Interface, Device] = {}

    async def open(
        self, stack: AsyncExitStack, backend: Backend, names: Mapping[Interface, str]
    ) -> None:
        """Adopt the devices or make them; raises DeviceError."""
        for interface in (Interface.CONTROL, Interface.DATA):
            device = await backend.open(names[interface])
            stack.push_async_callback(device.close)
            self.devices[interface] = device

    async def apply(self, change: StateChange) -> None:
        """Have a device follow one difference; raises DeviceError."""
        match change:
            case StateChange(Kind.DEVICE, Interface() as interface, old, DeviceEntry() as new):
                # wireguard-go opens its socket again for a port that it has already, and what
                # arrives meanwhile is lost.
                before = old if isinstance(old, DeviceEntry) else None
                config = DeviceConfig(
                    private_key=None if before and before.key == new.key else self.keys[new.key],
                    listen_port=None if before and before.port == new.port else new.port,
                    fwmark=new.fwmark,
                )
            case StateChange(Kind.PEER, (interface, key), old, new):
                config = DeviceConfig(peers=tuple(_peer(key, old, new)))
            case _:
                raise AssertionError(change)
        # Most changes take a tenth of a millisecond, and are over when this returns.
        if rest := self.devices[interface].begin(config):
            await rest

    async def wake(self, peers: Iterable[tuple[Interface, PublicKey]]) -> None:
        """Set the present endpoint of peers again, and send them a keepalive; DeviceError."""
        # After a move WireGuard would send from the old address, and the peer doesn't know the new.
        for interface, some in groupby(sorted(peers), itemgetter(0)):
            device = self.devices[interface]
            dump = await device.dump()
            for _, key in some:
                if peer := dump.peer(key):
                    changes = (
                        PeerConfig(key, peer.endpoint, keepalive_s=0, update_only=True),
                        PeerConfig(key, keepalive_s=KEEPALIVE_S, update_only=True),
                        PeerConfig(key, keepalive_s=peer.keepalive_s, update_only=True),
                    )
                    await device.configure(DeviceConfig(peers=changes))


def _peer(key: PublicKey, old: object, new: object) -> Iterable[PeerConfig]:
    """Say what to tell a device; an endpoint only where it is another one than we set last."""
    before = old if isinstance(old, PeerEntry) else None
    if not isinstance(new, PeerEntry):
        yield PeerConfig(key, remove=True)
        return
    if before and before.reset != new.reset:
        yield PeerConfig(key, remove=True)
        before = None
    moved = before is None or before.endpoint != new.endpoint
    yield PeerConfig(
        key,
        endpoint=new.endpoint if moved else None,
        allowed_ips=None if before and before.prefixes == new.prefixes else new.prefixes,
        keepalive_s=new.keepalive_s,
    )

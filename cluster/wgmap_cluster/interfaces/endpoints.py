"""Where control tunnels come from: an endpoint that a peer registers counts only if it is there."""

import asyncio
import ipaddress
from collections.abc import Awaitable, Callable, Collection

from wgmap import clock
from wgmap.addresses import IPAddress
from wgmap.wg.device import Device, DeviceError, Dump
from wgmap.wg.keys import PublicKey
from wgmap_cluster.state.rows import Peer

FRESH_DUMP_S = 1.0  # maximum age of a dump that confirms an endpoint
MAX_DUMP_AGE_S = 60.0  # and one for a peer that repeats what was found right before
# The pause after a dump lasts as long as the dump, within these bounds: a dump takes time in
# proportion to the peers, mostly of the process that carries the device.
MIN_PAUSE_S, MAX_PAUSE_S = 0.01, 5.0


class ControlTunnels:
    """The control interface knows; a dump of it is shared by all calls that wait for its start."""

    def __init__(self, open_device: Callable[[], Awaitable[Device]] | None) -> None:
        """Open the device when it is looked at, and again after an error: it may be another one.

        None: there is no control interface, and a source address is taken for what it says.
        """
        self._open = open_device
        self._device: Device | None = None
        self._turn = asyncio.Lock()
        self._next: asyncio.Task[None] | None = None  # a dump that has not begun
        self._current: asyncio.Task[None] | None = None
        self._pause_ends = 0.0
        self._last: Dump | None = None
        self._last_began = 0.0

    def underlay_address(self, peer: Peer, max_age_s: float) -> IPAddress | None:
        """Return where a peer's tunnel was in a dump of at most that age; None: not known.

        Raises DeviceError.
        """
        if self._open is None:
            return ipaddress.ip_address(peer.control_address)
        if self._last is None or not peer.control_key:
            return None
        if clock.now() - self._last_began > max_age_s:
            return None
        found = self._last.peer(PublicKey(peer.control_key))
        return found.endpoint.address if found and found.endpoint else None

    async def locate(self, peer: Peer, asked: Collection[IPAddress]) -> IPAddress | None:
        """Return where a peer's tunnel is, which is asked whether it is at one of these addresses.

        A tunnel that moved just before it asked is seen where it is now: a no never comes from a
        look that began before the call. Raises DeviceError.
        """
        if self._current is not None:  # it may have come to this tunnel after the move
            await asyncio.wait((self._current,))
        if self._open is not None and self.underlay_address(peer, FRESH_DUMP_S) not in asked:
            if self._next is None:
                self._next = asyncio.create_task(self._dump(self._open))
                # Where all callers were cancelled nobody takes its error.
                self._next.add_done_callback(lambda task: task.cancelled() or task.exception())
            await asyncio.shield(self._next)
        return self.underlay_address(peer, MAX_DUMP_AGE_S)

    async def _dump(self, open_device: Callable[[], Awaitable[Device]]) -> None:
        async with self._turn:
            await asyncio.sleep(self._pause_ends - clock.now())
            self._current, self._next = self._next, None
            began = clock.now()
            try:
                self._device = self._device or await open_device()
                self._last, self._last_began = await self._device.dump(), began
            except DeviceError:
                if self._device is not None:
                    await self._device.close()
                self._device = None
                raise
            finally:
                self._current = None
                ended = clock.now()
                self._pause_ends = ended + min(max(ended - began, MIN_PAUSE_S), MAX_PAUSE_S)

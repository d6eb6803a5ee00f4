"""Finds the underlay address from which a peer's control tunnel comes.

The responder accepts a registered endpoint only if it is that address (the RLOC rule of
``responder.registrations``). WireGuard reveals it only in a dump of all peers, which is expensive,
so dumps are cached, shared and paced.
"""

import asyncio
import ipaddress
from collections.abc import Awaitable, Callable, Collection

from wgmap import clock
from wgmap.addresses import IPAddress
from wgmap.wg.device import Device, DeviceError, Dump
from wgmap.wg.keys import PublicKey
from wgmap_cluster.state.rows import Peer

FRESH_DUMP_S = 1.0  # the maximum age of a dump that confirms a new endpoint
MAX_DUMP_AGE_S = 60.0  # the same for a renewal, whose endpoint was confirmed before
# The pause after a dump is as long as the dump took, within these bounds. A dump's cost grows with
# the number of peers, and falls mostly on the process that implements the device.
MIN_PAUSE_S = 0.01
MAX_PAUSE_S = 5.0


class ControlTunnels:
    """Caches the last dump of the control interface. All callers that need a new dump share one."""

    def __init__(self, open_device: Callable[[], Awaitable[Device]] | None) -> None:
        """Open the device on first use, and again after an error: it may have been replaced.

        ``open_device`` is None on a server without a control interface. A peer's control address
        then counts as its underlay address.
        """
        self._open_device = open_device
        self._device: Device | None = None
        self._lock = asyncio.Lock()
        self._scheduled: asyncio.Task[None] | None = None  # a dump that has not started yet
        self._running: asyncio.Task[None] | None = None
        self._pause_ends_at = 0.0
        self._last_dump: Dump | None = None
        self._last_dump_started_at = 0.0

    def underlay_address(self, peer: Peer, max_age_s: float) -> IPAddress | None:
        """Return a tunnel's address in the cached dump. Raises DeviceError.

        Returns None if the dump is older than ``max_age_s`` or has no endpoint for the peer.
        """
        if self._open_device is None:
            return ipaddress.ip_address(peer.control_address)
        if self._last_dump is None or not peer.control_key:
            return None
        if clock.now() - self._last_dump_started_at > max_age_s:
            return None
        state = self._last_dump.peer(PublicKey(peer.control_key))
        return state.endpoint.address if state and state.endpoint else None

    async def locate(self, peer: Peer, expected: Collection[IPAddress]) -> IPAddress | None:
        """Return a tunnel's address, after a new dump unless a fresh one shows an expected address.

        A result outside ``expected`` never comes from a dump that started before this call. So a
        peer that has just moved is found at its new address. Raises DeviceError.
        """
        if self._running is not None:  # The running dump may already see the new address.
            await asyncio.wait((self._running,))
        open_device = self._open_device
        if open_device is not None and self.underlay_address(peer, FRESH_DUMP_S) not in expected:
            if self._scheduled is None:
                self._scheduled = asyncio.create_task(self._dump(open_device))
                # Retrieve the exception, in case all callers are cancelled and nobody awaits it.
                self._scheduled.add_done_callback(lambda task: task.cancelled() or task.exception())
            await asyncio.shield(self._scheduled)
        return self.underlay_address(peer, MAX_DUMP_AGE_S)

    async def _dump(self, open_device: Callable[[], Awaitable[Device]]) -> None:
        async with self._lock:
            await asyncio.sleep(self._pause_ends_at - clock.now())
            self._running = self._scheduled
            self._scheduled = None
            started_at = clock.now()
            try:
                self._device = self._device or await open_device()
                self._last_dump = await self._device.dump()
                self._last_dump_started_at = started_at
            except DeviceError:
                if self._device is not None:
                    await self._device.close()
                self._device = None
                raise
            finally:
                self._running = None
                ended_at = clock.now()
                pause_s = min(max(ended_at - started_at, MIN_PAUSE_S), MAX_PAUSE_S)
                self._pause_ends_at = ended_at + pause_s

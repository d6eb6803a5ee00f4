"""Adds the floating (VRRP) address to each tenant's namespace exactly while the machine has it.

keepalived moves the address between the machines. An agent holds its group while it sees it.
A tenant can make a change in its namespace take many seconds, so nothing waits for a slot.
"""

import asyncio
from collections.abc import Callable
from ipaddress import IPv4Address

from wgmap.errors import WgmapError
from wgmap.net.iproute import ChangeListener, Network
from wgmap_agent.shared_gateway.slots import Slots

GAP_S = 0.1  # at least, between two readings: a tenant can change its link's state at will


class FloatingAddress:
    """Mirrors the machine's floating address into the tenants' namespaces.

    Methods raise NetworkError or OSError. The error of one slot goes to ``on_failure``.
    """

    def __init__(
        self, network: Network, slots: Slots, on_failure: Callable[[int, str], None]
    ) -> None:
        self.is_here = False
        self._network = network
        self._slots = slots
        self._on_failure = on_failure
        self._address: IPv4Address | None = None
        self._given: dict[int, IPv4Address | None] = {}  # by slot
        self._updates: dict[int, asyncio.Task[None]] = {}  # by slot
        self._lock = asyncio.Lock()

    async def look_for(self, address: IPv4Address) -> None:
        """Check whether the machine has the floating address (``is_here``); change no slot."""
        async with self._lock:
            own = await self._network.addresses()
            self.is_here = any(each.interface.ip == address for each in own)

    async def use(self, address: IPv4Address) -> None:
        """Track this floating address from now on."""
        self._address = address
        await self._pass_on()

    async def renew(self, slot: int) -> None:
        """Start to update the floating address in a slot that is new, or has failed."""
        self._given.pop(slot, None)
        await self._pass_on()

    async def follow_change(self) -> None:
        """Start to mirror the floating address into all slots; then wait for a network change."""
        with ChangeListener() as changes:
            await self._pass_on()
            await asyncio.sleep(GAP_S)
            await changes.wait()

    async def _pass_on(self) -> None:
        if self._address is None:
            return
        await self.look_for(self._address)
        for slot in self._slots.complete():
            if self._is_outdated(slot) and slot not in self._updates:
                self._updates[slot] = asyncio.create_task(self._update(slot))

    @property
    def _wanted(self) -> IPv4Address | None:
        return self._address if self.is_here else None

    def _is_outdated(self, slot: int) -> bool:
        return (slot, self._wanted) not in self._given.items()

    async def _update(self, slot: int) -> None:
        try:
            while self._is_outdated(slot):
                await self._give(slot, self._wanted)
        finally:
            del self._updates[slot]

    async def _give(self, slot: int, address: IPv4Address | None) -> None:
        self._given[slot] = address
        try:
            await asyncio.to_thread(self._slots.set_floating, slot, address)
        except (WgmapError, OSError) as error:
            self._on_failure(slot, str(error))

"""The floating address reaches each slot, however slow another one is."""

import asyncio
import threading
from ipaddress import IPv4Address, IPv4Interface
from unittest.mock import AsyncMock, Mock

from support.waiting import TIMEOUT_S, eventually
from wgmap_agent.shared_gateway.floating import FloatingAddress

ADDRESS = IPv4Address("192.0.2.100")
SLOW = 0
QUICK = 1


async def test_a_slow_slot_does_not_delay_the_failover_of_others_and_catches_up() -> None:
    given: dict[int, IPv4Address | None] = {}
    released = threading.Event()

    def set_floating(slot: int, address: IPv4Address | None) -> None:
        if slot == SLOW:
            released.wait()
        given[slot] = address

    network = Mock(addresses=AsyncMock(return_value=[]))
    slots = Mock(complete=lambda: [SLOW, QUICK], set_floating=set_floating)
    floating = FloatingAddress(network, slots, Mock())
    try:
        async with asyncio.timeout(TIMEOUT_S):
            await floating.use(ADDRESS)
            await eventually(lambda: given == {QUICK: None})
            network.addresses.return_value = [Mock(interface=IPv4Interface(ADDRESS))]
            await floating.renew(SLOW)
            await eventually(lambda: given == {QUICK: ADDRESS})
    finally:
        released.set()
    await eventually(lambda: given == {SLOW: ADDRESS, QUICK: ADDRESS})

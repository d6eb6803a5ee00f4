"""Starts the lookups for packets to unknown addresses, with fair queuing among local senders.

A packet does not show its user, nor its source before NAT. So the kernel limits each user and each
container before their packets get here: see ``host.firewall.shares``.
"""

from collections import Counter
from collections.abc import Callable

from wgmap.addresses import IPAddress
from wgmap.limits.fair_queue import FairQueue
from wgmap_agent.core.context import Context
from wgmap_agent.core.packet import Sender

PAUSE_S = 0.02  # while no lookup can be started


class FirstPackets:
    """The fair queue of addresses that await a lookup. Their packets are queued in ``Flows``."""

    def __init__(
        self,
        context: Context,
        look_up: Callable[[float, IPAddress], None],
        has_capacity: Callable[[float], bool],
        refuse: Callable[[float, IPAddress], None],
    ) -> None:
        """Create an empty queue of addresses that await a lookup.

        ``look_up`` is called for each dequeued address, and ``refuse`` for each evicted one.
        """
        self._context = context
        self._look_up = look_up
        self._has_capacity = has_capacity
        self._refuse = refuse
        self._queue = FairQueue[tuple[*Sender, IPAddress]]()
        # An address waits once for each of its senders, or a scan could put it last for all.
        self._places = Counter[IPAddress]()

    def __len__(self) -> int:
        return len(self._queue)

    def add(self, now: float, sender: Sender, address: IPAddress) -> None:
        """Look up an address now, or put it in its sender's queue if lookups are rate-limited."""
        if not self._queue and self._has_capacity(now):
            self._look_up(now, address)
            return
        if self._queue.add((*sender, address)):
            self._places[address] += 1
        if len(self._queue) > self._context.settings.max_lookups // 2:
            self._evict(now)
        if not self._context.timers.is_set(self._serve):
            self._context.timers.call_at(now + PAUSE_S, self._serve)

    def _serve(self, now: float) -> None:
        while self._queue and self._has_capacity(now):
            address = self._queue.take()[-1]
            self._leave_place(address)
            self._look_up(now, address)
        if self._queue:
            self._context.timers.call_at(now + PAUSE_S, self._serve)

    def _evict(self, now: float) -> None:
        self._context.counters["lookup_limit_reached"] += 1
        item = self._queue.last_of_largest()
        self._queue.discard(item)
        address = item[-1]
        self._leave_place(address)
        if address not in self._places:
            self._refuse(now, address)

    def _leave_place(self, address: IPAddress) -> None:
        self._places[address] -= 1
        if not self._places[address]:
            del self._places[address]

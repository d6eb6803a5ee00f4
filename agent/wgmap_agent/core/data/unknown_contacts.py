"""Buffers early messages that arrive before the map server's notification of their contact.

They cannot be authenticated yet, so they are counted by source, and within an IPv6 source by
subnet. When the queue is full, the sender with the most loses a message.
"""

from dataclasses import dataclass

from wgmap.addresses import Endpoint, IPAddress
from wgmap.limits.fair_queue import FairQueue
from wgmap.limits.sources import SUBNET_PREFIX, source_of
from wgmap_agent.core.context import Context
from wgmap_agent.core.types import Attachment


@dataclass(eq=False, slots=True)
class HeldMessage:
    """A message that waits for the notification of its contact."""

    contact: int
    source: Endpoint
    data: bytes
    expires_at: float


class UnknownContacts:
    """Buffers early messages of unknown contacts for one to two ``repeat_s``, up to a limit."""

    def __init__(self, context: Context, attachment: Attachment) -> None:
        self._context = context
        self._attachment = attachment
        self._queue = FairQueue[tuple[bytes, bytes, HeldMessage]]()

    def __len__(self) -> int:
        return len(self._queue)

    def hold(self, now: float, contact: int, source: Endpoint, data: bytes) -> bool:
        """Buffer an early message of the contact with this ID; return False if it is dropped."""
        settings = self._context.settings
        sender = self._sender(source.address)
        if len(self) >= settings.max_unknown_packets and not self._evict_from_largest_sender(
            sender
        ):
            return False
        expires_at = now + settings.repeat_s
        self._queue.add((*sender, HeldMessage(contact, source, data, expires_at)))
        if not self._context.timers.is_set(self._expire):
            self._context.timers.call_at(expires_at, self._expire)
        return True

    def take(self, contact: int) -> list[HeldMessage]:
        """Remove and return the early messages that were buffered for a contact ID."""
        return self._remove([item for item in self._queue if item[-1].contact == contact])

    def _sender(self, address: IPAddress) -> tuple[bytes, bytes]:
        if self._attachment.is_relay(address):  # Peers share a relay's subnet.
            return address.packed, address.packed
        return source_of(address), source_of(address, SUBNET_PREFIX)

    def _evict_from_largest_sender(self, sender: tuple[bytes, bytes]) -> bool:
        """Evict the newest message of the source that has most buffered; return whether one went.

        Nothing is evicted if ``sender``, which needs the room, would then have more.
        """
        last = self._queue.last_of_largest()
        levels = 2 if last[0] == sender[0] else 1  # Subnets compete only within their source.
        if self._queue.count(last[:levels]) <= self._queue.count(sender[:levels]) + 1:
            return False
        self._queue.discard(last)
        self._context.counters["early_rejected"] += 1
        return True

    def _expire(self, now: float) -> None:
        self._remove([item for item in self._queue if item[-1].expires_at <= now])
        if self._queue:
            self._context.timers.call_at(now + self._context.settings.repeat_s, self._expire)

    def _remove(self, items: list[tuple[bytes, bytes, HeldMessage]]) -> list[HeldMessage]:
        for item in items:
            self._queue.discard(item)
        return [item[-1] for item in items]

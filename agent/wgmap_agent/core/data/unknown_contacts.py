"""Early messages that arrived before the notification of their contact.

They cannot be authenticated yet, so each source address gets a queue. When the queues are full, the
longest queue loses a message.
"""

from collections.abc import Callable
from typing import NamedTuple

from wgmap.addresses import Endpoint
from wgmap_agent.core.context import Context
from wgmap_agent.core.types import Attachment

NETWORK_BYTES = 8  # An IPv6 host may use all addresses of its /64, so that counts as one sender.


class HeldMessage(NamedTuple):
    """A message that waits for the notification of its contact."""

    contact: int
    source: Endpoint
    data: bytes
    expires_at: float


class UnknownContacts:
    """Holds a limited number of messages for one to two ``repeat_s``, until senders repeat."""

    def __init__(self, context: Context, attachment: Attachment) -> None:
        self._context = context
        self._attachment = attachment
        self._queues: dict[bytes, list[HeldMessage]] = {}  # by sender, oldest first; never empty

    def __len__(self) -> int:
        return sum(map(len, self._queues.values()))

    def hold(self, now: float, contact: int, source: Endpoint, data: bytes) -> bool:
        """Hold a message of the contact with this ID; return False if there is no room for it."""
        settings = self._context.settings
        sender = source.address.packed
        if not self._attachment.is_relay(source.address):  # Peers share a relay's /64.
            sender = sender[:NETWORK_BYTES]
        if len(self) >= settings.max_unknown_packets and not self._make_room(sender):
            return False
        expires_at = now + settings.repeat_s
        self._queues.setdefault(sender, []).append(HeldMessage(contact, source, data, expires_at))
        if not self._context.timers.is_set(self._expire):
            self._context.timers.call_at(expires_at, self._expire)
        return True

    def take(self, contact: int) -> list[HeldMessage]:
        """Return and remove the messages of a contact."""
        queues = self._queues.values()
        messages = [message for queue in queues for message in queue if message.contact == contact]
        if messages:
            self._keep(lambda message: message.contact != contact)
        return messages

    def _make_room(self, sender: bytes) -> bool:
        """Drop the newest message of the longest queue, unless the sender's would overtake it."""
        longest = max(self._queues.values(), key=len, default=[])
        if len(longest) <= len(self._queues.get(sender, ())) + 1:
            return False
        longest.pop()
        self._context.counters["early_rejected"] += 1
        return True

    def _expire(self, now: float) -> None:
        self._keep(lambda message: message.expires_at > now)
        if self._queues:
            self._context.timers.call_at(now + self._context.settings.repeat_s, self._expire)

    def _keep(self, is_kept: Callable[[HeldMessage], bool]) -> None:
        queues = {sender: list(filter(is_kept, queue)) for sender, queue in self._queues.items()}
        self._queues = {sender: queue for sender, queue in queues.items() if queue}

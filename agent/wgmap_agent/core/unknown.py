"""Early messages that arrived before the notification of their contact.

Nothing proves who sent them, so they are told apart by their source. When there is no room, the
sender that has the most gives way.
"""

from collections.abc import Callable
from typing import NamedTuple

from wgmap.addresses import Endpoint
from wgmap_agent.core.types import Common

NETWORK_BYTES = 8  # of an IPv6 address: a host may use all addresses of its /64


class Held(NamedTuple):
    """A message, and until when it is kept."""

    contact: int
    source: Endpoint
    data: bytes
    until: float


class UnknownContacts:
    """Keeps ``settings.unknown`` messages at most, for one to two ``repeat_s``: senders repeat."""

    def __init__(self, common: Common) -> None:
        self._common = common
        self._senders: dict[bytes, list[Held]] = {}  # the oldest first; no list is empty

    def __len__(self) -> int:
        return sum(map(len, self._senders.values()))

    def hold(self, now: float, contact: int, source: Endpoint, data: bytes) -> bool:
        """Keep a message; False if there is no room for more from its sender."""
        settings = self._common.settings
        sender = source.address.packed
        if sender[:NETWORK_BYTES] not in self._common.relays:  # all peers share a relay's /64
            sender = sender[:NETWORK_BYTES]
        if len(self) >= settings.unknown and not self._make_room(sender):
            return False
        until = now + settings.repeat_s
        self._senders.setdefault(sender, []).append(Held(contact, source, data, until))
        if (self._expire,) not in self._common.due:
            self._common.due.set((self._expire,), until)
        return True

    def take(self, contact: int) -> list[Held]:
        """Return and remove the messages of a contact."""
        queues = self._senders.values()
        found = [held for queue in queues for held in queue if held.contact == contact]
        if found:
            self._keep(lambda held: held.contact != contact)
        return found

    def _make_room(self, sender: bytes) -> bool:
        """Drop the newest message of the sender that has the most, if that stays ahead."""
        longest = max(self._senders.values(), key=len, default=[])
        if len(longest) <= len(self._senders.get(sender, ())) + 1:
            return False
        longest.pop()
        self._common.counters["early_rejected"] += 1
        return True

    def _expire(self, now: float) -> None:
        self._keep(lambda held: held.until > now)
        if self._senders:
            self._common.due.set((self._expire,), now + self._common.settings.repeat_s)

    def _keep(self, is_kept: Callable[[Held], bool]) -> None:
        queues = {sender: list(filter(is_kept, queue)) for sender, queue in self._senders.items()}
        self._senders = {sender: queue for sender, queue in queues.items() if queue}

"""The results that simulated hosts report. Times are in seconds, and servers have their names."""

from collections.abc import Sequence
from typing import NamedTuple

from wgmap.lisp.messages import Record
from wgmap_agent.core.control.records import is_confirmed
from wgmap_chaos.crowd.identity import Identity
from wgmap_cluster.responder.answers import RELAY_PRIORITY


class Answer(NamedTuple):
    """The end of a lookup. After a timeout it has no server and no records."""

    time: float
    server: str | None
    nonce: int
    records: tuple[Record, ...]

    @property
    def is_authoritative(self) -> bool:
        """Whether a server has answered, with authority."""
        return is_confirmed(self.records)


class Acknowledgement(NamedTuple):
    """A server's answer to a registration. It also answers the host's earlier registrations."""

    time: float
    server: str
    number: int  # of the registration that the servers have stored


class Notification(NamedTuple):
    """A Map-Notify about peers: one has changed, is revoked, or has looked the host up."""

    time: float
    server: str
    nonce: int  # that of the peer's lookup, if there was one (``nonces.purpose_of``)
    records: tuple[Record, ...]


class Observer:
    """Gets the events of all hosts. A subclass overrides the methods that it needs."""

    def on_message(self, host: Identity, server: str, message: bytes, /) -> None:
        """Handle any LISP message from a server, before the host does."""

    def on_answer(self, host: Identity, answer: Answer, /) -> None:
        """Handle the end of a lookup, but not of one that only keeps a subscription."""

    def on_acknowledgement(self, host: Identity, acknowledgement: Acknowledgement, /) -> None:
        """Handle the acknowledgement of a registration or of its renewal."""

    def on_notification(self, host: Identity, notification: Notification, /) -> None:
        """Handle a notification. A server repeats that of a change until it is acknowledged."""


def number_in(records: Sequence[Record]) -> int:
    """Return the number of a NUMBERED host's registration in a message's records; 0 if none."""
    ports = [
        locator.port
        for record in records[:1]  # The others have no ports.
        for locator in record.locators
        if not locator.key_revoked and locator.priority != RELAY_PRIORITY
    ]
    return max(ports, default=0)

"""The operations that a population offers to its server, and the count of those that are completed.

An operation is a changed registration or a first contact. Some hosts of each tenant contact each
other, and the others move. A host that moves thus has no subscribers. It would otherwise gain some
with each contact, and the same operation would cost more during a run.
"""

from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import cycle

from wgmap_agent.core.nonces import Purpose
from wgmap_agent.core.schedule import NEVER
from wgmap_chaos.crowd.environment import Environment
from wgmap_chaos.crowd.events import Acknowledgement, Answer, Notification, Observer
from wgmap_chaos.crowd.host import Host
from wgmap_chaos.crowd.identity import Identity

HOSTS_PER_TENANT = 100
CONTACTS_PER_REGISTRATION = 4
CONTACTING_HOSTS = 25  # the first of each tenant
# The keys of ``Load.counts``.
OFFERED = "offered"
REGISTRATIONS = "registrations"
CONTACTS = "contacts"
PROMPT_CONTACTS = "contacts within a second"


@dataclass(slots=True)
class _Contact:
    started_at: float
    is_answered: bool = False
    is_notified: bool = False


class Load(Observer):
    """Starts operations at registered agents. ``counts`` has the offered and the completed ones.

    A registration is completed by its acknowledgement. A contact is completed when the initiator
    has the reply and the destination the notification, both before the initiator gives up.
    """

    def __init__(self, environment: Environment, hosts: Sequence[Host]) -> None:
        """``hosts`` are those of whole tenants, in the order of their numbers."""
        self.counts = Counter[str]()
        self._timers = environment.timers
        self._rng = environment.rng
        self._timeout_s = environment.settings.lookup_timeout_s
        self._hosts = hosts
        self._movers = [
            host
            for number, host in enumerate(hosts)
            if number % HOSTS_PER_TENANT >= CONTACTING_HOSTS
        ]
        self._moving: dict[str, Host] = {}  # by name, until the move is acknowledged
        self._registered_movers = deque(self._rng.sample(self._movers, len(self._movers)))
        self._kinds = cycle([self._move, *CONTACTS_PER_REGISTRATION * [self._contact]])
        self._contacts: dict[int, _Contact] = {}  # by nonce
        self._rate = 0.0
        self._next_at = 0.0  # of an operation

    def offer_at_rate(self, now: float, rate: float) -> None:
        """Start operations at random times, ``rate`` in a second, whatever becomes of them."""
        self._rate = rate
        self._next_at = now
        self._timers.call_at(now if rate else NEVER, self._arrive)

    def on_acknowledgement(self, host: Identity, _acknowledgement: Acknowledgement) -> None:
        """Count a move as completed."""
        if mover := self._moving.pop(host.name, None):
            self.counts[REGISTRATIONS] += 1
            self._registered_movers.append(mover)

    def on_answer(self, _host: Identity, answer: Answer) -> None:
        """Record that the initiator of a contact has its reply."""
        if answer.server is not None and (contact := self._contacts.get(answer.nonce)):
            contact.is_answered = True
            self._count_if_completed(answer.time, answer.nonce, contact)

    def on_notification(self, _host: Identity, notification: Notification) -> None:
        """Record that the destination of a contact has its notification."""
        if contact := self._contacts.get(notification.nonce):
            contact.is_notified = True
            self._count_if_completed(notification.time, notification.nonce, contact)

    def _arrive(self, now: float) -> None:
        """Start an operation, and schedule the next from its due time, even if it is late."""
        self.counts[OFFERED] += 1
        next(self._kinds)(now)
        self._next_at += self._rng.expovariate(self._rate)
        self._timers.call_at(self._next_at, self._arrive)

    def _move(self, now: float) -> None:
        """Move a host, if possible a registered one: a second move voids a pending first one."""
        registered = self._registered_movers
        mover = registered.popleft() if registered else self._rng.choice(self._movers)
        self._moving[mover.identity.name] = mover
        mover.move(now)

    def _contact(self, now: float) -> None:
        first = self._rng.randrange(0, len(self._hosts), HOSTS_PER_TENANT)
        neighbours = self._hosts[first : first + CONTACTING_HOSTS]
        initiator, destination = self._rng.sample(neighbours, 2)
        nonce = initiator.look_up(now, destination.identity.eids[0], Purpose.CONTACT)
        self._contacts[nonce] = _Contact(now)
        self._timers.call_at(now + self._timeout_s, self._end_contact, nonce)

    def _count_if_completed(self, now: float, nonce: int, contact: _Contact) -> None:
        if contact.is_answered and contact.is_notified:
            self.counts[CONTACTS] += 1
            self.counts[PROMPT_CONTACTS] += now - contact.started_at <= 1.0
            self._end_contact(now, nonce)

    def _end_contact(self, _now: float, nonce: int) -> None:
        del self._contacts[nonce]
        self._timers.cancel(self._end_contact, nonce)

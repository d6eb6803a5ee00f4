"""The operations that a crowd offers to its server, and the count of those that are completed.

An operation is a changed registration or a first contact. Some hosts of each tenant contact each
other, and the others move. A host that moves thus has no subscribers. It would otherwise gain some
with each contact, and the same operation would cost more during a run.
"""

from collections import Counter, deque
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import cycle

from bench.support.crowd.agent import SimulatedAgent
from bench.support.crowd.messages import HOSTS_PER_TENANT
from bench.support.crowd.retries import SETTINGS
from bench.support.crowd.tunnel import Context
from wgmap_agent.core.nonces import Nonces, Purpose
from wgmap_agent.core.schedule import NEVER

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


class Load:
    """Starts operations at registered agents. ``counts`` has the offered and the completed ones.

    A registration is completed by its acknowledgement. A contact is completed when the initiator
    has the reply and the destination the notification, both before the initiator gives up.
    """

    def __init__(self, context: Context, agents: Sequence[SimulatedAgent]) -> None:
        """``agents`` are those of whole tenants, in the order of their numbers."""
        self.counts = Counter[str]()
        self._timers = context.timers
        self._rng = context.rng
        self._nonces = Nonces(0.0, context.rng)
        self._agents = agents
        self._movers = [
            agent for agent in agents if agent.member.number % HOSTS_PER_TENANT >= CONTACTING_HOSTS
        ]
        self._registered_movers = deque(self._rng.sample(self._movers, len(self._movers)))
        self._kinds = cycle([self._move, *CONTACTS_PER_REGISTRATION * [self._contact]])
        self._contacts: dict[int, _Contact] = {}  # by nonce
        self._rate = 0.0
        self._next_at = 0.0  # of an operation
        for agent in agents:
            agent.observer = self

    def offer_at_rate(self, now: float, rate: float) -> None:
        """Start operations at random times, ``rate`` in a second, whatever becomes of them."""
        self._rate = rate
        self._next_at = now
        self._timers.call_at(now if rate else NEVER, self._arrive)

    def on_registered(self, agent: SimulatedAgent) -> None:
        """Count a registration as completed."""
        self.counts[REGISTRATIONS] += 1
        self._registered_movers.append(agent)

    def on_reply(self, now: float, nonce: int) -> None:
        """Record that the initiator of a contact has its reply."""
        if contact := self._contacts.get(nonce):
            contact.is_answered = True
            self._count_if_completed(now, nonce, contact)

    def on_notified(self, now: float, nonce: int) -> None:
        """Record that the destination of a contact has its notification."""
        if contact := self._contacts.get(nonce):
            contact.is_notified = True
            self._count_if_completed(now, nonce, contact)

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
        mover.move(now)

    def _contact(self, now: float) -> None:
        first = self._rng.randrange(0, len(self._agents), HOSTS_PER_TENANT)
        neighbours = self._agents[first : first + CONTACTING_HOSTS]
        initiator, destination = self._rng.sample(neighbours, 2)
        nonce = self._nonces.issue(now, Purpose.CONTACT)
        self._contacts[nonce] = _Contact(now)
        self._timers.call_at(now + SETTINGS.lookup_timeout_s, self._end_contact, nonce)
        initiator.contact(now, destination.host, nonce)

    def _count_if_completed(self, now: float, nonce: int, contact: _Contact) -> None:
        if contact.is_answered and contact.is_notified:
            self.counts[CONTACTS] += 1
            self.counts[PROMPT_CONTACTS] += now - contact.started_at <= 1.0
            self._end_contact(now, nonce)

    def _end_contact(self, _now: float, nonce: int) -> None:
        del self._contacts[nonce]
        self._timers.cancel(self._end_contact, nonce)

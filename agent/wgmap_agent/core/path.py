"""The path to a peer: which of its endpoints is used, and when another one is tried.

WireGuard sends to where a peer's last packet came from, so it follows one that moves or fails over.
Whether another endpoint can be reached shows an early packet without content: the peer answers.

Where a NAT is between, nobody knows which endpoint works, so everything begins with a search: both
agents write to all endpoints of the other, which opens their NATs, and the first answer decides. A
map server that relays is one more endpoint; any other one is better.
"""

from collections.abc import Container
from dataclasses import dataclass

from wgmap.addresses import Endpoint
from wgmap_agent.core.settings import Settings

HOLD_S = 0.5  # packets that are still on the former path must not take us back
MOST = 16  # the wait between tries is doubled up to so many times the first
RELAY_S = 5.0  # until a direct path is searched again; then twice as long each time
UNPROVEN_BYTES = 120  # of a packet for an address that may be a victim's


@dataclass(slots=True)
class Path:
    """The endpoints of one peer."""

    settings: Settings
    endpoints: tuple[Endpoint, ...]  # the best first
    endpoint: Endpoint | None  # the one in use
    relays: Container[bytes] = ()  # how addresses at a map server begin (``relay_prefix``)
    has_nat: bool = False  # on the way
    set_at: float = 0.0  # by us, not by WireGuard
    direct_until: float = 0.0  # a direct path was just found: answers through relays are older
    untried: tuple[Endpoint, ...] = ()  # these are to be tried
    received_at: Endpoint | None = None  # a message of the peer came from there during the search
    left: Endpoint | None = None  # a relay: what is on its way there would take WireGuard back
    is_doubted: bool = False  # data has no answer
    is_settled: bool = False  # the peer answered from the one in use
    failback_s: float = 0.0  # until the best one is tried again
    failback_at: float = 0.0

    @property
    def is_searching(self) -> bool:
        """Whether any endpoint may be the path."""
        return self.has_nat and not self.is_settled

    @property
    def is_relayed(self) -> bool:
        """Whether a map server passes the packets on."""
        return self._is_relay(self.endpoint)

    def _is_relay(self, endpoint: Endpoint | None) -> bool:
        return endpoint is not None and endpoint.address.packed[:8] in self.relays

    def _use(self, now: float, endpoint: Endpoint) -> None:
        self.endpoint, self.set_at, self.is_settled = endpoint, now, False
        first = self.settings.failback_s
        self.failback_s = min(2 * self.failback_s, MOST * first) or first
        if self.is_relayed:  # a NAT that has restarted is known under its former port for seconds
            self.failback_s = RELAY_S
        self.failback_at = now + self.failback_s

    def search(self) -> None:
        """Take in that any endpoint may be the path."""
        if self.has_nat:
            self.received_at, self.is_settled = None, False

    def try_all(self) -> None:
        """Start a search by writing to every endpoint, a relay that was just left included."""
        self.search()
        self.untried, self.left = self._all(), None

    def _all(self) -> tuple[Endpoint, ...]:
        known = (self.received_at, self.endpoint, *self.endpoints)
        return tuple(one for one in dict.fromkeys(known) if one is not None)

    def advertised(self, now: float, endpoints: tuple[Endpoint, ...]) -> bool:
        """Take in what a map server says; True: the peer has moved."""
        if not endpoints or endpoints == self.endpoints:
            return False
        changed, self.endpoints = {*endpoints} ^ {*self.endpoints}, endpoints
        is_direct = self.is_settled and not self.is_relayed
        if is_direct and changed and all(map(self._is_relay, changed)):
            return False  # each server names its own relay
        if self.has_nat:  # the one in use may be known to nobody else
            self.try_all()
            return True
        # One that works is left only when the best one has answered (``improve``).
        self._use(now, self.endpoint if self.endpoint in endpoints else endpoints[0])
        self.failback_s, self.failback_at = self.settings.failback_s, now
        return True

    def doubt(self) -> None:
        """Take in that data has no answer: the endpoint in use is tried, and if need be all."""
        # Where the one in use answers, the data wanted none.
        if (self.is_doubted and self.is_settled) or not (self.has_nat or len(self.endpoints) > 1):
            return
        self.search()
        self.untried = self.endpoints if self.is_doubted else self.targets(repeated=False)
        self.is_doubted, self.is_settled = True, False

    def improve(self, now: float) -> bool:
        """Try the best endpoint now and then while another one is in use.

        True: only a search can find a better one, and the peer has to take part.
        """
        if now < self.failback_at or not (self.is_relayed or self.endpoint in self.endpoints[1:]):
            return False
        self.failback_at = now + self.failback_s
        self.search()
        self.is_settled, self.untried = False, self.endpoints[:1]
        if self.is_relayed:
            self.untried = self._all()
            self.failback_s = min(2 * self.failback_s, MOST * self.settings.failback_s)
        return self.is_relayed

    def heard(self, source: Endpoint) -> bool:
        """Take in where a message of the peer came from; True: that may be the path."""
        known = self.endpoint if self.is_settled else self.received_at
        is_better = self._is_relay(known) and not self._is_relay(source)
        if not self.has_nat or not (known is None or is_better):
            return False
        self.received_at = source
        return True

    def allows(self, size: int) -> bool:
        """Say whether a packet of so many bytes may go during the search.

        An address that only the peer's own messages name gets no more than thrice what came from
        there, headers included, until something was answered there (RFC 9000, section 8.1).
        """
        return self.received_at in (None, *self.endpoints) or size <= UNPROVEN_BYTES

    def answered(self, now: float, source: Endpoint) -> bool:
        """Take in where the peer answered from: the first endpoint is used. True: another one."""
        is_better = self.is_relayed and not self._is_relay(source)
        is_possible = self.has_nat or source in self.endpoints
        is_late = now < self.direct_until and self._is_relay(source)
        if is_late or not is_possible or (self.is_settled and not is_better):
            return False
        is_other = source != self.endpoint
        if is_other:
            self.left = self.endpoint if is_better else None
            self._use(now, source)
            self.direct_until = 0.0 if self.is_relayed else now + HOLD_S
        self.is_settled = True
        return is_other

    def failed(self, now: float, tries: int) -> None:
        """Take in that handshakes fail: each endpoint has its turn."""
        if len(self.endpoints) > 1 and not self.is_settled:
            self._use(now, self.endpoints[tries % len(self.endpoints)])

    def follow(self, now: float, asked: float, seen: Endpoint | None) -> None:
        """Take in where WireGuard sent to at ``asked``."""
        if seen is None or asked < self.set_at + HOLD_S:
            return
        if self.is_relayed or not self._is_relay(seen):
            self.endpoint = seen
        elif self.is_settled:
            self.left, self.set_at = seen, now  # a late packet led it there: it gets ours again
        else:  # as on any relay, the search for a direct path soon begins again
            self.endpoint, self.failback_s, self.failback_at = seen, RELAY_S, now + RELAY_S

    def take_untried(self) -> tuple[Endpoint, ...]:
        """Return the endpoints that are to be tried, once."""
        untried, self.untried = self.untried, ()
        return untried

    def targets(self, *, repeated: bool) -> tuple[Endpoint, ...]:
        """Return where an early packet goes: to all endpoints once one may not be reached."""
        if self.is_searching and (repeated or self.received_at is None):
            return self._all()
        if repeated and not self.is_settled:
            return self.endpoints
        at = self.received_at if self.is_searching else self.endpoint
        return () if at is None else (at,)

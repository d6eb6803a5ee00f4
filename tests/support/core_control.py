"""The components of the agent's core that talk to map servers, inside a real ``Agent``."""

import ipaddress
import random
from collections import deque
from collections.abc import Callable, Container
from dataclasses import replace
from ipaddress import IPv6Address
from typing import NamedTuple, TypeAlias

from support.fakes.reflector import reflect
from wgmap.addresses import Endpoint, HostPort, IPAddress, IPNetwork
from wgmap.identifiers import PeerId, TenantId
from wgmap.lisp import codec
from wgmap.lisp.messages import (
    Action,
    Eid,
    Locator,
    MapNotify,
    MapReply,
    MapRequest,
    Message,
    Record,
)
from wgmap.lisp.sync_token import UNKNOWN, SyncToken
from wgmap.protocol import checks
from wgmap.wg.interface import InterfaceState, PeerState
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap_agent.core.agent import Agent
from wgmap_agent.core.context import Context
from wgmap_agent.core.control.lookups import LookupFinished
from wgmap_agent.core.control.retries import MAX_BACKOFF_FACTOR, RetrySchedule
from wgmap_agent.core.control.servers import Server
from wgmap_agent.core.control.subscriptions import MappingExpired
from wgmap_agent.core.events import CoreEvent
from wgmap_agent.core.settings import Settings
from wgmap_agent.core.types import Identity, OutgoingProbe, Saved, ServerInfo

Addresses: TypeAlias = tuple[IPAddress, ...]
OWN_KEY = PublicKey(b"m" * 32)
LOW_KEY = PublicKey(b"a" * 32)
HIGH_KEY = PublicKey(b"z" * 32)
_SECRET = PrivateKey.generate()  # Only messages to peers would need the one of OWN_KEY.
UNDERLAY = (ipaddress.ip_address("192.0.2.11"),)
SCHEDULE_RTT_S = 0.05  # of the servers of ``schedule_for``
MAX_RETRY_WAIT_S = 1.1 * MAX_BACKOFF_FACTOR * Settings().lookup_retry_s  # with the jitter
EPOCH = 1_700_000_000.0
# The two highest bits of a nonce encode its purpose: a contact, or a revalidation.
CONTACT = 0b11 << 62
DOUBT = 0b10 << 62


def net(text: str) -> IPNetwork:
    return ipaddress.ip_network(text)


TARGET = net("10.66.2.1/32")


def info(number: int) -> ServerInfo:
    """Return the map server with this number, which is named ``ms<number>``."""
    return ServerInfo(
        f"ms{number}",
        PublicKey(bytes([number]) * 32),
        (HostPort(f"192.0.2.{number}", 51822),),
        IPv6Address(f"fd77:676d:6170::{number}"),
    )


SERVERS = (info(1), info(2), info(3))
IDENTITY = Identity(
    tenant=TenantId(7),
    prefixes=(net("10.66.1.0/24"), net("fd66::1/128")),
    overlay=(net("10.66.0.0/16"), net("fd66::/64")),
    control_address=IPv6Address("fd77:676d:6170::aa"),
    data_key=OWN_KEY,
    data_port=51820,
    servers=SERVERS,
    ttl_minutes=60,
)


def locator(key: bytes = LOW_KEY, address: str = "192.0.2.12", **fields: object) -> Locator:
    return Locator(ipaddress.ip_address(address), 51820, key, **fields)


def record(prefix: str = "10.66.2.1/32", *locators: Locator, **fields: object) -> Record:
    """Return a positive, authoritative record of our tenant, unless the fields say otherwise."""
    locators = locators or (locator(),)
    defaults = {"ttl_minutes": 60, "authoritative": True, "version": 5}
    values: dict[str, object] = {**defaults, "peer_id": id_of(locators[0].key or b"?"), **fields}
    return Record(Eid(net(prefix), 7), locators, **values)


def id_of(key: bytes) -> PeerId:
    """Return the peer ID that ``record`` gives to the peer with a key."""
    return PeerId(1 + int.from_bytes(key[:7]))


def revocation(key: bytes = LOW_KEY) -> Record:
    """Return the record that revokes the peer with a key."""
    action = Action.AUTHENTICATION_FAILURE
    return Record(Eid(TARGET, TenantId(7)), (), 0, action, authoritative=True, peer_id=id_of(key))


class Sent(NamedTuple):
    """A message to a server."""

    server: str
    message: Message


class _AgentWithoutTunnels(Agent):
    """An agent core that sets up no tunnels, so that only the test subscribes and looks up."""

    def _on_lookup_finished(self, *_: object) -> None:
        pass

    def _apply_update(self, *_: object, **__: object) -> None:
        pass


class _SwitchedOff:
    """A stub that replaces a component of the agent's core, and ignores its events."""

    def on_servers_changed(self, *_: object) -> None:
        pass

    def on_probe_answered(self, *_: object) -> None:
        pass


class _RecordedEvents(deque[CoreEvent]):
    """The queue of a core's events, which keeps those that ``Agent`` has dispatched."""

    def __init__(self) -> None:
        super().__init__()
        self.dispatched: list[CoreEvent] = []

    def popleft(self) -> CoreEvent:
        event = super().popleft()
        self.dispatched.append(event)
        return event


class Control:
    """The components under test. The test plays the map servers and the clock."""

    def __init__(
        self,
        settings: Settings | None = None,
        saved: Saved | None = None,
        identity: Identity = IDENTITY,
        seed: int = 1,
    ) -> None:
        self._events = _RecordedEvents()
        rng = random.Random(seed)
        self.context = Context(settings or Settings(), rng, EPOCH, events=self._events)
        self.counters = self.context.counters
        self.saved = saved or Saved()
        self._agent = _AgentWithoutTunnels(self.context, identity, _SECRET, self.saved, {})
        # These two also probe silent servers and resolve their names, which would hide it if the
        # components under test failed to.
        self._agent.tls_fallback = _SwitchedOff()
        self._agent._search = _SwitchedOff()
        self.attachment = self._agent.attachment
        self.records = self._agent._records
        self.servers = self._agent._servers
        self.schedule = self._agent.schedule
        self.known_peers = self._agent._known_peers
        self.lookups = self._agent._lookups
        self.subscriptions = self._agent._subscriptions
        self.traces = self._agent._traces
        self.discovery = self._agent._discovery
        self.registration = self._agent._registration
        self.expired: list[tuple[float, PublicKey]] = []  # from MappingExpired, with its time
        self._finished: list[LookupFinished] = []
        self._server_names = {
            server.control_address: server.name for server in map(info, range(1, 9))
        }

    def register(self, now: float, underlay: Addresses, key: PublicKey | None = None) -> None:
        """Have the agent register with these addresses of its host, without probing them."""
        self.attachment.underlay = underlay
        self.registration.switch_key(now, key or self.registration.key)

    def move(self, now: float, underlay: Addresses) -> None:
        """Give the host these addresses, so that the agent probes from them."""
        self.attachment.underlay = underlay
        self.discovery.on_move(now)
        self.dispatch(now)

    def probes(self) -> list[OutgoingProbe]:
        """Return and clear the NAT probes that were sent."""
        probes = list(self.context.replies.probes)
        self.context.replies.probes.clear()
        return probes

    def answer(self, now: float, probe: OutgoingProbe, seen: Endpoint | None = None) -> None:
        """Answer a probe, as a server that saw this source; by default there is no NAT."""
        server = next(known for known in self.servers.all if probe.destination in known.candidates)
        source = seen or Endpoint(probe.source, IDENTITY.data_port)
        self.discovery.on_answer(now, reflect(server.info.control_key, probe.data, source, now))
        self.dispatch(now)

    def sent(self) -> list[Sent]:
        """Clear the messages that were sent to map servers, and return all but the checks."""
        datagrams = [
            (to, data)
            for to, data in self.context.replies.datagrams
            if not data.startswith(checks.MESSAGE)
        ]
        self.context.replies.datagrams.clear()
        return [Sent(self._server_names[to], codec.decode(data)) for to, data in datagrams]

    def answer_checks(self, now: float, names: Container[str]) -> int:
        """Answer the checks to the named servers without a lease; return the count of all."""
        datagrams = self.context.replies.datagrams
        sent = [(to, data) for to, data in datagrams if data.startswith(checks.MESSAGE)]
        for to, data in sent:
            datagrams.remove((to, data))
            if self._server_names[to] in names:
                answer = checks.CheckAnswer(checks.decode_check(data).nonce)
                self._agent.on_server_message(now, to, checks.encode(answer))
        return len(sent)

    def requests(self, prefix: IPNetwork | None = TARGET) -> list[tuple[str, MapRequest]]:
        """Clear the sent messages, and return the Map-Requests for a prefix (None: for any)."""
        return [
            (name, message)
            for name, message in self.sent()
            if isinstance(message, MapRequest) and prefix in {None, message.records[0].eid.prefix}
        ]

    def receive(
        self, now: float, name: str, message: MapReply | MapNotify
    ) -> LookupFinished | None:
        """Deliver a message of the named server; return the lookup that it finishes, if any."""
        addresses = {server: address for address, server in self._server_names.items()}
        self._agent.on_server_message(now, addresses[name], codec.encode(message))
        self.dispatch(now)
        return next(iter(self._take_finished()), None)

    def dispatch(self, now: float) -> None:
        """Have the agent dispatch its components' events, and record those that tests read."""
        self._agent._dispatch(now)
        for event in self._events.dispatched:
            if isinstance(event, LookupFinished):
                self._finished.append(event)
            elif isinstance(event, MappingExpired):
                self.expired.append((now, event.key))
        self._events.dispatched.clear()

    def _take_finished(self) -> list[LookupFinished]:
        finished = self._finished
        self._finished = []
        return finished

    def on_timer(self, now: float) -> list[LookupFinished]:
        """Run the timers that are due; return the lookups that have finished."""
        self._agent.on_timer(now)
        self.dispatch(now)
        return self._take_finished()

    def deadline(self) -> float:
        """Return the time of the first timer."""
        return self.context.timers.deadline()

    def registers_at(self) -> float:
        """Return the time of the next Map-Register."""
        return self.context.timers.when(self.registration.send)

    def run(self, now: float, until: float) -> list[tuple[float, LookupFinished]]:
        """Run all timers up to the time ``until``; return the finished lookups with their times."""
        answers = []
        while (at := self.deadline()) <= until:
            now = max(now, at)
            answers += [(now, answer) for answer in self.on_timer(now)]
        return answers

    def measured(self, *rtts: float) -> str:
        """Deliver two replies from each server, and return the name of the preferred server.

        ``rtts`` has a round trip in seconds for each server, or one for all. The agent ignores the
        round trip of a first reply, which has waited for a handshake.
        """
        rtts = rtts or (0.04,)
        if len(rtts) == 1:
            rtts *= len(SERVERS)
        for turn in range(2):
            now = 0.3 * turn
            nonce = CONTACT + 1 + turn
            assert self.lookups.start(now, net("10.66.99.1/32"), nonce)
            self.sent()
            for server, rtt in zip(SERVERS, rtts, strict=True):
                self.receive(now + rtt, server.name, MapReply(nonce, (record("10.66.99.1/32"),)))
        return self.order(0.6)[0]

    def order(self, now: float) -> list[str]:
        """Return the names of the servers, the preferred one first."""
        return [server.info.name for server in self.servers.order(now)]

    def server(self, name: str) -> Server:
        """Return a server by its name."""
        return next(server for server in self.servers.order(0.0) if server.info.name == name)


def schedule_for(*addresses: IPv6Address) -> Callable[[], RetrySchedule]:
    """Return the factory of a gateway's retry schedule, with servers preferred in this order."""
    infos = tuple(
        replace(info(number), control_address=address)
        for number, address in enumerate(addresses, 1)
    )
    control = Control(identity=replace(IDENTITY, servers=infos))
    for rank, server in enumerate(control.servers.all):
        server.tiebreak = rank
        server.rtt = SCHEDULE_RTT_S
    return lambda: control.schedule


def handshakes(at: float, *servers: ServerInfo) -> InterfaceState:
    """Return a dump of the control device, with a handshake of each server at the time ``at``."""
    peers = {
        server.control_key: PeerState(server.control_key, None, (), 25, EPOCH + at, 0, 0)
        for server in servers
    }
    return InterfaceState("wgm-control", None, 51821, peers)


def mark(number: int, since: int = 0, incarnation: bytes = UNKNOWN) -> SyncToken:
    """Return the sync token of a message that has the revocations ``since`` + 1 to ``number``."""
    return SyncToken(incarnation, number, since)

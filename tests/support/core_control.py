"""The components of the agent's core that talk to map servers, connected as in ``Agent``."""

import ipaddress
import random
from ipaddress import IPv6Address
from typing import NamedTuple, TypeAlias

from support.fakes.reflector import reflect
from wgmap.addresses import Endpoint, HostPort, IPAddress, IPNetwork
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
from wgmap.wg.interface import InterfaceState, PeerState
from wgmap.wg.keys import PublicKey
from wgmap_agent.core.context import Context
from wgmap_agent.core.control.discovery import Discovery, EndpointsDiscovered
from wgmap_agent.core.control.known_peers import KnownPeers
from wgmap_agent.core.control.lookups import LookupFinished, Lookups, ServerListReceived
from wgmap_agent.core.control.map_requests import RequestEncoder
from wgmap_agent.core.control.records import RecordReader
from wgmap_agent.core.control.registration import Registration
from wgmap_agent.core.control.servers import Server, Servers, ServersChanged, ServerSilent
from wgmap_agent.core.control.subscriptions import MappingExpired, Subscriptions
from wgmap_agent.core.control.traces import Traces
from wgmap_agent.core.events import Reconnected
from wgmap_agent.core.settings import Settings
from wgmap_agent.core.types import Attachment, Identity, OutgoingProbe, Saved, ServerInfo

Addresses: TypeAlias = tuple[IPAddress, ...]
OWN_KEY = PublicKey(b"m" * 32)
LOW_KEY = PublicKey(b"a" * 32)
HIGH_KEY = PublicKey(b"z" * 32)
UNDERLAY = (ipaddress.ip_address("192.0.2.11"),)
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
    instance=7,
    prefixes=(net("10.66.1.0/24"), net("fd66::1/128")),
    overlay=(net("10.66.0.0/16"), net("fd66::/64")),
    control_address=IPv6Address("fd77:676d:6170::aa"),
    data_key=OWN_KEY,
    data_port=51820,
    servers=SERVERS,
    ttl_minutes=60,
)


def locator(key: bytes = LOW_KEY, address: str = "192.0.2.12", **fields: object) -> Locator:
    return Locator(ipaddress.ip_address(address), 51820, key, **fields)  # type: ignore[arg-type]


def record(prefix: str = "10.66.2.1/32", *locators: Locator, **fields: object) -> Record:
    """Return a positive, authoritative record of our instance, unless the fields say otherwise."""
    locators = locators or (locator(),)
    defaults = {"ttl_minutes": 60, "authoritative": True, "version": 5}
    values: dict[str, object] = {**defaults, "peer_id": id_of(locators[0].key or b"?"), **fields}
    return Record(Eid(net(prefix), 7), locators, **values)  # type: ignore[arg-type]


def id_of(key: bytes) -> int:
    """Return the peer ID that ``record`` gives to the peer with a key."""
    return 1 + int.from_bytes(key[:7])


def revocation(key: bytes = LOW_KEY) -> Record:
    """Return the record that revokes the peer with a key."""
    action = Action.AUTHENTICATION_FAILURE
    return Record(Eid(TARGET, 7), (), 0, action, authoritative=True, peer_id=id_of(key))


class Sent(NamedTuple):
    """A message to a server."""

    server: str
    message: Message


class Control:
    """The components under test. The test plays the map servers and the clock."""

    def __init__(
        self,
        settings: Settings | None = None,
        saved: Saved | None = None,
        identity: Identity = IDENTITY,
        seed: int = 1,
    ) -> None:
        saved = saved or Saved()
        self.context = Context(settings or Settings(), random.Random(seed), EPOCH)
        self.attachment = Attachment()
        self.saved = saved
        self.counters = self.context.counters
        self.records = RecordReader(self.context, identity, saved, self.attachment)
        self.servers = Servers(self.context, identity, saved, self.attachment, self.records)
        encoder = RequestEncoder(identity)
        self.known_peers = KnownPeers(self.context, saved)
        self.lookups = Lookups(self.context, self.servers, encoder, self.records, self.known_peers)
        self.subscriptions = Subscriptions(
            self.context, self.servers, self.lookups, self.known_peers
        )
        self.traces = Traces(self.context, self.servers, encoder)
        self.expired: list[tuple[float, PublicKey]] = []  # from MappingExpired, with its time
        self.discovery = Discovery(self.context, identity, self.attachment, self.servers)
        self.registration = Registration(
            self.context, identity, saved, self.attachment, self.servers, self.discovery
        )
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
        """Return and clear the messages that were sent to map servers."""
        datagrams = list(self.context.replies.datagrams)
        self.context.replies.datagrams.clear()
        return [Sent(self._server_names[to], codec.decode(data)) for to, data in datagrams]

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
        received = self.servers.received(now, addresses[name], codec.encode(message))
        self.dispatch(now)
        match received:
            case (server, MapReply() as reply):
                if not self.traces.on_reply(now, server, reply):
                    self.lookups.on_reply(now, server, reply)
            case (server, MapNotify() as notify):
                if not (
                    self.registration.on_map_notify(now, notify)
                    or self.subscriptions.on_notify(now, server, notify.records)
                ):
                    self.traces.on_notify(server, notify)
            case _:
                pass
        self.dispatch(now)
        return next(iter(self._take_finished()), None)

    def dispatch(self, now: float) -> None:
        """Pass on the events of the components, as ``Agent`` does."""
        while self.context.events:
            event = self.context.events.popleft()
            if isinstance(event, LookupFinished):
                self._finished.append(event)
            elif isinstance(event, ServerListReceived):
                self.subscriptions.subscribe(now, event.server, event.mapping)
            elif isinstance(event, MappingExpired):
                self.expired.append((now, event.key))
            elif isinstance(event, ServersChanged):
                self.subscriptions.on_servers_changed(now, event.lost)
                self.discovery.on_servers_changed(now)
            elif isinstance(event, ServerSilent):
                self.discovery.on_server_silent(event.server)
            elif isinstance(event, EndpointsDiscovered):
                self.registration.on_endpoints_discovered(now)
            elif isinstance(event, Reconnected):
                self.registration.renew_soon(now)

    def _take_finished(self) -> list[LookupFinished]:
        finished = self._finished
        self._finished = []
        return finished

    def on_timer(self, now: float) -> list[LookupFinished]:
        """Run the timers that are due; return the lookups that have finished."""
        while self.context.timers.run_next(now):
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

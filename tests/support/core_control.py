"""What the agent's core has to do with map servers, wired together as ``Agent`` does it."""

import ipaddress
import random
from ipaddress import IPv6Address
from typing import NamedTuple, TypeAlias

from wgmap.addresses import Endpoint, IPAddress, IPNetwork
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
from wgmap.wg.device import DeviceState, PeerState
from wgmap.wg.keys import PublicKey
from wgmap_agent.core.lookups import Lookup, Lookups
from wgmap_agent.core.records import Records
from wgmap_agent.core.registration import Registration
from wgmap_agent.core.servers import Server, Servers
from wgmap_agent.core.settings import Settings
from wgmap_agent.core.types import Common, Identity, Saved, ServerInfo

Addresses: TypeAlias = tuple[IPAddress, ...]
OWN_KEY = PublicKey(b"m" * 32)
LOW_KEY = PublicKey(b"a" * 32)
HIGH_KEY = PublicKey(b"z" * 32)
UNDERLAY = (ipaddress.ip_address("192.0.2.11"),)
EPOCH = 1_700_000_000.0
CONTACT = 0b11 << 62
DOUBT = 0b10 << 62


def net(text: str) -> IPNetwork:
    return ipaddress.ip_network(text)


TARGET = net("10.66.2.1/32")


def info(number: int) -> ServerInfo:
    return ServerInfo(
        f"ms{number}",
        PublicKey(bytes([number]) * 32),
        Endpoint(ipaddress.ip_address(f"192.0.2.{number}"), 51822),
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
    """A positive, authoritative record of our instance unless the fields say otherwise."""
    locators = locators or (locator(),)
    usual = {"ttl_minutes": 60, "authoritative": True, "version": 5}
    values: dict[str, object] = {**usual, "peer_id": id_of(locators[0].key or b"?"), **fields}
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
    """The parts of the core that talk to map servers."""

    def __init__(
        self,
        settings: Settings | None = None,
        saved: Saved | None = None,
        identity: Identity = IDENTITY,
        seed: int = 1,
    ) -> None:
        settings, saved, rng = settings or Settings(), saved or Saved(), random.Random(seed)
        self.common = Common(identity, settings, rng, EPOCH, saved)
        self.saved, self.counters = saved, self.common.counters
        self.records = Records(self.common)
        self.servers = Servers(self.common, self.records)
        self.lookups = Lookups(self.common, self.servers, self.records)
        self.registration = Registration(self.common, self.servers)
        self.over: list[Lookup] = []
        self.lookups.over = lambda _, lookup: self.over.append(lookup)
        self._names = {one.control_address: one.name for one in map(info, range(1, 9))}

    def register(self, now: float, underlay: Addresses, key: PublicKey | None = None) -> None:
        """Have the agent register with these addresses of its host."""
        self.common.underlay = underlay
        self.registration.change(now, key)

    def sent(self) -> list[Sent]:
        """Return what went out since the last time."""
        datagrams = list(self.common.replies.datagrams)
        self.common.replies.datagrams.clear()
        return [Sent(self._names[to], codec.decode(data)) for to, data in datagrams]

    def requests(self, prefix: IPNetwork | None = TARGET) -> list[tuple[str, MapRequest]]:
        """Return the lookups that went out since the last time; None: of all prefixes."""
        return [
            (name, message)
            for name, message in self.sent()
            if isinstance(message, MapRequest) and prefix in {None, message.records[0].eid.prefix}
        ]

    def receive(self, now: float, name: str, message: MapReply | MapNotify) -> Lookup | None:
        """Take in what a server sends; return the lookup that is over."""
        address = next(one for one, its in self._names.items() if its == name)
        match self.servers.received(now, address, codec.encode(message)):
            case (server, MapReply() as reply):
                self.lookups.answered(now, server, reply)
            case (server, MapNotify() as notify):
                if not (
                    self.registration.notified(now, notify)
                    or self.lookups.listed(now, server, notify.records)
                ):
                    self.lookups.reported(server, notify)
            case _:
                pass
        return next(iter(self._over()), None)

    def _over(self) -> list[Lookup]:
        over, self.over = self.over, []
        return over

    def timer(self, now: float) -> list[Lookup]:
        """Do what is due; return the lookups that are over."""
        for do, *about in self.common.due.take(now):
            do(now, *about)
        return self._over()

    def deadline(self) -> float:
        """Return when something is due."""
        return self.common.due.next()

    def registers_at(self) -> float:
        """Return when the next Map-Register is due."""
        return self.common.due._due[self.registration.send,]

    def run(self, now: float, until: float) -> list[tuple[float, Lookup]]:
        """Do what is due until then."""
        answers = []
        while (at := self.deadline()) <= until:
            now = max(now, at)
            answers += [(now, answer) for answer in self.timer(now)]
        return answers

    def measured(self, *rtts: float) -> str:
        """Have every server answer after its round trip, twice; return the preferred one.

        The first reply waited for a handshake.
        """
        rtts = rtts if len(rtts) > 1 else rtts * 3 or (0.04,) * 3
        for turn in range(2):
            now, nonce = 0.3 * turn, CONTACT + 1 + turn
            assert self.lookups.ask(now, net("10.66.99.1/32"), nonce)
            self.sent()
            for one, rtt in zip(SERVERS, rtts, strict=True):
                self.receive(now + rtt, one.name, MapReply(nonce, (record("10.66.99.1/32"),)))
        return self.order(0.6)[0]

    def order(self, now: float) -> list[str]:
        """Return the names of the servers, the preferred one first."""
        return [one.info.name for one in self.servers.order(now)]

    def server(self, name: str) -> Server:
        """Return a server by its name."""
        return next(one for one in self.servers.order(0.0) if one.info.name == name)


def handshakes(at: float, *servers: ServerInfo) -> DeviceState:
    """The control device when these servers made a handshake at ``at``."""
    peers = {
        one.control_key: PeerState(one.control_key, one.endpoint, (), 25, EPOCH + at, 0, 0)
        for one in servers
    }
    return DeviceState("wgm-control", None, 51821, peers)


def mark(number: int, since: int = 0, incarnation: bytes = UNKNOWN) -> SyncToken:
    return SyncToken(incarnation, number, since)

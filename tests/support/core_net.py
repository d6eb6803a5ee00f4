"""Hosts with the agent's core, their WireGuard, one map server and a network, in simulated time.

Small and fast: control tunnels always work here (``agent_sim`` has them as well). The device
refuses and forgets what the real one does: crossing initiations, 5 s between initiations, one in
20 ms, 128 staged packets, 180 s of a session, initiations for another key.
"""

import functools
import heapq
import ipaddress
import itertools
import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from ipaddress import IPv4Network, IPv6Address
from typing import Any, cast

from support.agent_sim.mapserver import Log, MapServer, Push
from wgmap.addresses import Endpoint, IPAddress, IPNetwork, host_prefix, relay_prefix
from wgmap.lisp import codec
from wgmap.lisp.messages import Eid, Locator, MapNotify, MapRegister, MapRequest, Record
from wgmap.wg.device import DeviceState, PeerState
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap_agent.core import packet as ip
from wgmap_agent.core.agent import Agent
from wgmap_agent.core.settings import Settings
from wgmap_agent.core.tunnel import Phase
from wgmap_agent.core.types import (
    Common,
    DeviceEntry,
    Identity,
    Interface,
    Kind,
    PeerEntry,
    RouteEntry,
    Saved,
    ServerInfo,
    State,
    StateChange,
)

EPOCH, DATA_PORT = 1.7e9, 51820
OVERLAY = ipaddress.ip_network("10.66.0.0/16")
SERVER = IPv6Address("fd77:676d:6170::5:1")
PING, PONG, LOG = b"\x08", b"\x00", b"\x01"  # only a ping is answered
ALL = frozenset((Kind.LINK, Kind.ADDRESS, Kind.RULE, Kind.ROUTE))


read = functools.cache(ip.read)  # each packet is looked at several times


@functools.cache
def ip_packet(source: IPAddress, destination: IPAddress, body: bytes) -> bytes:
    """Make an IPv4 packet of protocol 253 (RFC 3692)."""
    head = b"\x45\x00" + (20 + len(body)).to_bytes(2) + bytes(5) + b"\xfd\x00\x00"
    return head + source.packed + destination.packed + body


class Net:
    """The network. ``far``: one way between hosts; ``delay``: to the map server."""

    def __init__(
        self,
        delay: float = 0.0,
        loss: float = 0.0,
        late: float = 0.0,
        seed: int = 1,
        far: float | None = None,
    ) -> None:
        self.delay, self.far = delay, delay if far is None else far
        self.loss, self.late, self.rng = loss, late, random.Random(seed)
        self.now, self.heap, self.count = 0.0, list[Any](), itertools.count()
        self.at: dict[IPAddress, Host] = {}
        self.hosts: dict[IPv6Address, Host] = {}
        self.server = Server(self)
        self.servers: tuple[ServerInfo, ...] = (server_info(1),)
        # By control address: what receives the datagrams of agents there.
        self.receivers: dict[IPv6Address, Callable[[IPv6Address, bytes], None]] = {}
        self.dead = set[IPAddress]()  # links that carry nothing
        self.lose: tuple[str, Host | None] = ("", None)  # the next one of a kind; who sends first

    def to_server(self, server: IPv6Address, source: IPv6Address, data: bytes) -> None:
        self.receivers.get(server, self.server.datagram)(source, data)

    def loses(self, kind: str) -> bool:
        """Say whether to lose this one, once."""
        if not kind or kind != self.lose[0]:
            return False
        self.lose = "", self.lose[1]
        return True

    def after(self, seconds: float, call: Callable[..., Any], *args: Any) -> None:
        heapq.heappush(self.heap, (self.now + seconds, next(self.count), call, args))

    def send(self, source: Endpoint, to: Endpoint | None, name: str, *args: Any) -> None:
        """Bring something over the underlay to whoever has the address when it arrives."""

        def arrive() -> None:
            host = None if to is None else self.at.get(to.address)
            if to is not None and host is not None and host.up and to.address not in self.dead:
                host.arrived_at = to
                getattr(host, name)(*args)

        if self.rng.random() >= self.loss and source.address not in self.dead:
            self.after(self.far + 20e-6, arrive)

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while self.heap and self.heap[0][0] <= end:
            self.now, _, call, args = heapq.heappop(self.heap)
            call(*args)
        self.now = end


class _World:
    """What the model of a map server needs of a world."""

    def __init__(self, net: Net) -> None:
        self.net, self.rng, self.after = net, net.rng, net.after

    @property
    def delay(self) -> float:
        return 0.0  # of the other servers


class Server(MapServer):
    """A map server whose notifications say by their nonce why they are sent."""

    def __init__(self, net: Net) -> None:
        super().__init__(_World(net), "ms1", Log(), self._deliver)  # type: ignore[arg-type]
        self.net, self.asked, self.why = net, 0, 0
        itself = Locator(ipaddress.ip_address("192.0.2.1"), 51822, key_of(99).public)
        self.log.servers = (Record(Eid(host_prefix(SERVER)), (itself,)),)
        self.register_field: Any = None

    def datagram(self, source: IPv6Address, data: bytes) -> None:
        message = codec.decode(data)
        if isinstance(message, MapRegister):
            self.register_field = message.xtr
        if isinstance(message, MapRequest) and not self.dead:
            self.asked += 1
            self.why = message.nonce
        super().datagram(source, data)
        self.why = 0

    def push(self, destination: IPv6Address, records: tuple[Record, ...]) -> None:
        nonce = self.why or self.net.rng.getrandbits(62)
        if self.why and not self.why >> 62:
            return  # a refresh notifies nobody
        if self.dead or not records:
            return
        push = Push(destination, codec.encode(MapNotify(nonce, records)))
        push.wait = 0.05 + 2 * self.net.delay + self.net.late
        self.begin(nonce, push)

    def _notify(self, source: IPv6Address, nonce: int) -> None:
        records = self.log.of(source)
        if records and not self.dead:
            message = MapNotify(nonce, records, xtr=self.register_field)
            self._send(source, "notify", codec.encode(message))

    def _deliver(self, address: IPv6Address, kind: str, datagram: bytes) -> None:
        host = self.net.hosts.get(address)
        late = self.net.rng.random() * self.net.late if kind == "push" else 0.0
        kinds = {"reply": "reply", "push": "notification"}
        if self.net.loses(kinds.get(kind, "")):
            return
        if host is not None and self.net.rng.random() >= self.net.loss:
            arrive = (host.event, "datagram", SERVER, datagram)
            self.net.after(self.net.delay + 30e-6 + late, *arrive)


@dataclass(eq=False)
class Session:
    made: float
    first: bool  # we started the handshake
    id: object = field(default_factory=object)


class DevicePeer:
    """A peer as WireGuard has it."""

    def __init__(self, spec: PeerEntry, source: Endpoint) -> None:
        self.spec, self.endpoint = spec, spec.endpoint
        self.source = source  # where its last packet arrived
        self.staged: deque[bytes] = deque(maxlen=128)
        self.initiated = self.taken = -9.0
        self.state: object = None
        self.awaiting: object = None
        self.current: Session | None = None
        self.next: Session | None = None
        self.previous: Session | None = None
        self.handshake: float | None = None
        self.rx = self.tx = 0
        self.sent: float | None = None
        self.received: float | None = None
        self.unanswered: float | None = None


class WireGuard:
    """The data device of one host; an initiation says for which key it was made."""

    def __init__(self, host: "Host", key: PublicKey) -> None:
        self.host, self.net, self.key = host, host.net, key
        self.peers: dict[PublicKey, DevicePeer] = {}

    def set(self, key: PublicKey, old: PeerEntry | None, spec: PeerEntry | None) -> None:
        if spec is None or (old and old.reset != spec.reset):
            self.peers.pop(key, None)
        if spec is None:
            return
        for other, one in self.peers.items():  # a prefix belongs to one peer
            rest = tuple(p for p in one.spec.prefixes if p not in spec.prefixes)
            if other != key and rest != one.spec.prefixes:
                one.spec = one.spec._replace(prefixes=rest)
        peer = self.peers.setdefault(
            key, DevicePeer(spec._replace(keepalive_s=0), self.host.endpoint)
        )
        before, peer.spec = peer.spec, spec
        if old is None or old.endpoint != spec.endpoint:
            peer.endpoint, peer.source = spec.endpoint, self.host.endpoint
        if spec.keepalive_s and not before.keepalive_s:
            self.transmit(key, peer, None)
            self._persist(key, peer)

    def _persist(self, key: PublicKey, peer: DevicePeer) -> None:
        def again() -> None:
            if self.peers.get(key) is peer and peer.spec.keepalive_s and self.host.wg is self:
                self.transmit(key, peer, None)
                self._persist(key, peer)

        self.net.after(25, again)

    def switch(self, key: PublicKey) -> None:
        self.key = key
        for peer in self.peers.values():  # old sessions still receive
            peer.initiated, peer.state = -9.0, None
            for session in (peer.current, peer.next):
                if session:
                    session.made -= 1000

    def send(self, packet: bytes) -> None:
        header = read(packet)
        assert header is not None
        found = [
            (prefix.prefixlen, key)
            for key, peer in self.peers.items()
            for prefix in peer.spec.prefixes
            if header.destination in prefix
        ]
        if found:
            key = max(found)[1]
            self.transmit(key, self.peers[key], packet)
        else:
            self.host.lost += 1

    def transmit(self, key: PublicKey, peer: DevicePeer, packet: bytes | None) -> None:
        now, session = self.net.now, peer.current
        if session is None or now - session.made > 180:
            if packet:
                peer.staged.append(packet)
            self.initiate(key, peer)
            return
        peer.tx += 32 + len(packet or b"")
        peer.sent = now
        if packet and peer.unanswered is None:
            peer.unanswered = now

            def new_handshake(since: float = now) -> None:
                if peer.unanswered == since and self.peers.get(key) is peer:
                    peer.unanswered = None
                    self.initiate(key, peer)

            self.net.after(15, new_handshake)
        message = ("data", self.key, session.id, packet)
        self.net.send(peer.source, peer.endpoint, "wireguard", message, peer.source)
        if session.first and now - session.made > 120:
            self.initiate(key, peer)

    def initiate(self, key: PublicKey, peer: DevicePeer, tries: int = 0) -> None:
        now = self.net.now
        is_ours = self.peers.get(key) is peer and self.host.wg is self
        if now - peer.initiated < 5 or not is_ours or tries > 18:
            return
        peer.initiated, peer.state = now, object()
        peer.awaiting = state = peer.state
        peer.tx += 148
        message = ("initiation", self.key, key, peer.state)
        self.net.send(peer.source, peer.endpoint, "wireguard", message, peer.source)

        def again() -> None:
            if peer.awaiting is state:
                self.initiate(key, peer, tries + 1)

        self.net.after(5.1, again)

    def receive(self, message: Any, source: Endpoint) -> None:
        kind, key, about, content = message
        peer, now = self.peers.get(key), self.net.now
        if peer is None:
            return
        peer.source = self.host.arrived_at
        if kind == "initiation":
            if about != self.key or now - peer.taken < 0.02:
                return
            peer.taken, peer.endpoint, peer.state = now, source, None  # ours is destroyed
            peer.next = Session(now, first=False, id=content)
            peer.rx += 148
            peer.tx += 92
            peer.initiated = now
            answer = ("response", self.key, content, None)
            self.net.send(peer.source, source, "wireguard", answer, peer.source)
        elif kind == "response":
            if peer.state is not about:
                return
            peer.previous, peer.current = peer.current, Session(now, first=True, id=about)
            peer.next = peer.state = peer.awaiting = peer.unanswered = None
            peer.endpoint, peer.handshake = source, now + EPOCH
            peer.rx += 92
            self.transmit(key, peer, None)
            self._flush(key, peer)
        else:
            self._data(key, peer, about, content, source)

    def _data(
        self,
        key: PublicKey,
        peer: DevicePeer,
        about: object,
        packet: bytes | None,
        source: Endpoint,
    ) -> None:
        now, known = self.net.now, (peer.current, peer.next, peer.previous)
        session = next((one for one in known if one and one.id is about), None)
        if session is None or now - session.made > 1180:
            return
        peer.endpoint, peer.unanswered = source, None
        peer.rx += 32 + len(packet or b"")
        if session is peer.next:
            peer.previous, peer.current, peer.next = peer.current, session, None
            peer.handshake, peer.awaiting = now + EPOCH, None
            self._flush(key, peer)
        if session.first and 165 < now - session.made < 180:
            self.initiate(key, peer)
        if not packet:
            return
        if peer.received is None:  # an answer within 10 s, if only a keepalive
            peer.received = now

            def answer() -> None:
                is_quiet, peer.received = peer.sent is None or peer.sent < now, None
                if is_quiet and self.peers.get(key) is peer:
                    self.transmit(key, peer, None)

            self.net.after(10, answer)
        header = read(packet)
        if header is not None and ip.is_within(header.source, peer.spec.prefixes):
            self.host.arrive(packet)

    def _flush(self, key: PublicKey, peer: DevicePeer) -> None:
        while peer.staged:
            self.transmit(key, peer, peer.staged.popleft())

    def read(self) -> DeviceState:
        peers = {
            key: PeerState(
                key,
                one.endpoint,
                one.spec.prefixes,
                one.spec.keepalive_s,
                one.handshake,
                one.rx,
                one.tx,
            )
            for key, one in self.peers.items()
        }
        return DeviceState("data", self.key, DATA_PORT, peers)


class Host:
    """A machine with an agent, and an application that answers pings."""

    def __init__(
        self,
        net: Net,
        number: int,
        *,
        early: bool = True,
        address: str | None = None,
        second: str | None = None,
        prefixes: tuple[str, ...] = (),
        settings: Settings | None = None,
        control: IPv6Address | None = None,
    ) -> None:
        self.net, self.number = net, number
        self.eid = ipaddress.ip_address(f"10.66.{number}.1")
        self.prefixes: tuple[IPNetwork, ...] = (ipaddress.ip_network(self.eid),)
        self.prefixes += tuple(map(ipaddress.ip_network, prefixes))
        self.control = control or IPv6Address(f"fd77:676d:6170::a:{number}")
        self.address: IPAddress = ipaddress.ip_address(address or f"192.0.2.{10 + number}")
        self.second = None if second is None else ipaddress.ip_address(second)
        self.arrived_at = self.endpoint
        self.heard_from = self.endpoint, self.endpoint  # early: the peer's end, and ours
        self.settings = settings or Settings(early_packets=early)
        self.secret = key_of(number)
        self.blocked = False  # early packets are dropped
        self.closed = False  # so are packets from addresses that we sent nothing to
        self.control_keepalive_s = 25
        self.dump_s = 2e-4  # until a device is read
        self.queued_s = 0.0  # until the device takes a packet that a route led there
        self.opened: set[Endpoint] = set()
        self.up, self.run, self.epoch = False, 0, EPOCH
        self.saved = Saved()
        self.got: list[bytes] = []
        self.answered: dict[int, float] = {}
        self.lost = self.resets = self.rejected = 0
        self.kernel: State = {}
        self.wg = WireGuard(self, self.secret.public)
        net.at[self.address] = net.hosts[self.control] = self
        if self.second is not None:
            net.at[self.second] = self
        net.server.log.enrolled[self.control] = self.prefixes
        self.boot()

    @property
    def endpoint(self) -> Endpoint:
        return Endpoint(self.address, DATA_PORT)

    def boot(self) -> None:
        """Start the machine: kernel and device are empty."""
        self.up, self.kernel = True, {}
        self.wg = WireGuard(self, self.secret.public)
        self.start()

    def start(self) -> None:
        """Start the agent: the kernel and the device stay as they are."""
        self.run += 1
        identity = Identity(
            0,
            self.prefixes,
            (OVERLAY,),
            self.control,
            self.wg.key,
            DATA_PORT,
            self.net.servers,
            60,
        )
        base: State = {(Kind.ROUTE, OVERLAY): RouteEntry(Interface.TUN, self.eid)}
        rng = random.Random(self.net.rng.getrandbits(64))
        common = Common(identity, self.settings, rng, self.epoch, self.saved, self.addresses())
        self.agent = Agent(common, self.secret, base)
        devices = {Interface.DATA: self.wg.read(), Interface.CONTROL: self.control_device()}
        self.event("start", dict(self.kernel), devices)

    def addresses(self) -> tuple[IPAddress, ...]:
        return (self.address,) if self.second is None else (self.address, self.second)

    def control_device(self) -> DeviceState:
        """Return a control device whose tunnels always work."""
        handshake = EPOCH + self.net.now // 120 * 120
        made = None if self.net.server.dead else handshake
        peers = {}
        for server in self.net.servers:
            key = server.control_key
            own = host_prefix(server.control_address), relay_prefix(key)
            peers[key] = PeerState(key, None, own, self.control_keepalive_s, made, 0, 0)
        return DeviceState("ctl", None, 51822, peers)

    # ------------------------------------------------------------------------------------- the loop

    def event(self, name: str, *args: Any) -> None:
        if self.up:
            getattr(self.agent, name)(self.net.now, *args)
            self._execute()

    def _execute(self) -> None:  # noqa: C901, PLR0912  # one line for each field
        net, now = self.net, self.net.now
        replies, effects = self.agent.replies(now), self.agent.effects(now)
        for change in replies.lost:
            self._apply(change)
        for endpoint, message in replies.early:
            self.opened.add(endpoint)
            if not self.blocked and not net.loses("there" if self is net.lose[1] else "back"):
                source = self._source(endpoint)
                net.send(source, endpoint, "early", source, message())
        for packet in replies.deliver:
            self.arrive(packet)
        for server, datagram in replies.datagrams:
            is_lost = datagram[0] >> 4 == 1 and net.loses("request")
            if net.rng.random() >= net.loss and not is_lost:
                net.after(net.delay, net.to_server, server, self.control, datagram)
        self.rejected += len(replies.errors)
        for change in effects.changes:
            self._apply(change)
        for packet in effects.packets:
            self.wg.send(packet)
        for change in effects.routes:
            self._apply(change)
        for _, key in (one for one in effects.wake if one[0] is Interface.DATA):
            if key in self.wg.peers:
                peer = self.wg.peers[key]
                peer.source = self.endpoint
                self.wg.transmit(key, peer, None)
        self.saved = effects.save or self.saved
        for interface in effects.poll:
            net.after(self.dump_s, self._polled, interface, net.now, self.wg, self.run)
        deadline = self.agent.deadline()
        self.timer = timer = object()
        if deadline < float("inf"):
            net.after(max(1e-4, deadline - net.now), self._tick, timer)

    def _source(self, to: Endpoint) -> Endpoint:
        """An answer comes from where the message arrived."""
        came_from, arrived_at = self.heard_from
        is_answer = to == came_from and arrived_at.address in self.addresses()
        return arrived_at if is_answer else self.endpoint

    timer: object = None

    def _tick(self, timer: object) -> None:
        if timer is self.timer:
            self.event("timer")

    def _polled(self, interface: Interface, asked: float, wg: WireGuard, run: int) -> None:
        if wg is self.wg and run == self.run:
            state = wg.read() if interface is Interface.DATA else self.control_device()
            self.event("on_device_dump", asked, interface, state)

    def _apply(self, change: StateChange) -> None:
        kind, name, old, new = change
        if kind is Kind.PEER:
            interface, key = cast("tuple[Interface, PublicKey]", name)
            if interface is Interface.DATA:
                assert isinstance(old, PeerEntry | None)
                assert isinstance(new, PeerEntry | None)
                self.wg.set(key, old, new)
                self.resets += bool(old and new and old.reset != new.reset)
            elif isinstance(new, PeerEntry):
                self.control_keepalive_s = new.keepalive_s
        elif isinstance(new, DeviceEntry):
            if new.key != self.wg.key:
                self.wg.switch(new.key)
        elif new is None:
            self.kernel.pop((kind, name), None)
        else:
            self.kernel[kind, name] = new

    # ------------------------------------------------------------------------------- the network

    def wireguard(self, message: Any, source: Endpoint) -> None:
        self.wg.receive(message, source)

    def early(self, source: Endpoint, data: bytes) -> None:
        if len(data) == 1:
            return  # the data port's filter drops it
        if not self.blocked and (not self.closed or source in self.opened):
            self.heard_from = source, self.arrived_at
            self.event("early", source, data)

    # -------------------------------------------------------------------------------- the kernel

    def send(self, to: IPAddress, kind: bytes = PING, number: int = 0) -> None:
        if self.up:
            self._route(ip_packet(self.eid, to, kind + number.to_bytes(4)))

    def _route(self, packet: bytes) -> None:
        header = read(packet)
        assert header is not None
        routes = [
            (name.prefixlen, value.interface)
            for (_, name), value in self.kernel.items()
            if isinstance(name, IPv4Network) and isinstance(value, RouteEntry)
            if header.destination in name
        ]
        if routes and max(routes)[1] is Interface.DATA:
            if self.queued_s:
                self.net.after(self.queued_s, self.wg.send, packet)
            else:
                self.wg.send(packet)
        else:
            self.event("packet", packet)

    def arrive(self, packet: bytes) -> None:
        self.got.append(packet)
        header = read(packet)
        assert header is not None
        if packet[20:21] == PING:
            self._route(ip_packet(header.destination, header.source, PONG + packet[21:]))
        if packet[20:21] == PONG:
            self.answered.setdefault(int.from_bytes(packet[21:]), self.net.now)

    # ------------------------------------------------------------------------ what happens to hosts

    def move(self, address: str) -> None:
        del self.net.at[self.address]
        self.address = ipaddress.ip_address(address)
        self.net.at[self.address] = self
        self.event("addresses", self.addresses())

    def reboot(self, seconds: float = 1.0) -> None:
        self.up = False
        self.net.after(seconds, self.boot)

    def rotate(self, number: int) -> None:
        self.secret = key_of(number)
        self.event("rotate", self.secret)

    def phase(self, other: "Host") -> Phase | None:
        """Return the phase of the tunnel to another host."""
        tunnel = self.agent._tunnels.of(other.eid)
        return None if tunnel is None else tunnel.phase


def server_info(number: int) -> ServerInfo:
    """Return map server 1, 2 or 3."""
    endpoint = Endpoint(ipaddress.ip_address(f"192.0.2.{number}"), 51822)
    return ServerInfo(f"ms{number}", key_of(100 - number).public, endpoint, SERVER + number - 1)


def key_of(number: int) -> PrivateKey:
    """Return a data key; a greater number has a greater public key."""
    return _KEYS[number]


_KEYS = sorted(
    (PrivateKey(random.Random(number).randbytes(32)) for number in range(1200)),
    key=lambda key: key.public,
)

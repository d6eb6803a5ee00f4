"""A host: an agent, routes, WireGuard devices and an application that answers."""

import ipaddress
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from ipaddress import IPv6Address
from typing import TYPE_CHECKING, Any

from support.agent_sim.keys import key_of
from support.agent_sim.wireguard import Device, Payload
from support.agent_sim.world import Datagram, World
from wgmap.addresses import Endpoint, IPAddress, IPNetwork
from wgmap.wg.keys import PublicKey
from wgmap_agent.core import packet as ip
from wgmap_agent.core.types import Identity, Interface, RouteEntry, ServerInfo, State, Status

if TYPE_CHECKING:
    from support.agent_sim.loop import Loop

DATA_PORT, CONTROL_PORT = 51820, 51822
READ_S = 0.001  # what a device dump takes
LAN, FLEET = ipaddress.IPv4Address("192.0.2.10"), ipaddress.IPv4Address("198.18.0.0")
OVERLAY = ipaddress.ip_network("10.66.0.0/16")
SMALL = 80  # so many agents have their addresses next to the servers'
ECHO, ANSWER = b"\x08", b"\x00"


def ip_packet(source: IPAddress, destination: IPAddress, body: bytes) -> bytes:
    """Make an IP packet of protocol 253 (RFC 3692) around a body."""
    if source.version == 4:
        head = b"\x45\x00" + (20 + len(body)).to_bytes(2, "big") + bytes(5) + b"\xfd\x00\x00"
        return head + source.packed + destination.packed + body
    head = b"\x60\x00\x00\x00" + len(body).to_bytes(2, "big") + b"\xfd\x40"
    return head + source.packed + destination.packed + body


@dataclass(slots=True)
class Application:
    """What the applications of a host saw. Times by the body of the packet."""

    sent: dict[bytes, float] = field(default_factory=dict)
    answered: dict[bytes, float] = field(default_factory=dict)
    asked: Counter[bytes] = field(default_factory=Counter)  # what came from others, how often
    refused: int = 0

    def first_answer(self) -> float | None:
        """Return how long the first answer took since the first packet was sent."""
        if not self.answered:
            return None
        return min(self.answered.values()) - min(self.sent.values())


class Host:
    """One agent's machine."""

    def __init__(
        self,
        world: World,
        number: int,
        servers: tuple[ServerInfo, ...],
        make_loop: "Callable[[Host], Loop]",
        prefixes: tuple[IPNetwork, ...] = (),
    ) -> None:
        self.world, self.number, self.name = world, number, f"a{number}"
        self.servers, self._make_loop = servers, make_loop
        low, high = number % 256, number // 256  # for fleets: 10.66.0.2 comes after 10.66.255.1
        self.eid = ipaddress.ip_address(f"10.66.{low}.{1 + high}")
        self.prefixes = prefixes or (ipaddress.ip_network(self.eid),)
        self.control_address = IPv6Address(f"fd77:676d:6170::a:{number}")
        first = FLEET if number > SMALL else LAN
        self.underlay: tuple[IPAddress, ...] = (first + number,)
        self.secret = key_of(number)  # of the data device, as it is on disk
        self.secret_at = 0.0  # when a rotation wrote it
        self.control_key = PublicKey(bytes((low, 1, high)) + bytes(29))
        self.saved: Any = None  # what the core had written to disk; None: nothing yet
        self.app = Application()
        self.kernel = State()
        self.control = Device(
            world, self.name, "ctl", self.control_key, self._endpoint(CONTROL_PORT), self._datagram
        )
        self.control.port = CONTROL_PORT
        self.data = self._new_data()
        self.loop: Loop | None = None
        self.check: Callable[[Host], None] = lambda _: None  # after every event of the core
        self._timer_at = float("inf")
        self._bind()

    @property
    def data_key(self) -> PublicKey:
        """The public key to the secret on disk."""
        return self.secret.public

    @property
    def routes(self) -> set[IPNetwork]:
        """The prefixes whose packets go to the data device."""
        return {prefix for prefix, route in self._all_routes() if route is Interface.DATA}

    def _all_routes(self) -> list[tuple[Any, Interface]]:
        return [
            (name, value.interface)
            for (_, name), value in self.kernel.items()
            if isinstance(value, RouteEntry)
        ]

    # ------------------------------------------------------------------------------- the machine

    def _new_data(self) -> Device:
        endpoint, key = self._endpoint(DATA_PORT), self.secret.public
        made = Device(self.world, self.name, "data", key, endpoint, self._packet_in)
        made.port = DATA_PORT
        return made

    def _endpoint(self, port: int) -> Callable[[int], Endpoint | None]:
        def find(version: int) -> Endpoint | None:
            own = (one for one in self.underlay if one.version == version)
            address = next(own, None)
            return None if address is None else Endpoint(address, port)

        return find

    def _bind(self) -> None:
        for address in self.underlay:
            self.world.bind(Endpoint(address, DATA_PORT), self.name, self)
            self.world.bind(Endpoint(address, CONTROL_PORT), self.name, self.control)

    def move(self, address: str) -> None:
        """Get another underlay address."""
        for old in self.underlay:
            self.world.unbind(Endpoint(old, DATA_PORT))
            self.world.unbind(Endpoint(old, CONTROL_PORT))
        self.underlay = (ipaddress.ip_address(address),)
        self._bind()
        self.data.moved()
        self.control.moved()
        self.event("addresses", self.underlay)

    def start(self) -> None:
        """Start the agent."""
        self._timer_at = float("inf")
        self.loop = self._make_loop(self)
        devices = {Interface.DATA: self.data.read(), Interface.CONTROL: self.control.read()}
        self.event("start", dict(self.kernel), devices)

    def stop(self) -> None:
        """Kill the agent; devices and routes stay."""
        self.loop = None

    def restart(self) -> None:
        """Kill the agent, and start it again."""
        self.stop()
        self.start()

    def reboot(self, new_key: int | None = None) -> None:
        """Lose devices, routes and the agent, and start again, maybe with another data key."""
        self.stop()
        self.data.dead = True
        if new_key is not None:
            self.secret = key_of(new_key)
        self.kernel.clear()
        self.control.peers.clear()
        self.data = self._new_data()
        self.start()

    def rotate(self, new_key: int) -> None:
        """Have the agent take another data key."""
        self.secret, self.secret_at = key_of(new_key), self.world.now
        self.event("rotate", self.secret)

    def identity(self) -> Identity:
        """Return the core's identity."""
        return Identity(
            instance=0,
            prefixes=self.prefixes,
            overlay=(OVERLAY,),
            control_address=self.control_address,
            data_key=self.data_key,
            data_port=DATA_PORT,
            servers=self.servers,
            ttl_minutes=60,
        )

    # ------------------------------------------------------------------------------- applications

    def ping(self, destination: IPAddress, body: bytes = b"") -> None:
        """Send a packet that its destination answers."""
        body = body or f"{self.name}-{len(self.app.sent)}".encode()
        self.app.sent[body] = self.world.now
        self.send(ip_packet(self.eid, destination, ECHO + body))

    def ping_every(self, seconds: float, destination: IPAddress, count: int) -> None:
        """Send packets like an application that tries again."""
        self.ping(destination)
        if count > 1:
            self.world.after(seconds, lambda: self.ping_every(seconds, destination, count - 1))

    def send(self, packet: bytes) -> None:
        """Do what the kernel does with a packet: the longest route counts."""
        header = ip.read(packet)
        assert header is not None
        found = [one for one in self._all_routes() if header.destination in one[0]]
        if not found:
            self.world.note(f"{self.name} has no route to {header.destination}")
        elif max(found, key=lambda one: one[0].prefixlen)[1] is Interface.DATA:
            self.inject(packet)
        else:
            self.event("packet", packet)

    def inject(self, packet: bytes) -> None:
        """Hand a packet to the data device, past all routes."""
        header = ip.read(packet)
        assert header is not None
        self.data.send(Payload(header.source, header.destination, packet))

    def deliver(self, packet: bytes) -> None:
        """Write a packet into the TUN: the kernel has it for an application."""
        self.world.after(0.0, lambda: self._received(packet))

    def _packet_in(self, payload: Payload) -> None:
        self._received(payload.data)

    def _received(self, packet: bytes) -> None:
        header = ip.read(packet)
        assert header is not None
        body = packet[20:] if header.source.version == 4 else packet[40:]
        if packet[9] == 0xFD and body[:1] != ANSWER:
            self.app.asked[body[1:]] += 1
        if body[:1] == ECHO and packet[9] == 0xFD:
            self.send(ip_packet(header.destination, header.source, ANSWER + body[1:]))
        elif body[:1] == ANSWER and packet[9] == 0xFD:
            self.app.answered.setdefault(body[1:], self.world.now)

    # --------------------------------------------------------------------------- the agent's loop

    def event(self, name: str, *values: Any) -> None:
        """Tell the core of an event and do what follows; nothing where no agent runs."""
        if self.loop is None:
            return
        self.loop.event(name, self.world.now, *values)
        self.loop.execute(self)
        self._arm()
        self.check(self)

    def event_after(self, seconds: float, name: str, *values: Any) -> None:
        """Tell the core of an event later, unless another one runs by then."""
        loop = self.loop
        self.world.after(seconds, lambda: self.event(name, *values) if self.loop is loop else None)

    def status(self) -> Status:
        """Return what the agent says of itself; it runs."""
        assert self.loop is not None
        return self.loop.status(self.world.now)

    def counted(self, name: str) -> int:
        """Return a counter of the agent."""
        return self.status().counters.get(name, 0)

    def datagram(self, address: IPv6Address, data: bytes) -> None:
        """Send a LISP message to a map server."""
        kind = {1: "request", 3: "register", 5: "ack"}[data[0] >> 4]
        self.control.send(Payload(self.control_address, address, data, kind))

    def early(self, endpoint: Endpoint, message: bytes) -> None:
        """Send a message of ours from the data port, which WireGuard has as well."""
        source = self._endpoint(DATA_PORT)(endpoint.address.version)
        if source is not None and not self.data.dead:
            kind = {0xE1: "early.packet", 0xE2: "early.ack"}.get(message[0], "opener")
            self.world.send(self.name, Datagram(kind, source, endpoint, message))

    def receive(self, source: Endpoint, content: Any) -> None:
        """Take in what comes to the data port: WireGuard's, or another agent's message."""
        if not isinstance(content, bytes):
            self.data.receive(source, content)
        elif not self.data.dead and len(content) > 1:  # the data port's filter drops the others
            self.event("early", source, content)

    def _datagram(self, payload: Payload) -> None:
        if isinstance(payload.source, IPv6Address):
            self.event("datagram", payload.source, payload.data)

    def _arm(self) -> None:
        deadline = float("inf") if self.loop is None else self.loop.deadline()
        if self._timer_at <= deadline:
            return
        at = self._timer_at = max(deadline, self.world.now)
        loop = self.loop
        self.world.after(at - self.world.now, lambda: self._tick(at, loop))

    def _tick(self, at: float, loop: "Loop | None") -> None:
        if self.loop is not loop or self._timer_at != at:
            return
        self._timer_at = float("inf")
        self.event("timer")

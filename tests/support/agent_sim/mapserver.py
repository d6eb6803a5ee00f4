"""A simple, faithful model of the map servers: one log, answers and notifications per server.

A registration takes effect in the order of its nonces and reaches every server that lives; every
server notifies by itself, and repeats a notification until it is acknowledged. Its nonce says why
it is sent: it is that of the Map-Request whose sender wants to reach the destination, or one of the
server's own that begins with 0. A Map-Request whose nonce begins with 0 notifies nobody.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field, replace
from ipaddress import IPv6Address

from support.agent_sim.world import World
from wgmap.addresses import IPNetwork
from wgmap.lisp import codec
from wgmap.lisp.messages import (
    BEGINS,
    Action,
    Eid,
    MapNotify,
    MapNotifyAck,
    MapRegister,
    MapReply,
    MapRequest,
    Record,
    XtrId,
)
from wgmap_agent.core.types import CONTROL_PREFIX

PUSH_FIRST, PUSH_CAP, PUSHES = 0.05, 3.0, 8
LATE_S = 1.0
COMMIT_S = 0.001  # in addition to two round trips between servers


@dataclass(slots=True)
class Registered:
    """A committed mapping."""

    owner: IPv6Address  # control address
    record: Record
    nonce: int


@dataclass(slots=True)
class Log:
    """What is committed, the same for every server, and who may register what."""

    mappings: dict[IPNetwork, Registered] = field(default_factory=dict)
    versions: dict[IPNetwork, int] = field(default_factory=dict)
    nonces: dict[IPv6Address, int] = field(default_factory=dict)
    enrolled: dict[IPv6Address, tuple[IPNetwork, ...]] = field(default_factory=dict)
    quorum: bool = True
    servers: tuple[Record, ...] = ()  # the server set, as it is answered
    early: bool = True  # the virtual network has early packets

    def register(self, owner: IPv6Address, message: MapRegister) -> list[IPNetwork]:
        """Apply a registration; returns the prefixes whose mapping changed."""
        allowed = self.enrolled.get(owner, ())
        if any(record.eid.prefix not in allowed for record in message.records):
            return []
        if message.nonce <= self.nonces.get(owner, 0):
            return []
        self.nonces[owner] = message.nonce
        changed = []
        for record in message.records:
            prefix = record.eid.prefix
            known = self.mappings.get(prefix)
            if known is None or known.record.locators != record.locators:
                self.versions[prefix] = self.versions.get(prefix, 0) % 4095 + 1
                changed.append(prefix)
            version = self.versions[prefix]
            peer_id = int.from_bytes(owner.packed[8:])
            stored = replace(record, version=version, early=self.early, peer_id=peer_id)
            self.mappings[prefix] = Registered(owner, stored, message.nonce)
        return changed

    def of(self, owner: IPv6Address) -> tuple[Record, ...]:
        """Return every record of a peer."""
        return tuple(m.record for m in self.mappings.values() if m.owner == owner)

    def find(self, prefix: IPNetwork) -> Registered | None:
        """Find the longest mapping around a prefix."""
        address = prefix.network_address
        found = [m for p, m in self.mappings.items() if address in p]
        return max(found, key=lambda m: m.record.eid.prefix.prefixlen, default=None)


@dataclass(slots=True)
class Push:
    """A push that is repeated until it is acknowledged."""

    destination: IPv6Address
    datagram: bytes
    wait: float = PUSH_FIRST
    tries: int = 0


class MapServer:
    """One server. ``send(address, kind, datagram)`` goes to an agent."""

    def __init__(
        self,
        world: World,
        name: str,
        log: Log,
        send: Callable[[IPv6Address, str, bytes], None],
    ) -> None:
        self.world, self.name, self.log = world, name, log
        self._send = send
        self.dead = False
        self.peers: list[MapServer] = []
        self._asked: dict[IPNetwork, set[IPv6Address]] = {}
        self._missed: dict[IPNetwork, set[IPv6Address]] = {}  # got a negative reply
        self._pushes: dict[tuple[IPv6Address, int], Push] = {}
        self._fields: dict[IPv6Address, XtrId | None] = {}  # the I field of the last Map-Register

    def datagram(self, source: IPv6Address, data: bytes) -> None:
        """Take in a datagram from an agent's control address."""
        if self.dead or source not in self.log.enrolled:
            return
        message = codec.decode(data)
        if isinstance(message, MapRequest):
            self._request(source, message)
        elif isinstance(message, MapRegister):
            self._register(source, message)
        elif isinstance(message, MapNotifyAck):
            self._pushes.pop((source, message.nonce & ~BEGINS), None)

    # ---------------------------------------------------------------------------------- answers

    def _request(self, source: IPv6Address, message: MapRequest) -> None:
        target = message.records[0].eid
        if target.prefix == CONTROL_PREFIX:
            self._answer_servers(source, message.nonce)
            return
        found = self.log.find(target.prefix)
        if found is None:
            records: tuple[Record, ...] = (self._negative(target),)
            self._missed.setdefault(target.prefix, set()).add(source)
        else:
            records = tuple(self._served(record) for record in self.log.of(found.owner))
            for record in records:
                self._asked.setdefault(record.eid.prefix, set()).add(source)
        reply = codec.encode(MapReply(message.nonce, records))
        self._send(source, "reply", reply)
        if found is not None and found.owner != source:
            for record in self.log.of(source):  # a notification subscribes to changes
                self._asked.setdefault(record.eid.prefix, set()).add(found.owner)
            self._introduce(found.owner, self.log.of(source), message.nonce)

    def _introduce(self, owner: IPv6Address, records: tuple[Record, ...], nonce: int) -> None:
        """Notify the destination of a Map-Request of who wants to reach it."""
        if nonce >> 63 and (owner, nonce & ~BEGINS) not in self._pushes:
            self._start(owner, records, nonce)

    def _answer_servers(self, source: IPv6Address, nonce: int) -> None:
        if self.log.servers:
            records = tuple(self._served(record) for record in self.log.servers)
            self._send(source, "reply", codec.encode(MapReply(nonce, records)))

    def tell_servers(self, agents: Iterable[IPv6Address]) -> None:
        """Push the server set."""
        for agent in agents:
            self.push(agent, self.log.servers)

    def _served(self, record: Record) -> Record:
        return replace(record, authoritative=self.log.quorum)

    def _negative(self, eid: Eid) -> Record:
        return Record(
            eid, ttl_minutes=1, action=Action.SEND_MAP_REQUEST, authoritative=self.log.quorum
        )

    # -------------------------------------------------------------------------------- registers

    def _register(self, source: IPv6Address, message: MapRegister) -> None:
        self._fields[source] = message.xtr
        stored = self.log.nonces.get(source, 0)
        if message.nonce <= stored:
            self._notify(source, stored)
        elif self.log.quorum:
            self.world.after(2 * self.world.delay + COMMIT_S, lambda: self._commit(source, message))

    def _commit(self, source: IPv6Address, message: MapRegister) -> None:
        changed = self.log.register(source, message)
        self._notify(source, self.log.nonces.get(source, 0))
        for server in (self, *self.peers):
            server.changed(source, changed)

    def _notify(self, source: IPv6Address, nonce: int) -> None:
        records = self.log.of(source)
        if records and not self.dead:
            notify = MapNotify(nonce, records, xtr=self._fields.get(source))  # RFC 9301: repeated
            self._send(source, "notify", codec.encode(notify))

    # ----------------------------------------------------------------------------------- pushes

    def changed(self, owner: IPv6Address, prefixes: list[IPNetwork]) -> None:
        """Push a changed mapping to those who asked for it, with or without success."""
        asked = {agent for prefix in prefixes for agent in self._asked.get(prefix, ())}
        for wide in prefixes:
            for one in [one for one in self._missed if one.network_address in wide]:
                asked |= self._missed.pop(one)
        for agent in sorted(asked - {owner}):
            self.push(agent, self.log.of(owner))

    def withdraw(self, prefix: IPNetwork, *, revoke: bool = False) -> None:
        """Drop a mapping and tell those who asked for it."""
        gone = self.log.mappings.pop(prefix)
        self.log.versions[prefix] = version = self.log.versions[prefix] % 4095 + 1
        action = Action.AUTHENTICATION_FAILURE if revoke else Action.NO_ACTION
        last = replace(gone.record, ttl_minutes=0, locators=(), version=version, action=action)
        left = () if revoke else self.log.of(gone.owner)
        for server in (self, *self.peers):
            for agent in sorted(server._asked.get(prefix, set()) - {gone.owner}):
                server.push(agent, left or (last,))

    def push(self, destination: IPv6Address, records: tuple[Record, ...]) -> None:
        """Notify an agent of mappings that changed."""
        self._start(destination, records, self.world.rng.getrandbits(63))

    def _start(self, destination: IPv6Address, records: tuple[Record, ...], nonce: int) -> None:
        """Send a Map-Notify until it is acknowledged."""
        if self.dead or not records:
            return
        served = tuple(map(self._served, records))
        push = Push(destination, codec.encode(MapNotify(nonce, served)))
        self.begin(nonce, push)

    def begin(self, nonce: int, push: Push) -> None:
        """Send it for the first time."""
        self._pushes[push.destination, nonce & ~BEGINS] = push
        self._repeat(nonce & ~BEGINS, push)

    def _repeat(self, nonce: int, push: Push) -> None:
        if self.dead or (push.destination, nonce) not in self._pushes:
            return
        if push.tries >= PUSHES:
            del self._pushes[push.destination, nonce]
            return
        push.tries += 1
        if push.wait > LATE_S:  # the requester may have its tunnel by now
            push.datagram = push.datagram[:4] + nonce.to_bytes(8) + push.datagram[12:]
        self._send(push.destination, "push", push.datagram)
        wait, push.wait = push.wait, min(push.wait * 2, PUSH_CAP)
        self.world.after(wait, lambda: self._repeat(nonce, push))

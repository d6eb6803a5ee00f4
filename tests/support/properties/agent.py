"""Invariants of the agent's core under arbitrary events, for tests and the fuzzer.

The input bytes select a state file and a sequence of events: packets, messages from servers and
agents, device dumps, kernel state, failures, operator requests and time. The core must not raise,
must keep its limits, and must have nothing due after its timer has run.
"""

import ipaddress
import random
from collections.abc import Iterator
from contextlib import suppress
from copy import deepcopy
from dataclasses import replace
from ipaddress import IPv6Address
from typing import Any, TypeVar

from support.core_control import EPOCH, IDENTITY, SERVERS, UNDERLAY, info, net
from support.sim.agents.application import ip_packet
from wgmap.addresses import Endpoint, IPAddress
from wgmap.errors import ConfigError
from wgmap.identifiers import PeerId, TenantId
from wgmap.lisp import codec
from wgmap.lisp.messages import Action, Eid, Locator, MapNotify, MapReply, MapRequest, Record
from wgmap.lisp.sync_token import OF_REGISTRATION, TRACED, SyncToken
from wgmap.protocol import checks
from wgmap.wg.interface import InterfaceState, PeerState
from wgmap.wg.keys import PrivateKey
from wgmap_agent.core.agent import Agent
from wgmap_agent.core.context import Context
from wgmap_agent.core.settings import Settings
from wgmap_agent.core.types import (
    Interface,
    InterfaceEntry,
    Kind,
    Mapping,
    PeerEntry,
    Saved,
    State,
)
from wgmap_agent.host import control_client, store

SECRETS = tuple(PrivateKey(bytes([number]) * 32) for number in range(1, 8))
KEYS = (*(secret.public for secret in SECRETS), *(server.control_key for server in SERVERS))
EIDS = tuple(map(ipaddress.ip_address, ("10.66.2.1", "10.66.2.7", "10.66.3.1", "fd66::2")))
PREFIXES = tuple(
    map(net, ("10.66.2.1/32", "10.66.2.0/24", "10.66.3.1/32", "10.66.1.0/24", "fd66::2/128"))
)
HOSTS = tuple(map(ipaddress.ip_address, ("192.0.2.12", "10.66.2.9", "224.0.0.1", "2001:db8::1")))
STEPS_S = (0.0, 0.0, 0.001, 0.02, 0.3, 3.0, 20.0, 200.0)
SETTINGS = Settings(
    max_lookups=4, max_tunnels=3, max_known_peers=2, max_queued_packets=50, max_early_packets=20
)
IN_THE_KERNEL = frozenset(Kind) - {Kind.WIREGUARD, Kind.PEER}
ODD: tuple[Any, ...] = (
    None,
    True,
    -1,
    1 << 32,
    1 << 70,
    float("nan"),
    float("inf"),
    1e300,
    "",
    "::",
    "0.0.0.0/0",
    [],
    {},
    {"0.0.0.0/0": 1},
)
MAX_EVENTS = 300
T = TypeVar("T")


class Choices:
    """Reads choices from the input bytes. After their end every number is 0."""

    def __init__(self, data: bytes) -> None:
        self._data = data
        self._at = 0

    def __bool__(self) -> bool:
        return self._at < len(self._data)

    def number(self, below: int) -> int:
        chunk = self.some(1)
        return chunk[0] % below if chunk else 0

    def one(self, of: tuple[T, ...]) -> T:
        return of[self.number(len(of))]

    def some(self, count: int) -> bytes:
        chunk = self._data[self._at : self._at + count]
        self._at += count
        return chunk


def state_file(choices: Choices) -> Saved:
    """Corrupt some values of a state file, and return the state that the agent loads from it."""
    peer = Mapping(KEYS[1], (Endpoint(HOSTS[0], 51820),), {PREFIXES[0]: 0}, EPOCH + 1e6, None)
    servers = SERVERS[: choices.number(3)]
    document = store._to_json(
        Saved(choices.number(4), 0, (PeerId(6),), servers, (peer,), early=True)
    )
    for _ in range(choices.number(3)):
        within, name = choices.one(tuple(_places(document)))
        within[name] = deepcopy(choices.one(ODD))
    try:
        return store.READER.validate_python(document)
    except (ValueError, TypeError):  # then the file is moved aside
        return Saved()


def _places(value: Any) -> Iterator[tuple[Any, Any]]:
    """Yield every place in a JSON value: its object or array, and its name or index there."""
    if isinstance(value, dict | list):
        for name in value if isinstance(value, dict) else range(len(value)):
            yield value, name
            yield from _places(value[name])


class Life:
    """One agent core, with the simulated state of its kernel and devices."""

    def __init__(self, data: bytes) -> None:
        self.choices = Choices(data)
        self.now = 100.0
        self.state = State()
        self.nonces = [1]
        own = SECRETS[0]
        identity = replace(IDENTITY, data_key=own.public)
        saved = state_file(self.choices)
        rng = random.Random(1)
        context = Context(SETTINGS, rng, EPOCH)
        self.agent = Agent(context, identity, own, saved, State())
        self.state[Kind.WIREGUARD, Interface.DATA] = InterfaceEntry(own.public, identity.data_port)
        devices = {
            interface: self.device(interface) for interface in (Interface.DATA, Interface.CONTROL)
        }
        self.agent.start(self.now, {}, devices, UNDERLAY)

    def live(self) -> None:
        """Run all events, and check the limits after each."""
        events = (
            self.packet,
            self.packet,
            self.told,
            self.told,
            self.told,
            self.server,
            self.server,
            self.polled,
            self.polled,
            self.polled,
            self.other_agent,
            self.found,
            self.moved,
            self.rotated,
            self.operator,
            self.raw,
        )
        for _ in range(MAX_EVENTS):
            if not self.choices:
                break
            self.now += self.choices.one(STEPS_S)
            self.choices.one(events)()
            self.follow()

    # ------------------------------------------------------------------------------------ events

    def packet(self) -> None:
        destination = self.choices.one(EIDS)
        self.agent.on_packet(self.now, own_packet(destination, self.choices.some(4)))

    def raw(self) -> None:
        """Feed arbitrary bytes to every input."""
        data = self.choices.some(self.choices.number(80))
        with suppress(ConfigError):
            control_client.parse(data)  # an operator's request
        self.agent.on_packet(self.now, data)
        self.agent.on_server_message(self.now, self.choices.one(SERVERS).control_address, data)
        self.agent.on_peer_message(self.now, Endpoint(self.choices.one(HOSTS), 51820), data)

    def told(self) -> None:
        """Send a lookup reply or a notification about a peer."""
        choices = self.choices
        peer = self.choices.number(3)
        locator = Locator(HOSTS[0], 51820, KEYS[1 + peer])
        eid = Eid(PREFIXES[2 * choices.number(3)], TenantId(7))
        version = 1 + choices.number(2)
        records = (
            Record(
                eid, (locator,), 60, authoritative=True, version=version, peer_id=PeerId(1 + peer)
            ),
        )
        contact = (0b10 + choices.number(2)) << 62 | int(1000 * (EPOCH + self.now)) << 16
        message: MapReply | MapNotify = MapReply(self.nonces[-1], records)
        if choices.number(2):
            message = MapNotify(contact, records)
        self.nonces.append(message.nonce)
        self.agent.on_server_message(self.now, SERVERS[0].control_address, codec.encode(message))

    def server(self) -> None:
        """Send a well-formed server message with arbitrary content."""
        choices = self.choices
        records = tuple(self.record() for _ in range(choices.number(3)))
        nonce = choices.one(tuple(self.nonces[-8:]))
        message: MapReply | MapNotify = MapReply(nonce, records)
        if choices.number(2):
            since = choices.one((0, 1, OF_REGISTRATION, TRACED))
            number = choices.number(4)
            xtr = SyncToken(bytes([choices.number(2)]) * 16, number, since).xtr()
            message = MapNotify(nonce, records, xtr=xtr if choices.number(4) else None)
        source = info(1 + choices.number(4)).control_address
        self.agent.on_server_message(self.now, source, codec.encode(message))

    def record(self) -> Record:
        choices = self.choices
        locators = tuple(
            Locator(
                choices.one(HOSTS),
                51820,
                choices.one(KEYS),
                priority=choices.one((1, 2, 255)),
            )
            for _ in range(choices.number(3))
        )
        prefix = choices.one(PREFIXES)
        tenant = choices.one((7, 7, 7, 0))
        ttl_minutes = choices.one((60, 1, 0))
        action = choices.one(tuple(Action))
        fresh = choices.number(3) > 0
        version = choices.one((0, 1, 4095))
        eid = Eid(prefix, TenantId(tenant))
        record = Record(eid, locators, ttl_minutes, action, authoritative=fresh, version=version)
        return replace(record, peer_id=PeerId(choices.number(4)), partial=choices.number(4) == 1)

    def other_agent(self) -> None:
        """Send an early message that is not correctly sealed."""
        choices = self.choices
        head = bytes([0xE1 + choices.number(2), 0, 0, 0]) + choices.some(4)
        data = head + choices.one(tuple(self.nonces[-8:])).to_bytes(8) + choices.some(24)
        self.agent.on_peer_message(self.now, Endpoint(choices.one(HOSTS), 51820), data)

    def polled(self) -> None:
        interface = self.choices.one((Interface.DATA, Interface.CONTROL))
        asked = self.now - self.choices.one((0.0, 0.1, 5.0))
        self.agent.on_interface_dump(self.now, asked, interface, self.device(interface))

    def device(self, interface: Interface) -> InterfaceState:
        """Return a dump of the configured peers; some have sessions, and some are missing."""
        peers = {}
        for kind, name in self.state:
            peer = self.state[kind, name]
            if kind is Kind.PEER and name[0] is interface and isinstance(peer, PeerEntry):
                if self.choices.number(8) == 1:
                    continue
                handshake = self.choices.one((None, EPOCH + self.now, EPOCH))
                amounts = self.choices.number(250) * 100, self.choices.number(250) * 100
                what = peer.endpoint, peer.prefixes, peer.keepalive_s
                peers[name[1]] = PeerState(name[1], *what, handshake, *amounts)
        device = self.state.get((Kind.WIREGUARD, interface))
        key, port = device[:2] if isinstance(device, InterfaceEntry) else (None, 0)
        return InterfaceState(interface, key, port, peers)

    def found(self) -> None:
        """Report the kernel's state, from which another program may have removed an entry."""
        kernel = {entry: its for entry, its in self.state.items() if entry[0] in IN_THE_KERNEL}
        if kernel and self.choices.number(2):
            kernel.pop(self.choices.one(tuple(kernel)))
        self.state = {e: its for e, its in self.state.items() if e[0] not in IN_THE_KERNEL} | kernel
        self.agent.on_kernel_state(self.now, kernel, IN_THE_KERNEL)

    def moved(self) -> None:
        addresses: tuple[tuple[IPAddress, ...], ...] = ((), UNDERLAY, HOSTS[:1], HOSTS[3:])
        self.agent.on_addresses(self.now, self.choices.one(addresses))

    def rotated(self) -> None:
        self.agent.rotate_key(self.now, self.choices.one(SECRETS))

    def operator(self) -> None:
        eid = self.choices.one(EIDS)
        self.agent.forget(self.now, eid)
        self.agent.trace(self.now, eid)

    # ----------------------------------------------------------------------------- what follows

    def follow(self) -> None:
        """Apply the agent's effects, failing some, and check that nothing stays due."""
        for _ in range(200):
            self.take()
            if self.agent.deadline() > self.now:
                break
            self.agent.on_timer(self.now)
        assert self.agent.deadline() > self.now, "the timer leaves something due"
        sizes = self.agent.status(self.now).counters
        assert sizes["now.queued_packets"] <= SETTINGS.max_queued_packets
        assert sizes["now.lookups_pending"] <= SETTINGS.max_lookups + 4
        peers = [entry for entry in self.state if entry[0] is Kind.PEER]
        assert len(peers) <= SETTINGS.max_tunnels + 8, "and those of map servers"

    def answer_check(self, server: IPv6Address, check: checks.Check) -> None:
        """Answer a check with any stamps and incarnation, or not at all."""
        if self.choices.number(2):
            stamps = tuple(bytes(16) * self.choices.number(2) for _ in check.peers)
            incarnation = bytes((self.choices.number(3),)) * 16
            is_renewed = bool(self.choices.number(2))
            answer = checks.CheckAnswer(check.nonce, incarnation, b"", stamps, is_renewed)
            self.agent.on_server_message(self.now, server, checks.encode(answer))

    def take(self) -> None:
        replies = self.agent.take_replies(self.now)
        for server, datagram in replies.datagrams:
            if datagram.startswith(checks.MESSAGE):
                self.answer_check(server, checks.decode_check(datagram))
            elif isinstance(message := codec.decode(datagram), MapRequest):
                self.nonces.append(message.nonce)
        effects = self.agent.take_effects(self.now)
        for change in (*replies.lost, *effects.changes, *effects.elements):
            if self.choices.number(16) == 1:
                self.agent.on_change_failed(self.now, change, "no space")
            elif change.new is None:
                self.state.pop((change.kind, change.name), None)
            else:
                self.state[change.kind, change.name] = change.new


def own_packet(destination: IPAddress, payload: bytes) -> bytes:
    """Make a packet of protocol 253 (RFC 3692) from the agent's own address."""
    source = next(prefix for prefix in IDENTITY.prefixes if prefix.version == destination.version)
    return ip_packet(source.network_address, destination, payload)


def check_life(data: bytes) -> None:
    """Run an agent through the events that the bytes select."""
    Life(data).live()

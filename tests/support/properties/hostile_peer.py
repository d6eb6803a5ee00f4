"""Invariants under the messages of a hostile peer, for tests and the fuzzer.

Bytes are read as a sequence of valid, authenticated messages of one enrolled peer. They go to a
real responder with a real state machine, and to the core of a real agent, the victim. Another real
agent is the honest peer that the victim talks to. Only the network and the devices are simulated.
"""

import ipaddress
import random
from collections import Counter, deque
from itertools import islice

from support.builders.endpoints import first_endpoint
from support.builders.state_machine import (
    CONTROL,
    ORIGIN,
    Driver,
    address_of,
    bootstrap,
    enrol,
    key,
    server,
)
from support.builders.tables import give, request
from support.fakes.reflector import reflect
from support.properties.agent import Choices
from support.sim.agents.application import ip_packet
from support.sim.registering import Registering
from support.stand_in import StandIn
from wgmap.addresses import Endpoint, HostPort, IPAddress, host_prefix
from wgmap.identifiers import DEFAULT_TENANT, PeerId, PeerNumber
from wgmap.lisp.codec import decode
from wgmap.lisp.messages import LISP_PORT, MapNotify, MapReply
from wgmap.lisp.sync_token import NOTHING_HELD, UNKNOWN, SyncToken
from wgmap.protocol import checks, extension, joining
from wgmap.protocol.dns import DNS_PORT, MAX_BYTES
from wgmap.wg.interface import InterfaceState, PeerState
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap_agent.core import packet as ip
from wgmap_agent.core.agent import Agent
from wgmap_agent.core.context import Context
from wgmap_agent.core.data.early_crypto import MessageType, read_header
from wgmap_agent.core.settings import Settings
from wgmap_agent.core.types import (
    Identity,
    Interface,
    InterfaceEntry,
    Kind,
    PeerEntry,
    Saved,
    ServerInfo,
    State,
)
from wgmap_chaos.checkers.hostile import MAX_PREFIXES
from wgmap_chaos.workloads.attacks import DATA_PORT, Attacker, Datagram, Knowledge
from wgmap_chaos.workloads.lisp import message_type
from wgmap_cluster.responder.actions import Send
from wgmap_cluster.responder.cookies import PERIOD_S
from wgmap_cluster.state.commands import Expire, Invite, Revoke
from wgmap_cluster.state.peer_spec import PeerSpec

EPOCH = 1_700_000_000.0
VICTIM, HONEST, HOSTILE, OBSERVER, INVITED = range(1, 6)  # numbers of control keys
OVERLAY = ipaddress.ip_network("10.66.0.0/16"), ipaddress.ip_network("fd66::/64")
SUBNETS = ipaddress.ip_network("10.66.64.0/22"), ipaddress.ip_network("fd66::bad:0/112")
SERVER = ServerInfo(
    "ms1",
    PublicKey(server(1).control_key),
    (HostPort(server(1).endpoints[0].host, server(1).endpoints[0].port),),
    ipaddress.IPv6Address(server(1).control_address),
)
STEPS_S = (0.001, 0.06, 0.3, 3.0, 20.0, 200.0)
SETTLE_S = (0.01, 0.06, 0.3, 1.0, 1.0)  # enough for a registration, or a coalesced notification
INVITATION_USES = 2
EARLY_TYPES = (
    MessageType.HYBRID_PACKET,
    MessageType.HYBRID_PACKET,
    MessageType.ACKNOWLEDGEMENT,
    MessageType.HYBRID_PACKET,
    MessageType.PACKET,
    MessageType.KEY_OFFER,
    MessageType.KEY_ANSWER,
)

MAX_EVENTS = 40
MAX_COPIES = 5  # of a flood: more would only slow the fuzzer down
MAX_DATAGRAM = 65_527  # bytes that UDP over IPv6 carries
MAX_DELIVERIES = 300  # datagrams that one event may cause before the network is quiet
MAX_TUNNELS = 4  # of the victim to the hostile peer


def control(number: int) -> ipaddress.IPv6Address:
    return ipaddress.IPv6Address(address_of(key(number)))


HOSTILE_SOURCE = str(control(HOSTILE)), LISP_PORT


def eid(number: int) -> IPAddress:
    return ipaddress.ip_address(f"10.66.{number}.1")


def endpoint(number: int) -> Endpoint:
    return Endpoint(ipaddress.ip_address(f"192.0.2.{10 + number}"), DATA_PORT)


def is_hostile(address: IPAddress) -> bool:
    return any(address in subnet for subnet in SUBNETS)


class MapServer(Registering):
    """A responder whose commands commit, and whose read barriers return, at once."""

    def __init__(self) -> None:
        driver = Driver(founded=False)
        driver.done(bootstrap(servers=1))
        driver.done(enrol("a1", VICTIM, str(eid(VICTIM))))
        driver.done(enrol("a2", HONEST, str(eid(HONEST))))
        driver.done(enrol("hostile", HOSTILE, *map(str, SUBNETS)))
        driver.done(enrol("observer", OBSERVER, str(eid(OBSERVER))))
        keys = (key(INVITED),)
        driver.done(
            Invite(
                "i",
                "{host}",
                DEFAULT_TENANT,
                PeerSpec(),
                keys,
                3600.0,
                INVITATION_USES,
                False,
                ORIGIN,
            )
        )
        super().__init__(driver)

    def receive(self, number: int, data: bytes) -> list[Send]:
        return self.do(give(self.service, data, (str(control(number)), LISP_PORT), self.now))


class Host:
    """An agent core with a kernel that applies every change."""

    def __init__(self, number: int, now: float) -> None:
        self.number = number
        self.secret = PrivateKey(bytes([number]) * 32)
        self.delivered: list[bytes] = []  # early packets, for its applications
        self.handshakes: dict[PublicKey, float] = {}
        self.state = State()
        prefixes = (host_prefix(eid(number)),)
        public = self.secret.public
        identity = Identity(
            DEFAULT_TENANT,
            prefixes,
            OVERLAY,
            control(number),
            public,
            DATA_PORT,
            (SERVER,),
            60,
            CONTROL,
        )
        underlay = (endpoint(number).address,)
        context = Context(Settings(), random.Random(number), EPOCH)
        self.agent = Agent(context, identity, self.secret, Saved(), State())
        devices = {name: self.device(name) for name in (Interface.DATA, Interface.CONTROL)}
        self.agent.start(now, {}, devices, underlay)

    def peers(self, interface: Interface = Interface.DATA) -> dict[PublicKey, PeerEntry]:
        return {
            name[1]: peer
            for (kind, name), peer in self.state.items()
            if kind is Kind.PEER and name[0] is interface and isinstance(peer, PeerEntry)
        }

    def device(self, interface: Interface) -> InterfaceState:
        peers = {}
        for public, peer in self.peers(interface).items():
            handshake = self.handshakes.get(public)
            peers[public] = PeerState(
                public, peer.endpoint, peer.prefixes, peer.keepalive_s, handshake, 0, 0
            )
        device = self.state.get((Kind.WIREGUARD, interface))
        if not isinstance(device, InterfaceEntry):
            return InterfaceState(interface, None, 0, peers)
        return InterfaceState(interface, device.key, device.port, peers)

    def run(self, now: float) -> tuple[list[bytes], list[tuple[Endpoint, bytes]]]:
        """Run everything that is due; return the datagrams for the server and for data ports."""
        datagrams: list[bytes] = []
        early: list[tuple[Endpoint, bytes]] = []
        for _ in range(100):
            replies = self.agent.take_replies(now)
            datagrams += [data for _, data in replies.datagrams]
            early += [(target, seal()) for target, seal in replies.early]
            early += [(probe.destination, probe.data) for probe in replies.probes]
            self.delivered += replies.deliver
            effects = self.agent.take_effects(now)
            for change in (*replies.lost, *effects.changes, *effects.elements):
                self.state[change.kind, change.name] = change.new
            for interface in effects.poll:
                self.agent.on_interface_dump(now, now, interface, self.device(interface))
            if self.agent.deadline() <= now:
                self.agent.on_timer(now)
            elif not effects.poll:
                return datagrams, early
        raise AssertionError("the agent's timer always leaves something due")


class Siege:
    """The attack scenario: a map server, two agents and the hostile peer."""

    def __init__(self, data: bytes) -> None:
        self.choices = Choices(data)
        self.reached = Counter[str]()  # how far the messages got
        self.server = MapServer()
        self.names = self.server.service.names
        self.victim = Host(VICTIM, self.now)
        self.honest = Host(HONEST, self.now)
        self.hosts = self.victim, self.honest
        self.foreign_keys: list[bytes] = [SERVER.control_key]
        self.foreign_keys += [host.secret.public for host in self.hosts]
        knowledge = Knowledge(
            name="hostile",
            control=control(HOSTILE),
            underlay=endpoint(HOSTILE).address,
            subnets=SUBNETS,
            victims=(eid(HONEST), eid(VICTIM)),
            foreign_endpoints=(endpoint(VICTIM).address, endpoint(HONEST).address),
            foreign_keys=self.foreign_keys,
        )
        self.attacker = Attacker(knowledge, self.choices.number)
        self.stand_ins = {
            public: StandIn(secret) for public, secret in self.attacker.secrets.items()
        }
        self.steal_proofs()
        self.hides = self.choices.number(2) == 1  # just before its revocation
        self.is_revoked = False
        self.settle()

    @property
    def now(self) -> float:
        return self.server.now

    def run(self) -> None:
        """Go through all events and check after each; then revoke the peer, and check again."""
        events = (
            *[self.attack] * 12,
            *[self.early] * 6,
            *[self.introduce, self.wait, self.packet] * 3,
            *[self.handshake] * 2,
            self.join,
            self.rotate,
            self.revoke,
        )
        for _ in range(MAX_EVENTS):
            if not self.choices:
                break
            self.choices.one(events)()
            self.deliver([])
            self.check_limits()
            self.check_honest_mapping()
        self.check_honest_packet()
        self.revoke()
        self.check_honest_packet()

    # ------------------------------------------------------------------------------------ events

    def steal_proofs(self) -> None:
        """Give the attacker valid proofs of other peers, and an expired one of a former address."""
        for number in (VICTIM, HONEST):
            proof = self.server.prove(endpoint(number), (str(control(number)), LISP_PORT))
            self.attacker.stolen_proofs.append(proof)
        self.server.now -= 2 * PERIOD_S
        self.attacker.stolen_proofs.append(self.server.prove(endpoint(OBSERVER), HOSTILE_SOURCE))
        self.server.now += 2 * PERIOD_S

    def probe(self) -> None:
        self.attacker.proofs.append(self.server.prove(endpoint(HOSTILE), HOSTILE_SOURCE))

    def introduce(self) -> None:
        self.probe()
        for datagram in self.attacker.introduce():
            self.send(datagram)

    def attack(self) -> None:
        self.probe()
        self.send_check()
        # A long attack takes as much time as twenty other inputs, so most are cut short.
        count = None if self.choices.number(32) == 31 else 5
        for datagram in islice(self.attacker.attack(), count):
            for _ in range(min(datagram.copies, MAX_COPIES)):
                self.send(datagram)

    def send_check(self) -> None:
        """Send a page of a check, with peers that exist and with others.

        Its content follows from the number of Map-Registers so far. It reads none of the input, so
        each entry of the fuzzer's corpus still selects the attacks for which it was kept.
        """
        rng = random.Random(self.server.counted("registration.received"))
        known = [peer.id for peer in self.server.driver.machine.state.peers.values()]
        candidates = [*known, PeerId(0), PeerId((1 << 64) - 1)]
        peers = tuple(rng.choices(candidates, k=rng.choice((0, 3, checks.PAGE_PEERS))))
        token = SyncToken(UNKNOWN, rng.choice((0, 1, NOTHING_HELD))).encode()
        check = checks.Check(1, token, peers, rng.random() < 0.7, rng.randbytes(16))
        sent = self.server.receive(HOSTILE, checks.encode(check))
        for each in sent[:1]:
            answer = checks.decode_answer(each.datagram)
            assert not answer.is_renewed, "a guessed stamp renews a registration"
            self.reached["stamp"] += any(answer.stamps)
        assert all(each.destination == HOSTILE_SOURCE for each in sent), "a check notifies others"
        self.deliver(sent)

    def send(self, datagram: Datagram) -> None:
        if datagram.port != DNS_PORT:
            self.deliver(self.server.receive(HOSTILE, datagram.data))
        elif answer := self.names.answer(datagram.data, str(control(HOSTILE)), self.now).response:
            assert len(answer) <= MAX_BYTES
            assert not self.is_revoked, "a revoked peer learns a name"
            self.reached["name"] += 1

    def early(self) -> None:
        """Send the victim a correctly sealed packet, probe, acknowledgement or key message."""
        choices = self.choices
        attacker = self.attacker
        secret = attacker.secrets.get(attacker.key) or choices.one(tuple(attacker.secrets.values()))
        contact = choices.one((attacker.contacts[-1], choices.one(tuple(attacker.contacts))))
        if choices.number(4) == 1:  # a contact that no server has announced
            newer = contact % (1 << 62) + choices.one((1, 1 << 61))
            contact = choices.number(4) << 62 | min(newer, (1 << 62) - 1)
        is_initiator = choices.number(4) != 1
        stand_in = self.stand_ins[secret.public]
        seal = stand_in.seal_for(self.victim.secret.public, contact, asked=is_initiator)
        source = choices.one((SUBNETS[0][0], SUBNETS[0][0], SUBNETS[0][1], eid(HONEST)))
        destination = choices.one((eid(VICTIM), eid(VICTIM), eid(HONEST)))
        packet = ip_packet(source, destination, b"hostile")
        payload = choices.one((packet, packet, packet[:19], b"", b"\xff" * 8, bytes(60_000)))
        kind = choices.one(EARLY_TYPES)
        number = choices.one((1, 2, 3, 0, (1 << 32) - 1))
        own = endpoint(HOSTILE)
        origins = own, own, own._replace(port=1), endpoint(HONEST), Endpoint(SUBNETS[0][0], 1)
        if kind is MessageType.HYBRID_PACKET:
            message = stand_in.packet(seal, number, payload)
            has_key = stand_in.key_with(seal.peer) is not None
            self.reached["spoofed"] += has_key and payload == packet and not is_hostile(source)
        elif kind is MessageType.KEY_OFFER and payload == packet:
            message = stand_in.offer(seal)
        else:
            message = seal.seal(kind, number, payload)
        self.victim.agent.on_peer_message(self.now, choices.one(origins), message)

    def wait(self) -> None:
        self.advance(self.choices.one(STEPS_S))
        self.server.driver.done(
            Expire(self.now, (PeerNumber(VICTIM), PeerNumber(HONEST), PeerNumber(HOSTILE)))
        )
        self.deliver(self.server.follow())

    def packet(self) -> None:
        """Have an application of the victim send to the hostile peer, or to the honest one."""
        destination = self.choices.one((SUBNETS[0][0], SUBNETS[0][1], eid(HONEST)))
        self.victim.agent.on_packet(self.now, ip_packet(eid(VICTIM), destination, b"victim"))

    def handshake(self) -> None:
        """Complete WireGuard's handshake with the victim, for each key that the attacker owns."""
        for public in self.victim.peers():
            if public in self.attacker.secrets:
                self.victim.handshakes[public] = EPOCH + self.now

    def join(self) -> None:
        control_key = self.choices.one((*map(key, range(1, 10)), *self.foreign_keys))
        name = self.choices.one(("new", "a2", "hostile", "wpad", "", "-", "x" * 63, "é.\0"))
        message = joining.encode(joining.Request(bytes(control_key), name))
        self.deliver(self.server.receive(INVITED, message))

    def rotate(self) -> None:
        """Give the honest agent a new data key, so that the attacker can take the former one."""
        self.honest.secret = PrivateKey(bytes([100 + len(self.foreign_keys)]) * 32)
        self.honest.agent.rotate_key(self.now, self.honest.secret)
        self.settle()
        self.foreign_keys.append(self.honest.secret.public)

    def revoke(self) -> None:
        self.reached["known"] += bool(self.hostile_tunnels(self.victim))
        if self.hides:
            for datagram in self.attacker.hide():
                self.send(datagram)
        self.server.driver.done(Revoke("hostile", ORIGIN))
        self.deliver(self.server.follow())
        self.settle()
        self.is_revoked = True
        self.check_limits()

    # ----------------------------------------------------------------------------------- network

    def advance(self, seconds: float) -> None:
        self.deliver(self.server.tick(seconds))

    def settle(self) -> None:
        self.deliver([])
        for seconds in SETTLE_S:
            self.advance(seconds)

    def deliver(self, sent: list[Send]) -> None:
        """Carry datagrams, and those that they cause, until the network is quiet."""
        queue = deque(sent)
        count = 0
        is_busy = True
        while is_busy:
            count += len(queue)
            while queue:
                self.arrive(queue.popleft())
            is_busy = False
            for host in self.hosts:
                datagrams, early = host.run(self.now)
                for data in datagrams:
                    queue += self.server.receive(host.number, data)
                for target, data in early:
                    self.arrive_early(host, target, data)
                count += len(datagrams) + len(early)
                is_busy = is_busy or bool(datagrams or early)
            assert count <= MAX_DELIVERIES, "one event causes a storm"

    def arrive(self, sent: Send) -> None:
        assert len(sent.datagram) <= MAX_DATAGRAM, "the server cannot send this"
        address = ipaddress.ip_address(sent.destination[0])
        for host in self.hosts:
            if address == host.agent.identity.control_address:
                host.agent.on_server_message(self.now, SERVER.control_address, sent.datagram)
        if address == control(HOSTILE):
            assert not self.is_revoked, "the server talks to a revoked peer"
            if message_type(sent.datagram) == extension.TYPE:
                self.reached["extension"] += 1
            elif isinstance(message := decode(sent.datagram), MapNotify):
                self.attacker.notified(message)

    def arrive_early(self, sender: Host, target: Endpoint, data: bytes) -> None:
        if target == first_endpoint(SERVER):
            seen = endpoint(sender.number)
            answer = reflect(SERVER.control_key, data, seen, self.now, self.server.cookies)
            sender.agent.on_peer_message(self.now, target, answer)
        for host in self.hosts:
            if target == endpoint(host.number):
                host.agent.on_peer_message(self.now, endpoint(sender.number), data)
        if target.address == endpoint(HOSTILE).address and (header := read_header(data)):
            self.attacker.contacts.append(header.contact)
            self.reached["acknowledged"] += header.type == MessageType.ACKNOWLEDGEMENT
            self.exchange_keys(sender, target, data)

    def exchange_keys(self, sender: Host, target: Endpoint, data: bytes) -> None:
        """Let the attacker take part in key exchanges, and read what it can."""
        for stand_in in self.stand_ins.values():
            for reply in stand_in.receive(sender.secret.public, data):
                sender.agent.on_peer_message(self.now, target, reply)
            for packet in stand_in.read:
                assert is_hostile(ip.read_addresses(packet)[1]), "it reads another's packet"
                assert not self.is_revoked, "a revoked peer reads a packet"
                self.reached["read"] += 1
            stand_in.read.clear()

    # ------------------------------------------------------------------------------------ checks

    def hostile_tunnels(self, host: Host) -> list[PeerEntry]:
        return [
            peer
            for public, peer in host.peers().items()
            if public in self.attacker.secrets
            or any(is_hostile(prefix.network_address) for prefix in peer.prefixes)
        ]

    def check_limits(self) -> None:
        for host in self.hosts:
            tunnels = self.hostile_tunnels(host)
            prefixes = [prefix for peer in tunnels for prefix in peer.prefixes]
            assert not (self.is_revoked and tunnels), "an agent keeps a revoked peer"
            assert len(tunnels) <= MAX_TUNNELS, "tunnels pile up"
            assert len(prefixes) <= MAX_PREFIXES, "prefixes pile up"
            assert all(is_hostile(prefix.network_address) for prefix in prefixes)
            assert list(host.peers(Interface.CONTROL)) == [SERVER.control_key]
        for packet in self.victim.delivered:
            header = ip.read_header(packet)
            assert header is not None
            assert header.destination == eid(VICTIM)
            assert is_hostile(header.source), "the hostile peer speaks for another"
            assert not self.is_revoked, "a revoked peer's packet is delivered"
            self.reached["delivered"] += 1
        self.victim.delivered.clear()
        state = self.server.driver.machine.state
        own = endpoint(HOSTILE).address.packed, control(HOSTILE).packed
        for mapping in state.peer_mappings.get(PeerNumber(HOSTILE), {}).values():
            assert all(locator.address in own for locator in mapping.locators), "a foreign endpoint"
        assert len(state.peers) <= OBSERVER + INVITATION_USES
        self.reached["joined"] = len(state.peers) - OBSERVER

    def check_honest_mapping(self) -> None:
        [sent] = self.server.receive(OBSERVER, request(str(eid(HONEST)), nonce=1))[:1]
        reply = decode(sent.datagram)
        assert isinstance(reply, MapReply)
        [record] = reply.records
        [locator] = record.locators
        assert record.eid.prefix == host_prefix(eid(HONEST))
        assert (locator.address, locator.port) == endpoint(HONEST)
        assert locator.key == self.honest.secret.public

    def check_honest_packet(self) -> None:
        """Check that a packet of the victim still reaches the honest agent."""
        packet = ip_packet(eid(VICTIM), eid(HONEST), str(self.now).encode())
        # These two have no WireGuard handshakes, so their tunnel may time out with the first try.
        for _ in range(2):
            self.victim.agent.on_packet(self.now, packet)
            self.settle()
            if packet in self.honest.delivered:
                return
        raise AssertionError("the victim no longer reaches the honest peer")


def check_siege(data: bytes) -> Counter[str]:
    """Run the attacks that the bytes select; return counts of the stages that they reached."""
    siege = Siege(data)
    siege.run()
    return siege.reached + siege.server.service.counters

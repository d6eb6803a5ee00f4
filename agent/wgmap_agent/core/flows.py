"""Packets that can't use a tunnel yet: they wait for the lookup, then travel early.

One rule gives every packet its way: a copy stays until the peer's agent acknowledges it; a copy
without an acknowledgement goes again, through the tunnel once that is up. So a lost packet, a
firewall that drops early packets and a peer that has them switched off need no code of their own.
"""

import itertools
from dataclasses import dataclass, field
from functools import partial

from wgmap.addresses import Endpoint, IPAddress
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap_agent.core import packet as ip
from wgmap_agent.core.lookups import CONTACT, REFRESH
from wgmap_agent.core.registration import Registration
from wgmap_agent.core.schedule import Recent
from wgmap_agent.core.sealing import Head, Seal, Secrets, Type, read_head
from wgmap_agent.core.tunnel import NEVER, Event, Phase, Tunnel
from wgmap_agent.core.tunnels import Tunnels
from wgmap_agent.core.types import Common
from wgmap_agent.core.unknown import UnknownContacts

HELLO = 0  # number of a packet without content
OPENER = b"\xff"  # opens our firewall for the peer's packets; WireGuard drops it (RFC 3948, 2.3)
ANSWER = 1  # bit in the ID of a greeting to a clone: it answers one, and gets no answer
FIRST = 100  # packets of a flow: in a full queue they take the place of later ones of others
DEFERRED_S = 0.01  # so much later than its packet came may an acknowledgement leave
CLONE_S = 60.0  # so old may the greeting of another host with our key be, by our clock
AGE = (1 << 62) - 1  # the bits of an ID that only grow; the two before them say why it was made


@dataclass(eq=False, slots=True)
class Contact:
    """A lookup that both agents know of; its ID is the nonce of the Map-Request."""

    tunnel: Tunnel
    key: PublicKey  # the peer's
    seals: list[Seal]
    sent: int = 0
    received: set[int] = field(default_factory=set)

    def open(self, data: bytes) -> bytes | None:
        """Open a message with the keys that the peer used; the same ones are for the answer."""
        for seal in self.seals:
            payload = seal.open(data)
            if payload is not None:
                self.seals = [seal, *(one for one in self.seals if one is not seal)]
                return payload
        return None


@dataclass(slots=True)
class Copy:
    """A packet that its peer may not have yet."""

    packet: bytes
    contact: Contact | None = None  # the peer knows by contact and number what it has
    sent: float = 0.0  # early, for the first time
    again_at: float = 0.0
    times: int = 0


@dataclass(slots=True)
class Flow:
    """The packets for one peer, or for an address that is being looked up."""

    copies: dict[int, Copy] = field(default_factory=dict)  # by number
    contact: Contact | None = None  # the newest, while there is no session
    again_at: float = 0.0  # when the first copy may go


class Flows:
    """All packets that wait or travel early, and the contacts by which they do."""

    def __init__(
        self, common: Common, secret: PrivateKey, tunnels: Tunnels, registration: Registration
    ) -> None:
        self.secrets, self._cloned = Secrets(secret), registration.cloned
        registration.seek = self._seek
        self._common, self._settings, self._tunnels = common, common.settings, tunnels
        self._flows: dict[Tunnel | IPAddress, Flow] = {}  # those with packets or a contact
        self._due = common.due
        self._numbers = itertools.count(HELLO + 1)
        # By ID. Peers choose the IDs, so one of them must not displace another's contact.
        self._contacts: dict[int, dict[Tunnel, Contact]] = {}
        self._newest = Recent[PublicKey, int](common.settings.max_tunnels)  # older IDs are replays
        self._unknown = UnknownContacts(common)
        self._last_id = 0
        self._room = 0  # so many packets may come until they are counted again

    @property
    def _is_early(self) -> bool:
        """Whether packets may travel early: both this host and its virtual network want it."""
        return self._settings.early_packets and self._common.saved.early

    def add(self, to: Tunnel | IPAddress, packet: bytes) -> bool:
        """Keep a packet until its peer has it, or its destination is found; True: the first one."""
        is_first = to not in self._flows
        flow = self._flows.setdefault(to, Flow())
        self._room = self._room or max(0, self._settings.queued - self.queued())
        if not self._room and len(flow.copies) < FIRST:  # dead peers may have filled the queue
            longest = max(self._flows.values(), key=lambda one: len(one.copies)).copies
            if len(longest) > FIRST:
                longest.popitem()
                self._room = 1
                self._common.counters["queue_dropped"] += 1
        if self._room and len(flow.copies) < self._settings.early:
            self._room -= 1
            flow.copies[next(self._numbers)], flow.again_at = Copy(packet), 0.0
        else:
            self._common.counters["queue_dropped"] += 1
        return is_first

    def give_up(self, to: Tunnel | IPAddress) -> list[bytes]:
        """Return the packets that nobody will have."""
        return [copy.packet for copy in self._flows.pop(to, Flow()).copies.values()]

    def queued(self) -> int:
        """Count the packets that nobody has acknowledged."""
        return sum(len(flow.copies) for flow in self._flows.values())

    def found(self, tunnel: Tunnel) -> bool:
        """Give a tunnel the packets that waited for its peer's mapping; True: there are some."""
        prefixes = tunnel.mapping.prefixes
        found: list[IPAddress] = [prefix.network_address for prefix in prefixes]
        if any(prefix.prefixlen < prefix.max_prefixlen for prefix in prefixes):
            addresses = (to for to in self._flows if not isinstance(to, Tunnel))
            found = [address for address in addresses if self._tunnels.of(address) is tunnel]
        waited = [self._flows.pop(one) for one in found if one in self._flows]
        for one in waited:
            flow = self._flows.setdefault(tunnel, Flow())
            flow.copies, flow.again_at = flow.copies | one.copies, 0.0
        return bool(waited)

    def send(self, now: float, tunnel: Tunnel) -> list[bytes]:
        """Send what a tunnel's phase allows; return the packets that nobody will have."""
        flow = self._flows.get(tunnel, Flow())
        if tunnel.phase is not Phase.PENDING:
            flow.contact = None  # the next one is new
        if tunnel.phase is Phase.UP:
            self._send_tunnelled(now, tunnel, flow)
        elif flow.contact is None:
            flow.again_at = NEVER
        elif flow.again_at <= now:
            self._send_early(now, tunnel, flow, flow.contact)
        self._due.set((self.send, tunnel), flow.again_at)
        if tunnel.phase is Phase.CLOSED:
            self._newest.pop(tunnel.mapping.key, None)
            self.secrets.forget(tunnel.mapping.key)
            return self.give_up(tunnel)
        if not flow.copies and flow.contact is None:
            self._flows.pop(tunnel, None)
        return []

    def _send_early(self, now: float, tunnel: Tunnel, flow: Flow, contact: Contact) -> None:
        """Send from agent to agent what is new, and what has no acknowledgement in time."""
        settings, path, wait = self._settings, tunnel.path, tunnel.late_s(self._settings.repeat_s)
        for number, copy in flow.copies.items():
            if copy.again_at > now:
                continue
            if copy.contact is None:
                may_search = number == next(iter(flow.copies)) and path.allows(len(copy.packet))
                is_held = path.is_searching and not may_search
                if is_held or not self._is_early or contact.sent >= settings.early:
                    break  # this one and all later ones wait for the path, or for the tunnel
                contact.sent, copy.sent = contact.sent + 1, now
            endpoints = path.targets(repeated=copy.times > 0)
            # One of us may have a key that the other does not know yet.
            seals = contact.seals if copy.times else contact.seals[:1]
            self._seal(seals, Type.PACKET, number, copy.packet, *endpoints)
            is_last = copy.times == settings.repeats  # early packets don't reach this peer
            copy.again_at = NEVER if is_last else now + wait * 2**copy.times
            copy.contact, copy.times = contact, copy.times + 1
        sent = (copy.again_at for copy in flow.copies.values() if copy.contact is not None)
        flow.again_at = min(sent, default=NEVER)

    def _send_tunnelled(self, now: float, tunnel: Tunnel, flow: Flow) -> None:
        """Send everything through the tunnel, unless its acknowledgement may still come."""
        wait = tunnel.late_s(tunnel.session_at - tunnel.begun + DEFERRED_S)  # as the handshake did
        for number, copy in list(flow.copies.items()):
            if copy.contact is None or copy.sent + wait <= now:
                self._common.effects.packets.append(flow.copies.pop(number).packet)
        flow.again_at = min((copy.sent + wait for copy in flow.copies.values()), default=NEVER)

    def new_id(self, now: float, why: int) -> int:
        """Return a nonce for a Map-Request: why it asks (2 bits), time in ms (46), random (16)."""
        # It only grows, over restarts too, so an agent can tell replays by it.
        self._last_id = max(self._last_id + 1, self._id_at(now) | self._common.rng.getrandbits(16))
        return why << 62 | self._last_id

    def _id_at(self, now: float) -> int:
        return int(1000 * (self._common.epoch + now)) << 16

    def greet(
        self, now: float, tunnel: Tunnel, nonce: int, endpoints: tuple[Endpoint, ...]
    ) -> None:
        """Have a peer answer from these endpoints; it knows ``nonce`` from a map server, or us."""
        if endpoints:
            contact = self._add(now, tunnel, nonce, asked=True)
            self._seal(contact.seals[:1], Type.PACKET, HELLO, b"", *endpoints)

    def _seek(self, now: float, endpoints: set[Endpoint], answer: int = 0) -> None:
        """Greet whoever has our own data key where we were registered: we were cloned."""
        if endpoints:
            own = self._common.identity.data_key
            # Newer than the greeting that it answers, even if the other host's clock is ahead.
            newest = max(self.new_id(now, REFRESH), self._newest.get(own, 0))
            nonce = (newest | ANSWER) + 1 + answer
            self._newest[own] = nonce  # we may hear ourselves
            seals = self.secrets.seals(nonce, own, asked=True)[:1]
            self._seal(seals, Type.PACKET, HELLO, b"", *endpoints)

    def begin(
        self, now: float, tunnel: Tunnel, nonce: int, *, asked: bool, event: Event = Event.CONTACT
    ) -> None:
        """Begin a contact, or confirm one that began with our lookup of a known peer."""
        key = tunnel.mapping.key
        known = self._contacts.get(nonce, {}).get(tunnel)
        if not asked and (known is not None or not self._admit_contact(now, tunnel, nonce, event)):
            return
        contact = known or self._add(now, tunnel, nonce, asked=asked)
        if contact.key != key:  # it has switched keys since we knew it
            seals = self.secrets.seals(nonce, key, asked=asked)
            contact.key, contact.seals = key, [*seals, *contact.seals]
        self.found(tunnel)
        flow = self._flows.setdefault(tunnel, Flow())
        flow.contact, flow.again_at = contact, 0.0
        for copy in flow.copies.values():
            # What went before the map server's answer may have met an old key or a closed firewall.
            if copy.times > 1 or (known is not None and copy.contact is contact):
                copy.times, copy.again_at = 0, 0.0
                if not asked:  # it goes again, and then to every endpoint
                    tunnel.charge(now, 1 + len(tunnel.path.endpoints))
        if known is None:
            tunnel.path.search()
            self._on_contact(now, tunnel, event, asked=asked)
        self._open(contact, asked=asked)
        for held in self._unknown.take(nonce):
            self.received(now, held.source, held.data)

    def _admit_contact(self, now: float, tunnel: Tunnel, nonce: int, event: Event) -> bool:
        """Take in the ID of a peer's contact; True if it is new and within the peer's share."""
        key = tunnel.mapping.key
        if nonce & AGE == self._newest.get(key):
            return False  # a map server repeats its notification, maybe long after the contact
        if not tunnel.admit(now, self._settings.contact_cost):
            return False
        if nonce & AGE <= self._newest.get(key, 0):  # its clock was set back, or a replay
            # A server that was stopped announces old lookups. Who has lost a session sends
            # nothing through it, and asks again.
            if event is not Event.CONTACT or not tunnel.is_receiving:
                self._on_contact(now, tunnel, event, asked=False)
            return False
        self._newest[key] = nonce & AGE
        tunnel.contacted(now)
        return True

    def _on_contact(self, now: float, tunnel: Tunnel, event: Event, *, asked: bool) -> None:
        """Pass a contact's event to its tunnel; a peer that began it pays for what follows."""
        self._tunnels.on(event, now, tunnel)
        if tunnel.todo and not asked:
            route_cost = self._settings.prefix_cost * len(tunnel.mapping.prefixes)
            tunnel.charge(now, self._settings.event_cost + route_cost)

    def _open(self, contact: Contact, *, asked: bool) -> None:
        """Open our firewall and NAT for the peer, unless a first packet does."""
        path, flow = contact.tunnel.path, self._flows[contact.tunnel]
        targets = path.targets(repeated=False)
        if path.is_searching and not (flow.copies and self._is_early):
            self._seal(contact.seals[:1], Type.PACKET, HELLO, b"", *targets)
        elif not asked:
            self._common.replies.early += [(one, lambda: OPENER) for one in targets]

    def _add(self, now: float, tunnel: Tunnel, nonce: int, *, asked: bool) -> Contact:
        key = tunnel.mapping.key
        seals = self.secrets.seals(nonce, key, asked=asked)
        contact = Contact(tunnel, key, seals)
        self._contacts.setdefault(nonce, {})[tunnel] = contact
        self._due.set((self._forget, nonce, tunnel), now + 2 * self._settings.retry_max_s)
        return contact

    def _forget(self, now: float, nonce: int, tunnel: Tunnel) -> None:
        """Forget a contact, unless it is still in use."""
        contacts = self._contacts[nonce]
        if self._flows.get(tunnel, Flow()).contact is contacts[tunnel]:
            self._due.set((self._forget, nonce, tunnel), now + self._settings.retry_max_s)
            return
        del contacts[tunnel]
        if not contacts:
            del self._contacts[nonce]

    def _seal(self, seals: list[Seal], kind: Type, number: int, data: bytes, *to: Endpoint) -> None:
        for seal in seals:
            message = partial(seal.seal, kind, number, data)
            self._common.replies.early += [(endpoint, message) for endpoint in to]

    def received(self, now: float, source: Endpoint, data: bytes) -> None:
        """Take in a message from another agent's data port."""
        head = read_head(data)
        if head is None or not self._read(now, source, head, data):
            self._common.counters["early_rejected"] += 1

    def _read(self, now: float, source: Endpoint, head: Head, data: bytes) -> bool:
        """Take in a message whose head was read; False: it is rejected."""
        if head.contact not in self._contacts:
            self._begin_by_peer(now, source, head, data)
        if head.contact not in self._contacts:
            return self._unknown.hold(now, head.contact, source, data)
        for tunnel, contact in self._contacts[head.contact].items():
            payload = None if tunnel.phase is Phase.CLOSED else contact.open(data)
            if payload is not None:
                # Only authentic messages count, or anybody could spend the share of a peer.
                return tunnel.admit(now, 1) and self._accept(now, source, head, contact, payload)
        return False

    def _accept(
        self, now: float, source: Endpoint, head: Head, contact: Contact, payload: bytes
    ) -> bool:
        """Take in an authentic message; False: it is rejected."""
        if head.type == Type.ACKNOWLEDGEMENT:
            newest = int.from_bytes(payload) & AGE
            self._newest[contact.key] = max(newest, self._newest.get(contact.key, 0))
            self._acknowledged(now, source, contact.tunnel, head.number)
            return True
        if contact.tunnel.path.heard(source):
            self._answer_search(now, contact, source)
        if head.number != HELLO and head.number not in contact.received:
            if not (self._is_early and self._is_carried(contact, payload)):
                return False
            contact.received.add(head.number)
            self._common.replies.deliver.append(payload)
        if contact.tunnel.path.has_nat or head.number == HELLO:  # the peer searches for a path
            self._acknowledge(now, contact, head.number, source)
        else:  # nobody waits for it, and it would take the processor from the packet's recipient
            self._due.set((self._acknowledge, contact, head.number, source), now)
        return True

    def _acknowledge(self, now: float, contact: Contact, number: int, to: Endpoint) -> None:
        # All later IDs are greater. Those of the last second may still be on their way to the peer.
        oldest = self._id_at(now - self._settings.staleness_s)
        self._seal(contact.seals[:1], Type.ACKNOWLEDGEMENT, number, oldest.to_bytes(8), to)

    def _acknowledged(self, now: float, source: Endpoint, tunnel: Tunnel, number: int) -> None:
        """Take in that a peer has a packet, and where it answered from."""
        flow = self._flows.get(tunnel, Flow())
        copy = flow.copies.pop(number, None)
        if tunnel.path.is_searching:  # the others waited for this
            flow.again_at = 0.0
        tunnel.answered(now, source, None if copy is None else now - copy.sent)
        self._tunnels.note(now, tunnel)

    def _answer_search(self, now: float, contact: Contact, source: Endpoint) -> None:
        """Send to where a peer wrote from: its NAT is open for us now, and was not before."""
        seals, path = contact.seals[:1], contact.tunnel.path
        self._seal(seals, Type.PACKET, HELLO, b"", source)
        for number, copy in self._flows.get(contact.tunnel, Flow()).copies.items():
            if copy.contact is contact and path.allows(len(copy.packet)):
                self._seal(seals, Type.PACKET, number, copy.packet, source)
                contact.tunnel.charge(now, 1)

    def _begin_by_peer(self, now: float, source: Endpoint, head: Head, data: bytes) -> None:
        """Begin a contact with a known peer, before a map server notifies us of it."""
        event = Event.CONTACT
        if head.number == HELLO:  # it wants to send nothing
            event = Event.LOST if head.contact >> 62 == CONTACT else Event.DOUBT
        for tunnel in self._tunnels.at(source):
            if head.contact & AGE <= self._newest.get(tunnel.mapping.key, AGE):
                continue
            seals = self.secrets.seals(head.contact, tunnel.mapping.key, asked=False)
            if any(seal.open(data) is not None for seal in seals):
                self.begin(now, tunnel, head.contact, asked=False, event=event)
                return
        self._find_clone(now, source, head, data)

    def _find_clone(self, now: float, source: Endpoint, head: Head, data: bytes) -> None:
        """Take in a greeting that is sealed with our own data key (``_seek``)."""
        own, age = self._common.identity.data_key, head.contact & AGE
        oldest = max(self._newest.get(own, 0), self._id_at(now - CLONE_S))
        if head.number == HELLO and age > oldest:
            seals = self.secrets.seals(head.contact, own, asked=False)
            if any(seal.open(data) is not None for seal in seals):
                self._newest[own] = age
                self._cloned(now)
                if not head.contact & ANSWER:
                    self._seek(now, {source}, ANSWER)

    def _is_carried(self, contact: Contact, packet: bytes) -> bool:
        """Say whether a packet is from the peer's prefixes to ours, as WireGuard would."""
        header = ip.read(packet)
        if header is None or len(contact.received) > self._settings.early:
            return False
        is_ours = ip.is_within(header.destination, self._common.identity.prefixes)
        return is_ours and self._tunnels.of(header.source) is contact.tunnel

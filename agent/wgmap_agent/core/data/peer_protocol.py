"""The messages that two agents send each other outside their WireGuard tunnel.

These are early packets, probes of a path, their acknowledgements, the *syncs* with which the agents
agree to restart a handshake (``agreement``), and the offers and answers of ``key_exchange``.
``early_crypto`` describes their format.

This module begins contacts, verifies each message, charges it to its peer's quota of CPU time, and
passes it to the state machine that it concerns.
"""

from collections.abc import Iterable, Sequence

from wgmap.addresses import Endpoint
from wgmap_agent.core import packet as ip
from wgmap_agent.core.context import Context
from wgmap_agent.core.data.agreement import Sync
from wgmap_agent.core.data.clones import CloneDetector
from wgmap_agent.core.data.contacts import Contact, Contacts, ContactState
from wgmap_agent.core.data.early_crypto import (
    KEY_MESSAGES,
    PROBE_NUMBER,
    Header,
    MessageType,
    Secrets,
    read_header,
)
from wgmap_agent.core.data.flows import Flows
from wgmap_agent.core.data.key_exchange import FINGERPRINT_START, Input, KeyState
from wgmap_agent.core.data.tunnel import Event, Phase, Tunnel
from wgmap_agent.core.data.tunnels import Tunnels
from wgmap_agent.core.data.unknown_contacts import UnknownContacts
from wgmap_agent.core.nonces import Nonces, Purpose, purpose_of, sequence_of
from wgmap_agent.core.prefixes import is_within
from wgmap_agent.core.types import Attachment, Identity, Saved

OPENER = b"\xff"  # It opens our firewall or NAT, and WireGuard drops it (RFC 3948, section 2.3).
PREFIXES_PER_UNIT = 4  # This many prefixes cost as much of a peer's CPU share as one message.
# This many bytes of our MTU probes, offers and answers to a peer cost as much as one message.
PROBE_BYTES_PER_UNIT = 50
CHALLENGE_S = 1.0  # Replays make us begin at most one contact in this time.
_ID_BYTES = 8
_IP_VERSIONS = frozenset((4, 6))
_PACKETS = MessageType.PACKET, MessageType.HYBRID_PACKET
# These do not say whether their sender has a session.
_NEUTRAL = MessageType.ACKNOWLEDGEMENT, MessageType.MTU_ANSWER, *KEY_MESSAGES
_EVENTS = {Purpose.CONTACT: Event.CONTACT, Purpose.REVALIDATE: Event.DOUBT}


class PeerProtocol:
    """This agent's side of the agent-to-agent protocol: early packets, probes and tunnel resets."""

    def __init__(  # noqa: PLR0913
        self,
        context: Context,
        identity: Identity,
        saved: Saved,
        attachment: Attachment,
        *,
        tunnels: Tunnels,
        secrets: Secrets,
        nonces: Nonces,
    ) -> None:
        self._context = context
        self._settings = context.settings
        self._served = identity.served
        self._attachment = attachment
        self._tunnels = tunnels
        self._secrets = secrets
        self._nonces = nonces
        self.contacts = Contacts(context, secrets)
        self.flows = Flows(context, saved, tunnels, self.contacts)
        self._clones = CloneDetector(context, secrets, nonces)
        self._unknown = UnknownContacts(context, attachment)

    # Beginning contacts

    def on_lookup(self, now: float, tunnel: Tunnel, nonce: int) -> None:
        """Begin a tunnel setup (contact) when we look a peer up, or continue it on the reply."""
        contact = self.contacts.with_id(nonce).get(tunnel)
        if contact is None:
            contact = self.contacts.propose(now, tunnel, nonce)
            tunnel.path.on_contact(expects_nat=tunnel.expects_nat)
            self._tunnels.on(Event.CONTACT, now, tunnel)
        self.contacts.update_key(contact, asked=True)
        self.contacts.select(contact)
        self._use(now, contact)
        is_needed = tunnel.path.is_searching or contact.state is ContactState.PROPOSED
        if is_needed and not self.flows.has_early_packets(tunnel):
            self.contacts.probe(contact, tunnel.path.targets())
        self._replay_held_messages(now, nonce)

    def on_notification(self, now: float, tunnel: Tunnel, nonce: int) -> None:
        """Join the tunnel setup (contact) that a peer began, as a map server has notified us."""
        event = _EVENTS[purpose_of(nonce)]
        if contact := self.contacts.with_id(nonce).get(tunnel):
            # The peer's first message was faster than the server, and may have used a former key.
            if contact.is_fresh and contact.key != tunnel.mapping.key:
                self.contacts.update_key(contact, asked=False)
                self.contacts.raise_newest(contact.key, nonce)
                self._use(now, contact)
            if contact.is_fresh and tunnel.is_at_rest and event is Event.CONTACT:
                self._on_peer_event(now, tunnel, event)
        # Each repeated lookup of the initiator notifies us again, maybe long after the contact.
        elif sequence_of(nonce) != self.contacts.newest(tunnel.mapping.key):
            self._accept(now, tunnel, nonce, event)

    def probe_with(self, now: float, tunnel: Tunnel, nonce: int, to: Iterable[Endpoint]) -> None:
        """Probe endpoints of a peer in a new contact."""
        self.contacts.probe(self.contacts.propose(now, tunnel, nonce), to)

    def seek_clones(self, now: float, endpoints: Iterable[Endpoint]) -> None:
        """Probe endpoints at which a clone of this host may be."""
        self._clones.ask(now, self._tunnels.own.key, endpoints)

    def _accept(self, now: float, tunnel: Tunnel, nonce: int, event: Event | None) -> None:
        if not tunnel.admit(now, self._settings.contact_cost):
            return
        contact = self.contacts.accept(now, tunnel, nonce)
        if event is not None:
            if contact.is_fresh:
                tunnel.path.on_contact(expects_nat=tunnel.expects_nat)
            self._on_peer_event(now, tunnel, event)
        if contact.is_fresh and event is not None:
            repeated = self._use(now, contact)
            tunnel.charge(now, repeated * (1 + len(tunnel.path.endpoints)))
            self._open_firewall(now, contact)
        self._replay_held_messages(now, nonce)

    def _use(self, now: float, contact: Contact) -> int:
        """Send all queued messages with a new contact's keys; count the retransmissions."""
        tunnel = contact.tunnel
        if self.flows.assign(tunnel):
            tunnel.is_wanted = tunnel.phase is not Phase.UP
        if purpose_of(contact.id) is Purpose.CONTACT:
            tunnel.on_contact()
        self._tunnels.touch(now, tunnel)
        return self.flows.on_contact(contact)

    def _open_firewall(self, now: float, contact: Contact) -> None:
        """Send to a peer that began a contact, to open our firewall or NAT for its messages."""
        tunnel = contact.tunnel
        path = tunnel.path
        has_offer = tunnel.protection.exchange.is_due
        if has_offer:  # An acknowledgement that preceded it would make the peer offer too.
            self._send_key_message(now, contact, tunnel.key_targets())
        # If we take no part in key exchanges, the peer's handshake waits for a probe that says so.
        is_needed = path.is_searching or not tunnel.protection.is_enabled
        if is_needed and not self.flows.has_early_packets(tunnel):
            self.contacts.probe(contact, path.targets())
        elif not has_offer:
            self._context.replies.early += [(to, lambda: OPENER) for to in path.targets()]

    def _on_peer_event(self, now: float, tunnel: Tunnel, event: Event) -> None:
        """Pass a peer-triggered event to its tunnel, and charge it to the peer's CPU quota."""
        if event is Event.CONTACT:
            tunnel.protection.exchange.on(Input.CONTACT)
        self._tunnels.on(event, now, tunnel)
        if tunnel.has_output:
            self._charge_event(now, tunnel)

    def _charge_event(self, now: float, tunnel: Tunnel) -> None:
        prefix_cost = self._settings.prefix_cost * len(tunnel.mapping.prefixes)
        tunnel.charge(now, self._settings.event_cost + prefix_cost)

    def _replay_held_messages(self, now: float, contact_id: int) -> None:
        for held in self._unknown.take(contact_id):
            self.on_message(now, held.source, held.data)

    # Sending

    def transmit(self, now: float, tunnel: Tunnel) -> None:
        """Send the offer or answer, the probes and the packets of a tunnel that are due."""
        if tunnel.protection.exchange.is_due:
            self._send_key_message(now, self._any_contact(now, tunnel), tunnel.key_targets())
        if endpoints := tunnel.path.take_probes():
            self.contacts.probe(self._any_contact(now, tunnel), endpoints)
        self.flows.transmit(now, tunnel)
        endpoint = tunnel.path_mtu.endpoint
        if endpoint is not None and (sizes := tunnel.path_mtu.take_probes()):
            # Each new endpoint causes a measurement, and a peer can name one after another.
            tunnel.charge(now, sum(sizes) // PROBE_BYTES_PER_UNIT)
            seals = self._any_contact(now, tunnel).seals[:1]
            for size in sizes:
                self.contacts.send(seals, MessageType.MTU_PROBE, size, bytes(size), [endpoint])

    def seal_syncs(self, now: float, tunnel: Tunnel) -> list[tuple[Endpoint, bytes]]:
        """Return the due messages that report the interface's state, each with a target."""
        contact = self._any_contact(now, tunnel)
        messages: list[bytes] = []
        if tunnel.is_ready_due:
            tunnel.is_ready_due = False
            probe = MessageType.PACKET, PROBE_NUMBER, tunnel.protection.fingerprint
            messages += [seal.seal(*probe) for seal in contact.seals[:1]]
        if tunnel.handshake.is_sync_due:
            payload = tunnel.handshake.take_sync().encode()
            messages += [seal.seal(MessageType.SYNC, 0, payload) for seal in contact.possible_seals]
        endpoints = tunnel.path.targets(is_repeat=True)
        return [(endpoint, message) for message in messages for endpoint in endpoints]

    def _send_key_message(self, now: float, contact: Contact, to: Sequence[Endpoint]) -> None:
        tunnel = contact.tunnel
        kind, payload = tunnel.protection.take_message(now)
        tunnel.charge(now, len(to) * len(payload) // PROBE_BYTES_PER_UNIT)
        self.contacts.send(filter(tunnel.has_current_keys, contact.seals), kind, 0, payload, to)

    def _any_contact(self, now: float, tunnel: Tunnel) -> Contact:
        """Return a contact whose keys can encrypt a message to a peer: the current or a new one.

        A new one does not make the peer set up the tunnel again.
        """
        contact = self.contacts.current(now, tunnel)
        return contact or self.contacts.propose(
            now, tunnel, self._nonces.issue(now, Purpose.REFRESH)
        )

    def _acknowledge(self, now: float, contact: Contact, number: int, to: Endpoint) -> None:
        payload = self._acknowledgement(now, contact.tunnel)
        self.contacts.send(contact.seals[:1], MessageType.ACKNOWLEDGEMENT, number, payload, [to])

    def _acknowledgement(self, now: float, tunnel: Tunnel) -> bytes:
        # Our future IDs are greater than this. Those of the last second may still be under way.
        oldest = self._nonces.sequence_at(now - self._settings.staleness_s).to_bytes(_ID_BYTES)
        versions = bytes(sorted(self._tunnels.own.exit_versions))
        return oldest + versions + tunnel.protection.fingerprint

    # Receiving

    def on_message(self, now: float, source: Endpoint, data: bytes) -> None:
        """Process a message from another agent's data port."""
        header = read_header(data)
        if header is None or not self._authenticate(now, source, header, data):
            self._context.counters["early_rejected"] += 1

    def _authenticate(self, now: float, source: Endpoint, header: Header, data: bytes) -> bool:
        """Decrypt a peer's early message and process it; return False if it is rejected."""
        if not self.contacts.with_id(header.contact):
            self._accept_from_known_peer(now, source, header, data)
        contacts = self.contacts.with_id(header.contact)
        if not contacts:
            return self._unknown.hold(now, header.contact, source, data)
        for tunnel, contact in contacts.items():
            payload = None if tunnel.phase is Phase.CLOSED else contact.open(data)
            if payload is not None:
                # Only authentic messages are charged, or an attacker could use up a peer's CPU
                # share.
                return tunnel.admit(now, 1) and self._process(now, source, header, contact, payload)
        is_offering = any(each.protection.exchange.state is KeyState.OFFERED for each in contacts)
        if is_offering and header.type == MessageType.HYBRID_PACKET:  # It may precede the answer.
            return self._unknown.hold(now, header.contact, source, data)
        return False

    def _accept_from_known_peer(
        self, now: float, source: Endpoint, header: Header, data: bytes
    ) -> None:
        """Accept a contact from a known peer's first message, without a server's notification."""
        event = None
        if header.type == MessageType.HYBRID_PACKET:
            event = Event.CONTACT
        elif header.type == MessageType.PACKET and purpose_of(header.contact) is Purpose.REVALIDATE:
            event = Event.DOUBT
        for tunnel in self._tunnels.by_endpoint(source):
            key = tunnel.mapping.key
            newest = self.contacts.newest(key)
            if newest is None or sequence_of(header.contact) <= newest:  # It may be a replay.
                if header.type == MessageType.PACKET:
                    self._introduce(now, tunnel, source, header, data)
                continue
            seals = self._secrets.seals(header.contact, key, asked=False)
            if any(seal.open(data, tunnel.protection.keys) is not None for seal in seals):
                self._accept(now, tunnel, header.contact, event)
                return
        self._clones.on_message(now, self._tunnels.own.key, source, header, data)

    def _introduce(
        self, now: float, tunnel: Tunnel, source: Endpoint, header: Header, data: bytes
    ) -> None:
        """Acknowledge a probe that may be a replay, without accepting it, and probe its sender.

        Two restarted agents thus learn each other's oldest valid ID, even if no server answers. And
        a peer whose clock has gone back can use our contact in place of its own.
        """
        seals = self._secrets.seals(header.contact, tunnel.mapping.key, asked=False)
        seals = [seal for seal in seals if seal.open(data) is not None]
        if seals and tunnel.admit(now, self._settings.contact_cost):
            payload = self._acknowledgement(now, tunnel)
            self.contacts.send(seals, MessageType.ACKNOWLEDGEMENT, PROBE_NUMBER, payload, [source])
            self._challenge(now, tunnel, source)

    def _challenge(self, now: float, tunnel: Tunnel, to: Endpoint) -> None:
        """Probe a peer in a contact that we have just begun, whose answer cannot be a replay."""
        contact = self.contacts.current(now, tunnel)
        if contact and contact.is_ours and now < contact.created_at + CHALLENGE_S:
            self.contacts.probe(contact, [to])
        else:
            self.probe_with(now, tunnel, self._nonces.issue(now, Purpose.REFRESH), [to])

    def _process(
        self, now: float, source: Endpoint, header: Header, contact: Contact, payload: bytes
    ) -> bool:
        """Process an authentic message; return False if its content is rejected."""
        tunnel = contact.tunnel
        if contact.state is ContactState.CONTESTED and header.type in _PACKETS:
            self.contacts.select(contact)
            self._on_peer_event(now, tunnel, Event.PEER)
        if contact.state is not ContactState.CONTESTED or header.type not in _NEUTRAL:
            contact.state = ContactState.ACTIVE
        self._tunnels.on_peer_heard(now, tunnel)
        is_valid = True
        key = tunnel.protection.key
        if header.type in _PACKETS:
            is_valid = self._on_packet(now, source, contact, header, payload)
        elif header.type == MessageType.ACKNOWLEDGEMENT:
            self._on_acknowledgement(now, source, contact, header.number, payload)
        elif header.type in KEY_MESSAGES:
            is_valid = self._on_key_message(now, source, contact, header.type, payload)
        elif header.type == MessageType.SYNC:
            is_valid = self._on_sync(now, source, contact, payload)
        elif header.type == MessageType.MTU_PROBE:
            self.contacts.send(
                contact.seals[:1], MessageType.MTU_ANSWER, len(payload), b"", [source]
            )
        else:
            tunnel.path_mtu.on_answer(header.number)
        if tunnel.protection.key is not key:
            self.flows.on_key(now, tunnel)
            self._replay_held_messages(now, contact.id)
        # The wanted state of the tunnel is computed again, for each of its prefixes.
        tunnel.charge(now, len(tunnel.mapping.prefixes) // PREFIXES_PER_UNIT)
        self._tunnels.touch(now, tunnel)
        return is_valid

    def _on_packet(
        self, now: float, source: Endpoint, contact: Contact, header: Header, packet: bytes
    ) -> bool:
        tunnel = contact.tunnel
        number = header.number
        if number == PROBE_NUMBER:
            self._on_fingerprint(now, source, contact, packet, is_probe=True)
        if tunnel.path.on_message(source):
            self.flows.repeat_first(now, contact, source)
        if number != PROBE_NUMBER and number not in contact.received:
            if header.type != MessageType.HYBRID_PACKET:
                return False
            tunnel.protection.use()
            if not self._may_deliver(contact, packet):
                return False
            if tunnel.is_at_rest:  # Without a server, its contact may have begun with a probe.
                self._on_peer_event(now, tunnel, Event.CONTACT)
            contact.received.add(number)
            self._context.replies.deliver.append(packet)
        if number == PROBE_NUMBER or tunnel.expects_nat:  # The peer's search waits for it.
            self._acknowledge(now, contact, number, source)
        else:  # The ACK is not urgent, and would take the CPU from the packet's recipient.
            self._context.timers.call_at(now, self._acknowledge, contact, number, source)
        return True

    def _may_deliver(self, contact: Contact, packet: bytes) -> bool:
        """Return whether an early packet's inner addresses pass anti-spoofing, as in WireGuard."""
        is_within_limit = len(contact.received) <= self._settings.max_early_packets
        if not (self.flows.allows_early and contact.is_fresh and is_within_limit):
            return False
        mapping = contact.tunnel.mapping
        if mapping.confirmed is None and mapping.grants == {}:
            return False  # The filter would reject it, and our own lookup may yet bring its grants.
        header = ip.read_header(packet)
        served = self._served + self._attachment.held
        if header is None or not is_within(header.destination, served):
            return False
        return self._tunnels.by_source(header.source) is contact.tunnel

    def _on_acknowledgement(
        self, now: float, source: Endpoint, contact: Contact, number: int, payload: bytes
    ) -> None:
        tunnel = contact.tunnel
        self.contacts.raise_newest(contact.key, int.from_bytes(payload[:_ID_BYTES]))
        versions, start, fingerprint = payload[_ID_BYTES:].partition(FINGERPRINT_START)
        tunnel.exit_versions = _IP_VERSIONS.intersection(versions)
        tunnel.on_answer(now, source, self.flows.on_acknowledgement(now, tunnel, number))
        self._on_fingerprint(now, source, contact, start + fingerprint, is_probe=False)

    def _on_fingerprint(
        self, now: float, source: Endpoint, contact: Contact, fingerprint: bytes, *, is_probe: bool
    ) -> None:
        tunnel = contact.tunnel
        if not contact.has_current_keys:
            return
        if fingerprint or contact.is_ours:
            tunnel.on_fingerprint(now, fingerprint, contact.began_at, is_probe=is_probe)
        elif tunnel.protection.exchange.state is not KeyState.PLAIN:
            # It may be a replay from a time when the peer took no part. The timer lets our
            # acknowledgement go first, from which the peer learns which of our contacts are new.
            self._context.timers.call_at(now, self._challenge, tunnel, source)

    def _on_key_message(
        self, now: float, source: Endpoint, contact: Contact, kind: int, payload: bytes
    ) -> bool:
        tunnel = contact.tunnel
        if not (tunnel.protection.is_enabled and contact.has_current_keys):
            return False
        tunnel.charge(now, self._settings.contact_cost)
        try:
            tunnel.on_key_message(now, kind, payload, contact.began_at)
        except ValueError:
            return False
        exchange = tunnel.protection.exchange
        if kind == MessageType.KEY_ANSWER:
            self._context.timers.call_at(now, self._acknowledge, contact, PROBE_NUMBER, source)
        elif exchange.is_due and exchange.state is KeyState.ANSWERED:
            self._send_key_message(now, contact, tunnel.key_targets(source))
        return True

    def _on_sync(self, now: float, source: Endpoint, contact: Contact, payload: bytes) -> bool:
        sync = Sync.decode(payload)
        if sync is None:
            return False
        tunnel = contact.tunnel
        if tunnel.handshake.agreement.is_request(sync):
            self._charge_event(now, tunnel)  # This may lead to a reset.
        self.contacts.select(contact)
        tunnel.path.on_message(source)
        tunnel.on_sync(now, sync)
        return True

"""The data ports of simulated clients: handshakes, resets, early packets, and an echo of UDP.

They behave like agents, so that a real agent is measured as it works among other agents.
"""

import itertools
import struct
from contextlib import suppress
from dataclasses import dataclass, field

from wgmap.clock import now
from wgmap.lisp.messages import Locator
from wgmap.wg.keys import PublicKey
from wgmap_agent.core.data.agreement import Agreement, Step, Sync
from wgmap_agent.core.data.early_crypto import Header, MessageType, Seal, Secrets, read_header
from wgmap_chaos.crowd.interface import Send
from wgmap_chaos.crowd.members import Member
from wgmap_chaos.crowd.noise import (
    INITIATION,
    RESPONSE,
    TRANSPORT,
    Handshake,
    NoiseError,
    Session,
    answer,
)

MAX_SESSIONS = 3  # of one pair of hosts: WireGuard has a previous, a current and a next one
IPV4_WITHOUT_OPTIONS = 0x45
PROTOCOL_UDP = 17


@dataclass(slots=True)
class _Tunnel:
    """A simulated client's end of its data tunnel to one peer."""

    member: Member
    peer: PublicKey
    secrets: Secrets
    agreement: Agreement = field(default_factory=Agreement)
    indices: list[int] = field(default_factory=list)  # of its sessions, the oldest first
    initiated_reset: int = 0  # the number of the last reset after which we have initiated

    @property
    def is_initiator(self) -> bool:
        """Whether the member has the lower key, and so starts the handshake."""
        return self.member.data_key.public < self.peer

    def seal(self, contact: int) -> Seal:
        """Return the keys for the early packets of a tunnel setup that the peer initiated."""
        return self.secrets.seals(contact, self.peer, asked=False)[0]


class DataPlane:
    """The data tunnels of all clients. An ``address`` is a member's packed underlay address."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._indices = itertools.count(1)
        self._sessions: dict[int, Session] = {}  # by our index
        self._tunnels: dict[Member, dict[PublicKey, _Tunnel]] = {}
        self._handshakes: dict[int, tuple[Member, Handshake]] = {}  # that we have started
        self._contacts: dict[int, tuple[_Tunnel, Seal]] = {}  # by their nonce
        # Early packets that arrived before their notification, by the nonce of the contact.
        self._unannounced: dict[int, tuple[Member, bytes, bytes, tuple[str, int]]] = {}

    def on_contact(self, member: Member, address: bytes, nonce: int, peer: Locator) -> None:
        """Handle the notification that a peer has looked a member up."""
        if nonce in self._contacts:
            return  # A server repeats a notification until it is acknowledged.
        key = PublicKey(peer.key or b"")
        is_new = key not in self._tunnels.get(member, {})
        tunnel = self._tunnel(member, key)
        self._contacts[nonce] = (tunnel, tunnel.seal(nonce))
        if is_new and tunnel.is_initiator:  # Like an agent, it initiates again only after a reset.
            self._send(address, self._initiate(tunnel), (str(peer.address), peer.port))
        if early_packet := self._unannounced.pop(nonce, None):
            self.on_datagram(*early_packet)

    def on_datagram(
        self, member: Member, address: bytes, datagram: bytes, source: tuple[str, int]
    ) -> None:
        """Handle a datagram from a peer. As in WireGuard, an invalid one is dropped silently."""
        header = read_header(datagram)
        if header is not None and not self._find_contact(member, header, datagram):
            # This early packet has overtaken its notification.
            self._unannounced[header.contact] = (member, address, datagram, source)
            return
        with suppress(NoiseError, IndexError, KeyError, struct.error):
            replies = (
                self._on_early(header, datagram) if header else self._on_wireguard(member, datagram)
            )
            for reply in replies:
                self._send(address, reply, source)

    def _tunnel(self, member: Member, peer: PublicKey) -> _Tunnel:
        tunnels = self._tunnels.setdefault(member, {})
        if peer not in tunnels:
            tunnels[peer] = _Tunnel(member, peer, Secrets(member.data_key))
        return tunnels[peer]

    def _find_contact(self, member: Member, header: Header, datagram: bytes) -> bool:
        """Return whether a message belongs to a contact. A known peer needs no notification."""
        if header.contact in self._contacts:
            return True
        for tunnel in self._tunnels.get(member, {}).values():
            seal = tunnel.seal(header.contact)
            if seal.open(datagram) is not None:
                self._contacts[header.contact] = (tunnel, seal)
                return True
        return False

    def _initiate(self, tunnel: _Tunnel) -> bytes:
        """Start a handshake, and return its initiation."""
        handshake = Handshake(tunnel.member.data_key, tunnel.peer, now(), next(self._indices))
        self._handshakes[handshake.index] = (tunnel.member, handshake)
        return handshake.message

    def _on_early(self, header: Header, datagram: bytes) -> list[bytes]:
        """Return the replies to an early packet or other setup message from the peer's agent."""
        tunnel, seal = self._contacts[header.contact]
        payload = seal.open(datagram)
        if payload is None:
            return []
        if header.type == MessageType.SYNC and (sync := Sync.decode(payload)):
            return self._on_sync(tunnel, seal, sync)
        if header.type == MessageType.MTU_PROBE:
            return [seal.seal(MessageType.MTU_ANSWER, len(payload), b"")]
        if header.type != MessageType.PACKET:
            return []
        replies = [
            seal.seal(MessageType.ACKNOWLEDGEMENT, header.number, header.contact.to_bytes(8))
        ]
        if reply := echo(payload):
            replies.append(seal.seal(MessageType.PACKET, header.number, reply))
        return replies

    def _on_sync(self, tunnel: _Tunnel, seal: Seal, sync: Sync) -> list[bytes]:
        """Take part in a handshake reset. A client has no timers, so only the agent retransmits."""
        agreement = tunnel.agreement
        was_off = agreement.step is Step.OFF
        replies = []
        if agreement.on_sync(sync, int(1e6 * now())):
            replies.append(seal.seal(MessageType.SYNC, 0, agreement.message().encode()))
        if was_off and agreement.step is not Step.OFF:
            while tunnel.indices:
                del self._sessions[tunnel.indices.pop()]
        is_peer_open = sync == (agreement.theirs, agreement.ours, Step.OPEN)
        if tunnel.is_initiator and is_peer_open and tunnel.initiated_reset != agreement.ours:
            tunnel.initiated_reset = agreement.ours
            replies.append(self._initiate(tunnel))
        return replies

    def _on_wireguard(self, member: Member, datagram: bytes) -> list[bytes]:
        """Return the replies to a message of WireGuard (its paper, section 5.4)."""
        if datagram[0] == INITIATION:
            answered = answer(member.data_key, datagram, next(self._indices))
            self._add_session(member, answered.initiator, answered.session)
            return [answered.response]
        if datagram[0] == RESPONSE:
            (receiver,) = struct.unpack_from("<I", datagram, 8)
            member, handshake = self._handshakes.pop(receiver)
            session = handshake.finish(datagram)
            self._add_session(member, handshake.peer, session)
            return [session.seal(b"")]  # A keepalive confirms the session to the peer.
        if datagram[0] == TRANSPORT:
            (receiver,) = struct.unpack_from("<I", datagram, 4)
            session = self._sessions[receiver]
            if reply := echo(session.open(datagram)):
                return [session.seal(reply)]
        return []

    def _add_session(self, member: Member, peer: PublicKey, session: Session) -> None:
        indices = self._tunnel(member, peer).indices
        indices.append(session.index)
        self._sessions[session.index] = session
        if len(indices) > MAX_SESSIONS:
            del self._sessions[indices.pop(0)]


def echo(packet: bytes) -> bytes | None:
    """Return an IPv4 UDP packet with its addresses and ports swapped; None for other packets.

    Swapping words does not change the checksums (RFC 1071).
    """
    if len(packet) < 28 or packet[0] != IPV4_WITHOUT_OPTIONS or packet[9] != PROTOCOL_UDP:
        return None
    length = int.from_bytes(packet[2:4])  # WireGuard pads the packet beyond it.
    addresses = packet[16:20] + packet[12:16]
    ports = packet[22:24] + packet[20:22]
    return packet[:12] + addresses + ports + packet[24:length]

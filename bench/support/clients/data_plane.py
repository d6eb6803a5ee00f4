"""The data ports of simulated clients: handshakes, early packets, and an echo of UDP packets.

They behave like agents, so that a real agent is measured as it works among other agents.
"""

import itertools
import struct
from contextlib import suppress

from bench.support.clients.client import Send
from bench.support.clients.members import Member
from wgmap.clock import now
from wgmap.lisp.messages import Locator
from wgmap.wg.keys import PublicKey
from wgmap_agent.core.sealing import Head, Seal, Secrets, Type, read_head
from wgmap_chaos.workloads.noise import (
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


class DataPlane:
    """The data tunnels of all clients. An ``address`` is a member's packed underlay address."""

    def __init__(self, send: Send) -> None:
        self._send = send
        self._indices = itertools.count(1)
        self._sessions: dict[int, Session] = {}  # by our index
        self._indices_of_pair: dict[tuple[Member, PublicKey], list[int]] = {}
        self._handshakes: dict[int, tuple[Member, Handshake]] = {}  # that we have started
        self._seals: dict[int, Seal] = {}  # by the nonce of the contact
        # Early packets that arrived before their notification, by the nonce of the contact.
        self._unannounced: dict[int, tuple[Member, bytes, bytes, tuple[str, int]]] = {}

    def on_contact(self, member: Member, address: bytes, nonce: int, peer: Locator) -> None:
        """Handle the notification that a peer has looked a member up."""
        key = PublicKey(peer.key or b"")
        self._seals[nonce] = Secrets(member.data_key).seals(nonce, key, asked=False)[0]
        if member.data_key.public < key:  # The side with the lower key starts the handshake.
            handshake = Handshake(member.data_key, key, now(), next(self._indices))
            self._handshakes[handshake.index] = (member, handshake)
            self._send(address, handshake.message, (str(peer.address), peer.port))
        if early_packet := self._unannounced.pop(nonce, None):
            self.on_datagram(*early_packet)

    def on_datagram(
        self, member: Member, address: bytes, datagram: bytes, source: tuple[str, int]
    ) -> None:
        """Handle a datagram from a peer. As in WireGuard, an invalid one is dropped silently."""
        head = read_head(datagram)
        if head is not None and head.contact not in self._seals:
            # This early packet has overtaken its notification.
            self._unannounced[head.contact] = (member, address, datagram, source)
            return
        with suppress(NoiseError, IndexError, KeyError, struct.error):
            replies = (
                self._on_early(head, datagram) if head else self._on_wireguard(member, datagram)
            )
            for reply in replies:
                self._send(address, reply, source)

    def _on_early(self, head: Head, datagram: bytes) -> list[bytes]:
        """Return the acknowledgement of an early packet, and its echo."""
        seal = self._seals[head.contact]
        packet = seal.open(datagram) if head.type == Type.PACKET else None
        if packet is None:
            return []
        replies = [seal.seal(Type.ACKNOWLEDGEMENT, head.number, head.contact.to_bytes(8))]
        if reply := echo(packet):
            replies.append(seal.seal(Type.PACKET, head.number, reply))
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
        indices = self._indices_of_pair.setdefault((member, peer), [])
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

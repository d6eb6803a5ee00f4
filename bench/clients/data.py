"""The simulated clients' data ports: they make and answer handshakes, and echo packets.

Early packets are as well, so that an agent is measured as it is among its like.
"""

import itertools
import struct
from collections.abc import Callable
from dataclasses import dataclass

from clients.members import Member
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

KEPT = 3  # sessions of one pair of hosts: WireGuard has a previous, a current and a next one
_UDP, _ICMP = 17, 1
_ECHO_REQUEST = 8  # RFC 792


@dataclass
class Counts:
    """What came to all hosts."""

    handshakes: int = 0
    packets: int = 0
    refused: int = 0  # of no session that is known


class Tunnels:
    """All data tunnels; ``send`` is given where from, a datagram, and where it goes."""

    def __init__(self, send: Callable[[bytes, bytes, tuple[str, int]], None]) -> None:
        self._send = send
        self._indices = itertools.count(1)
        self._sessions: dict[int, Session] = {}
        self._of_pair: dict[tuple[Member, PublicKey], list[int]] = {}
        self._started: dict[int, tuple[Member, Handshake]] = {}
        self._contacts: dict[int, Seal] = {}
        self._early: dict[int, tuple[Member, bytes, bytes, tuple[str, int]]] = {}
        self.counts = Counts()

    def meet(self, member: Member, place: bytes, contact: int, peer: Locator) -> None:
        """Take in that a peer wants to reach a member: the lower key starts the handshake."""
        key, endpoint = PublicKey(peer.key or b""), (str(peer.address), peer.port)
        self._contacts[contact] = Secrets(member.data_key).seals(contact, key, asked=False)[0]
        if member.data_key.public < key:
            handshake = Handshake(member.data_key, key, now(), self._index())
            self._started[handshake.index] = member, handshake
            self._send(place, handshake.message, endpoint)
        if early := self._early.pop(contact, None):  # it was faster than the notification
            self.hear(*early)

    def hear(self, member: Member, place: bytes, datagram: bytes, source: tuple[str, int]) -> None:
        """Take a datagram in that came to a member at one of its places (packed)."""
        try:
            if datagram[0] == INITIATION:
                self._send(place, self._answer(member, datagram), source)
            elif datagram[0] == RESPONSE:
                self._send(place, self._finish(datagram), source)
            elif (head := read_head(datagram)) is not None:
                if head.contact not in self._contacts:
                    self._early[head.contact] = member, place, datagram, source
                elif head.type == Type.PACKET:
                    for sealed in self._sealed(head, datagram):
                        self._send(place, sealed, source)
            elif datagram[0] == TRANSPORT:
                reply = self._packet(datagram)
                if reply is not None:
                    self._send(place, reply, source)
        except (NoiseError, IndexError, KeyError, struct.error):
            self.counts.refused += 1

    def _index(self) -> int:
        return next(self._indices) & 0xFFFF_FFFF

    def _answer(self, member: Member, initiation: bytes) -> bytes:
        answered = answer(member.data_key, initiation, self._index())
        self._keep(member, answered.initiator, answered.session)
        return answered.response

    def _finish(self, response: bytes) -> bytes:
        """Return the keepalive that confirms the session to the peer."""
        (index,) = struct.unpack_from("<I", response, 8)
        member, handshake = self._started.pop(index)
        session = handshake.finish(response)
        self._keep(member, handshake.peer, session)
        return session.seal(b"")

    def _keep(self, member: Member, peer: PublicKey, session: Session) -> None:
        of_pair = self._of_pair.setdefault((member, peer), [])
        of_pair.append(session.index)
        while len(of_pair) > KEPT:
            del self._sessions[of_pair.pop(0)]
        self._sessions[session.index] = session
        self.counts.handshakes += 1

    def _sealed(self, head: Head, datagram: bytes) -> list[bytes]:
        """Return the acknowledgement of an early packet, and the packet that goes back."""
        seal = self._contacts[head.contact]
        packet = seal.open(datagram)
        if packet is None:
            raise NoiseError("not genuine")
        replies = [seal.seal(Type.ACKNOWLEDGEMENT, head.number, head.contact.to_bytes(8))]
        if (reply := echo(packet)) is not None:
            self.counts.packets += 1
            replies.append(seal.seal(head.type, head.number, reply))
        return replies

    def _packet(self, datagram: bytes) -> bytes | None:
        (index,) = struct.unpack_from("<I", datagram, 4)
        session = self._sessions[index]
        reply = echo(session.open(datagram))
        if reply is None:
            return None
        self.counts.packets += 1
        return session.seal(reply)


def echo(packet: bytes) -> bytes | None:
    """Return the packet that goes back: UDP to its sender, an echo request as its reply.

    None for everything else, keepalives too. Sums of ones' complement do not change where words
    change places (RFC 1071), and type 8 becomes 0, which is 0x0800 less.
    """
    if len(packet) < 28 or packet[0] != 0x45:
        return None
    length = int.from_bytes(packet[2:4])
    head = packet[:12] + packet[16:20] + packet[12:16]
    if packet[9] == _UDP:
        return head + packet[22:24] + packet[20:22] + packet[24:length]
    if packet[9] == _ICMP and packet[20] == _ECHO_REQUEST:
        total = int.from_bytes(packet[22:24]) + (_ECHO_REQUEST << 8)
        checksum = (total & 0xFFFF) + (total >> 16)
        return head + b"\0" + packet[21:22] + checksum.to_bytes(2) + packet[24:length]
    return None

"""One control tunnel of a simulated host, with WireGuard's own timers and cookies.

A crowd must load a server exactly as WireGuard does. Source: "WireGuard: Next Generation Kernel
Network Tunnel", sections 5.4.7 and 6.
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress

from wgmap.net.wireguard_cookie import read_cookie, with_cookie
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap_agent.core.schedule import NEVER
from wgmap_chaos.crowd import noise
from wgmap_chaos.crowd.environment import Environment
from wgmap_chaos.crowd.noise import Handshake, NoiseError, Session

REKEY_AFTER_S = 120.0
REJECT_AFTER_S = 180.0
REKEY_TIMEOUT_S = 5.0
REKEY_JITTER_S = 0.334
PASSIVE_KEEPALIVE_S = 10.0
COOKIE_LIFETIME_S = 120.0
MAX_STAGED = 128


class ControlTunnel:
    """One WireGuard peer with a persistent keepalive. It carries IP packets.

    ``transmit`` sends a datagram to the server. ``on_session`` gets the time of each handshake.
    """

    def __init__(
        self,
        environment: Environment,
        own: PrivateKey,
        server: PublicKey,
        transmit: Callable[[bytes], None],
        on_session: Callable[[float], None],
    ) -> None:
        self._environment = environment
        self.keepalive_s = NEVER
        self._transmit = transmit
        self._on_session = on_session
        self._handshake = Handshake(own, server, 0.0)
        self._is_initiating = False
        self._handshake_message = b""  # the last one that was sent
        self._handshake_sent_at = -NEVER
        self._cookie = b""
        self._cookie_reply: tuple[bytes, bytes] | None = None  # unread, after the message it is for
        self._cookie_until = -NEVER
        self._previous: Session | None = None
        self._current: Session | None = None
        self._next: Session | None = None  # We have responded, and await the first packet.
        self._rekey_at = NEVER
        self._reject_at = -NEVER
        self._staged = deque[bytes](maxlen=MAX_STAGED)

    def send(self, now: float, packet: bytes) -> None:
        """Send a packet, or stage it until there is a session. b"" is a keepalive."""
        if self._current is None or now >= self._reject_at:
            self._staged.append(packet)
            self._initiate(now)
            return
        self._transmit(self._current.seal(packet))
        self._environment.timers.call_at(now + self.keepalive_s, self._keep_alive)
        if now >= self._rekey_at:
            self._initiate(now)

    def receive(self, now: float, datagram: bytes) -> bytes | None:
        """Handle a datagram from the server; return its packet, b"" for a keepalive, or None."""
        with suppress(NoiseError):
            match datagram[0]:
                case noise.TRANSPORT:
                    return self._on_transport(now, datagram)
                case noise.INITIATION:
                    self._on_initiation(now, datagram)
                case noise.RESPONSE if self._is_initiating:
                    self._establish(now, self._handshake.finish(datagram), now + REKEY_AFTER_S)
                case noise.COOKIE_REPLY:
                    self._on_cookie_reply(now, datagram)
                case _:
                    pass
        return None

    def reset(self, now: float) -> None:
        """Remove the peer and add it again, which starts a handshake."""
        self.close()
        self._keep_alive(now)

    def close(self) -> None:
        """Forget sessions, cookie and staged packets, and send nothing until the next packet."""
        for timer in (self._keep_alive, self._initiate, self._send_initiation):
            self._environment.timers.cancel(timer)
        self._is_initiating = False
        self._previous = None
        self._current = None
        self._next = None
        self._cookie_until = -NEVER
        self._handshake_sent_at = -NEVER
        self._staged.clear()

    def expire(self, now: float) -> None:
        """Expire the session, and put the handshake retry timer at a random phase."""
        self._reject_at = now
        self._environment.timers.call_at(
            now + self._environment.rng.uniform(0, REKEY_TIMEOUT_S), self._send_initiation
        )

    def rekey_by(self, at: float) -> None:
        """Bring the rekey of the current session forward to this time."""
        self._rekey_at = min(self._rekey_at, at)

    def _keep_alive(self, now: float) -> None:
        self.send(now, b"")

    def _initiate(self, now: float) -> None:
        if now - self._handshake_sent_at >= REKEY_TIMEOUT_S:
            self._send_initiation(now)

    def _send_initiation(self, now: float) -> None:
        """Send an initiation. WireGuard repeats it for 90 s, but the agent resets it before."""
        self._environment.counters["initiations"] += 1
        self._handshake.repeat(now, self._environment.rng.getrandbits(32))
        self._is_initiating = True
        self._send_handshake(now, self._handshake.message)
        wait_s = REKEY_TIMEOUT_S + self._environment.rng.uniform(0, REKEY_JITTER_S)
        self._environment.timers.call_at(now + wait_s, self._initiate)

    def _send_handshake(self, now: float, message: bytes) -> None:
        self._handshake_message = message
        self._handshake_sent_at = now
        if now < self._cookie_until:
            if self._cookie_reply is not None:  # Most are never read, because a reset comes first.
                cookie = read_cookie(self._handshake.peer, *self._cookie_reply)
                self._cookie = cookie or self._cookie
                self._cookie_reply = None
            message = with_cookie(message, self._cookie)
        self._transmit(message)

    def _on_cookie_reply(self, now: float, reply: bytes) -> None:
        """Store the cookie for the next handshake message, without sending that any earlier."""
        self._environment.counters["cookie replies"] += 1
        if reply[4:8] == self._handshake_message[4:8]:  # the index of the message's sender
            self._cookie_reply = self._handshake_message, reply
            self._cookie_until = now + COOKIE_LIFETIME_S

    def _on_initiation(self, now: float, initiation: bytes) -> None:
        self._environment.counters["initiations by the server"] += 1
        answered = self._handshake.answer(initiation, self._environment.rng.getrandbits(32))
        self._is_initiating = False  # A peer has one handshake, so this one has replaced ours.
        self._next = answered.session
        self._send_handshake(now, answered.response)
        self._environment.timers.call_at(now + self.keepalive_s, self._keep_alive)

    def _on_transport(self, now: float, datagram: bytes) -> bytes | None:
        index = int.from_bytes(datagram[4:8], "little")
        for session in (self._current, self._next, self._previous):
            if session is not None and session.index == index:
                break
        else:
            return None
        packet = session.open(datagram)
        if session is self._next:
            self._establish(now, session, NEVER)  # Only the initiator replaces a session early.
        if packet:
            self._environment.timers.hasten(now + PASSIVE_KEEPALIVE_S, self._keep_alive)
        return packet

    def _establish(self, now: float, session: Session, rekey_at: float) -> None:
        self._environment.counters["handshakes"] += 1
        self._environment.timers.cancel(self._initiate)
        self._is_initiating = False
        self._previous = self._current
        self._current = session
        self._next = None
        self._rekey_at = rekey_at
        self._reject_at = now + REJECT_AFTER_S
        if not self._staged:
            self._keep_alive(now)  # It confirms the session to the server.
        while self._staged:
            self.send(now, self._staged.popleft())
        self._on_session(now)

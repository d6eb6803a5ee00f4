"""One control tunnel of a simulated client, established on demand."""

import os
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from ipaddress import IPv6Address

from wgmap.clock import now
from wgmap.lisp.messages import LISP_PORT
from wgmap.wg.keys import PrivateKey, PublicKey
from wgmap_chaos.workloads import inner
from wgmap_chaos.workloads.noise import INITIATION, RESPONSE, Handshake, NoiseError, Session, answer

REKEY_S = 110.0  # a session is good for 120 s at most (section 6.2)
SILENT_S = 1.0  # without a reply for this long, the server may have rebooted
RETRY_S = 0.5  # between two initiations
MAX_HELD = 8  # packets that wait for the handshake; the oldest is dropped


@dataclass(frozen=True, slots=True)
class ServerEndpoint:
    """The name, addresses and key of a map server."""

    name: str
    endpoint: tuple[str, int]
    key: PublicKey
    control: IPv6Address


class Tunnel:
    """A WireGuard tunnel to one server; it passes outgoing datagrams to ``send``."""

    def __init__(
        self,
        own: PrivateKey,
        address: IPv6Address,
        server: ServerEndpoint,
        send: Callable[[bytes, tuple[str, int]], None],
    ) -> None:
        self.server = server
        self._own = own
        self._address = address
        self._send = send
        self._session: Session | None = None
        self._handshake: Handshake | None = None
        self._since = self._initiated = float("-inf")
        self._unanswered: float | None = None  # the time of the oldest unanswered packet
        self._held: deque[bytes] = deque(maxlen=MAX_HELD)

    def say(self, data: bytes, port: int = LISP_PORT) -> None:
        """Send a datagram to a port of the server, after a handshake where one is due."""
        packet = inner.datagram(self._address, self.server.control, (LISP_PORT, port), data)
        if self._session is None or self._needs_handshake():
            self._held.append(packet)
            self._initiate()
            return
        self._transmit(packet)

    def keep_alive(self) -> None:
        """Send an empty packet, as WireGuard's keepalive is; first a handshake where one is due."""
        if self._session is None or self._needs_handshake():
            self._initiate()
        else:
            self._send(self._session.seal(b""), self.server.endpoint)

    def hear(self, datagram: bytes) -> bytes | None:
        """Take a datagram from the server's endpoint; return the LISP message in it, if any."""
        try:
            if datagram[:1] == bytes([RESPONSE]):
                self._finish(datagram)
                return None
            if datagram[:1] == bytes([INITIATION]):
                self._answer(datagram)
                return None
            if self._session is None:
                return None
            packet = self._session.open(datagram)
        except NoiseError:
            return None
        self._unanswered = None
        payload = inner.payload(packet)
        return payload[1] if payload is not None and payload[0] == LISP_PORT else None

    def _needs_handshake(self) -> bool:
        time = now()
        silent = self._unanswered is not None and time - self._unanswered > SILENT_S
        return silent or time - self._since > REKEY_S

    def _initiate(self) -> None:
        if now() - self._initiated < RETRY_S:
            return
        self._initiated = now()
        self._handshake = Handshake(self._own, self.server.key, self._initiated)
        self._send(self._handshake.message, self.server.endpoint)

    def _finish(self, datagram: bytes) -> None:
        if self._handshake is None:
            return
        self._establish(self._handshake.finish(datagram))
        while self._held:
            self._transmit(self._held.popleft())

    def _answer(self, initiation: bytes) -> None:
        """Answer a handshake from the server, which has rebooted or whose session has expired."""
        answered = answer(self._own, initiation, int.from_bytes(os.urandom(4)))
        self._establish(answered.session)
        self._send(answered.response, self.server.endpoint)

    def _establish(self, session: Session) -> None:
        self._session = session
        self._handshake = None
        self._since = now()
        self._unanswered = None

    def _transmit(self, packet: bytes) -> None:
        assert self._session is not None, "asked before"
        if self._unanswered is None:
            self._unanswered = now()
        self._send(self._session.seal(packet), self.server.endpoint)

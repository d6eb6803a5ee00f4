"""One control tunnel of a simulated client, established on demand."""

import os
from collections import deque
from collections.abc import Callable
from ipaddress import IPv6Address

from wgmap.clock import now
from wgmap.lisp.messages import LISP_PORT
from wgmap.protocol import parts
from wgmap.wg.keys import PrivateKey
from wgmap_chaos.crowd import inner
from wgmap_chaos.crowd.identity import ServerEndpoint
from wgmap_chaos.crowd.noise import INITIATION, RESPONSE, Handshake, NoiseError, Session, answer

REKEY_S = 110.0  # a session is good for 120 s at most (section 6.2)
SILENT_S = 1.0  # without a reply for this long, the server may have rebooted
RETRY_S = 0.5  # between two initiations
MAX_QUEUED = 8  # messages that wait for the handshake; the oldest is dropped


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
        self._private_key = own
        self._address = address
        self._send = send
        self._session: Session | None = None
        self._handshake: Handshake | None = None
        self._established_at = float("-inf")
        self._initiated_at = float("-inf")
        self._unanswered_since: float | None = None  # the time of the oldest unanswered packet
        self._queued: deque[tuple[bytes, int]] = deque(maxlen=MAX_QUEUED)  # with their ports
        self._reassembly = parts.Reassembly()

    def send(self, data: bytes, port: int = LISP_PORT) -> None:
        """Send a message to a port of the server, after a handshake where one is due."""
        if self._session is None or self._needs_handshake():
            self._queued.append((data, port))
            self._initiate()
            return
        self._transmit(data, port)

    def send_packet(self, packet: bytes) -> None:
        """Send any IP packet. Without a session it is lost."""
        if self._session is not None:
            self._send(self._session.seal(packet), self.server.endpoint)

    def receive(self, datagram: bytes) -> bytes | None:
        """Process a datagram from the server; return any LISP message that it completes."""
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
        self._unanswered_since = None
        payload = inner.payload(packet)
        if payload is None or payload[0] != LISP_PORT:
            return None
        return self._reassembly.add(payload[1], self.server.control)

    def _needs_handshake(self) -> bool:
        time = now()
        silent = self._unanswered_since is not None and time - self._unanswered_since > SILENT_S
        return silent or time - self._established_at > REKEY_S

    def _initiate(self) -> None:
        if now() - self._initiated_at < RETRY_S:
            return
        self._initiated_at = now()
        self._handshake = Handshake(self._private_key, self.server.key, self._initiated_at)
        self._send(self._handshake.message, self.server.endpoint)

    def _finish(self, datagram: bytes) -> None:
        if self._handshake is None:
            return
        self._establish(self._handshake.finish(datagram))
        while self._queued:
            self._transmit(*self._queued.popleft())

    def _answer(self, initiation: bytes) -> None:
        """Answer a handshake from the server, which has rebooted or whose session has expired."""
        answered = answer(self._private_key, initiation, int.from_bytes(os.urandom(4)))
        self._establish(answered.session)
        self._send(answered.response, self.server.endpoint)

    def _establish(self, session: Session) -> None:
        self._session = session
        self._handshake = None
        self._established_at = now()
        self._unanswered_since = None

    def _transmit(self, data: bytes, port: int) -> None:
        if self._unanswered_since is None:
            self._unanswered_since = now()
        for datagram in parts.split(data) if port == LISP_PORT else [data]:
            packet = inner.datagram(self._address, self.server.control, (LISP_PORT, port), datagram)
            self.send_packet(packet)

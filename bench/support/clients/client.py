"""The control plane of one simulated client.

The chaos harness has a ``LispClient``, but a benchmark must cost a server exactly as much as an
agent does. So these messages carry sync tokens, and renewals repeat a registration byte for byte.
``wgmap.lisp.sync_token`` describes the tokens. ``Tunnel.say`` encrypts and sends a message, and
``Tunnel.hear`` decrypts a datagram.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from enum import Enum, auto
from typing import NamedTuple, TypeAlias

from wgmap.addresses import host_prefix
from wgmap.clock import now
from wgmap.lisp import codec
from wgmap.lisp.messages import (
    Eid,
    Locator,
    MapNotify,
    MapRegister,
    MapReply,
    MapRequest,
    Record,
    RequestRecord,
)
from wgmap.lisp.sync_token import (
    NOTHING_HELD,
    OF_REGISTRATION,
    SYNC_TOKEN_BYTES,
    UNKNOWN,
    SyncToken,
    marked,
)
from wgmap.protocol.nat_probe import Proof
from wgmap_agent.core.nonces import Purpose, purpose_of
from wgmap_chaos.crowd.identity import ServerEndpoint
from wgmap_chaos.crowd.members import PORT, Member
from wgmap_chaos.workloads.lisp import NONCE, TTL_MINUTES, Probe, as_authentication, message_type
from wgmap_chaos.workloads.tunnel import Tunnel

RETRY_S = 1.0
WEIGHT = 100

# Sends a datagram. Arguments: the packed source address, the datagram, and its destination.
Send: TypeAlias = Callable[[bytes, bytes, tuple[str, int]], None]
# Called when a peer has looked a member up. Arguments: the member, its packed address, the nonce
# of the lookup, and the endpoint of that peer.
OnContact: TypeAlias = Callable[[Member, bytes, int, Locator], None]


class Change(Enum):
    """The difference between a registration and the one before."""

    NONE = auto()  # a renewal, which costs no log entry
    NONCE = auto()  # a log entry, but the mapping stays the same
    WEIGHT = auto()  # a log entry and a new version of the mapping
    ADDRESS = auto()  # the same, after a probe from the new address


class Answer(NamedTuple):
    """The answer to a lookup; ``time`` is in seconds of ``wgmap.clock``."""

    time: float
    authoritative: bool


class Client:
    """A simulated agent with a control tunnel to each server. Servers are identified by name."""

    def __init__(
        self, member: Member, servers: Sequence[ServerEndpoint], send: Send, on_contact: OnContact
    ) -> None:
        self.member = member
        self.preferred = servers[member.number % len(servers)].name
        self.answers: list[Answer] = []
        self.tunnels = {
            server.name: Tunnel(member.control_key, member.control_address, server, self._transmit)
            for server in servers
        }
        self._send = send
        self._on_contact = on_contact
        # A new client knows no server's incarnation, and has no mappings to catch up on.
        self._tokens = dict.fromkeys(self.tunnels, SyncToken(UNKNOWN, NOTHING_HELD))
        self._address = member.underlay[0]
        self._weight = WEIGHT
        self._probe = Probe(member.control_address)
        self._is_proven = False  # whether the servers have stored the current address
        self._nonce = 1
        self._registration = self._encode_registration()
        self._acknowledged = asyncio.Event()

    async def register(
        self, server: str, change: Change = Change.NONCE, retry_s: float = RETRY_S
    ) -> None:
        """Send a registration, and repeat it until it is acknowledged."""
        if change is not Change.NONE:
            self._nonce += 1
        if change is Change.WEIGHT:
            self._weight = WEIGHT - 1 if self._weight == WEIGHT else WEIGHT
        if change is Change.ADDRESS:
            first, second = self.member.underlay
            self._address = second if self._address == first else first
            self._is_proven = False
        if change in (Change.WEIGHT, Change.ADDRESS):
            self._registration = self._encode_registration()
        self._acknowledged.clear()
        while not self._acknowledged.is_set():
            if self._is_proven:
                self.renew(server)
            else:  # The registration follows the answer.
                destination = self.tunnels[server].server
                self._transmit(self._probe.encode(destination.key), destination.endpoint)
            with suppress(TimeoutError):
                async with asyncio.timeout(retry_s):
                    await self._acknowledged.wait()
        if not self._is_proven:
            self._is_proven = True
            self._registration = self._encode_registration()

    def renew(self, server: str) -> None:
        """Send the current registration once."""
        data = bytearray(self._registration)
        data[NONCE] = self._nonce.to_bytes(8)
        token = self._tokens[server]._replace(since=OF_REGISTRATION)
        self.tunnels[server].send(marked(bytes(data), token))

    def look_up(self, server: str) -> None:
        """Send one lookup of the client's own address. Its answer is added to ``answers``."""
        eid = Eid(host_prefix(self.member.eid))
        rlocs = (self.member.control_address,)
        request = MapRequest(1, rlocs, (RequestRecord(eid),), eid, xtr=self._tokens[server].xtr())
        self.tunnels[server].send(codec.encode(request))

    def on_datagram(self, server: str, datagram: bytes) -> None:
        """Handle a WireGuard datagram from a server, or its answer to a probe."""
        if proof := self._probe.read(datagram):
            if not self._is_proven and proof.endpoint.address == self._address:
                self._registration = self._encode_registration(proof)
                self.renew(server)
            return
        data = self.tunnels[server].receive(datagram)
        if data is None:
            return
        token = SyncToken.decode(data[-SYNC_TOKEN_BYTES:])
        if message_type(data) == codec.TYPE_MAP_NOTIFY and token.since == OF_REGISTRATION:
            # The records are not decoded, because this process shares the cores with the servers.
            if int.from_bytes(data[NONCE]) == self._nonce:
                self._acknowledged.set()
            return
        message = codec.decode(data)
        if isinstance(message, MapReply):
            authoritative = all(record.authoritative for record in message.records)
            self.answers.append(Answer(now(), authoritative))
        elif isinstance(message, MapNotify):
            self._on_notification(server, message, data)

    def _on_notification(self, server: str, message: MapNotify, data: bytes) -> None:
        if purpose_of(message.nonce) is Purpose.CONTACT:
            locators = (locator for record in message.records for locator in record.locators)
            if peer := next(
                (locator for locator in locators if locator.address.version == 4), None
            ):
                self._on_contact(self.member, self._address.packed, message.nonce, peer)
        acknowledgement = codec.acknowledgement(data)
        if message.xtr is not None and (token := SyncToken.of(message.xtr)) is not None:
            self._tokens[server] = SyncToken(token.incarnation, token.number)
            acknowledgement = marked(acknowledgement, self._tokens[server])
        self.tunnels[server].send(acknowledgement)

    def _transmit(self, data: bytes, endpoint: tuple[str, int]) -> None:
        self._send(self._address.packed, data, endpoint)

    def _encode_registration(self, *proofs: Proof) -> bytes:
        locator = Locator(
            self._address, PORT, self.member.data_key.public, weight=self._weight, local=True
        )
        record = Record(Eid(host_prefix(self.member.eid)), (locator,), TTL_MINUTES)
        return codec.encode(
            MapRegister(0, (record,), as_authentication(proofs), xtr=SyncToken(UNKNOWN, 0).xtr())
        )

"""A simulated client, which speaks LISP to every map server through real control tunnels.

It has a key, an EID and a mapping like an agent, but no data plane: no packets go to its endpoint.
Each registration has a number that is both its nonce and its locator's port, so an answer shows
which registration it reflects. It cannot prove those endpoints, so its enrolment allows them.
"""

import asyncio
import itertools
import secrets
import socket
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import IPv6Address
from random import Random
from typing import TypeAlias

from wgmap.addresses import IPAddress, IPNetwork, control_address, host_prefix
from wgmap.clock import now
from wgmap.identifiers import DEFAULT_TENANT, TenantId
from wgmap.lisp.messages import (
    NOTIFIES,
    CodecError,
    Locator,
    MapNotify,
    MapReply,
    Record,
)
from wgmap.wg.keys import PrivateKey
from wgmap_chaos.crowd.identity import ServerEndpoint
from wgmap_chaos.history.records import Call, Op, Outcome, eid_key
from wgmap_chaos.lab.namespace import socket_in
from wgmap_chaos.lab.topology import CONTROL_PREFIX
from wgmap_chaos.workloads.lisp import LispClient, Notification
from wgmap_chaos.workloads.tunnel import Tunnel
from wgmap_cluster.responder.answers import RELAY_PRIORITY

HEDGE_S = 0.3  # after this the other servers are asked as well
RETRY_S = 1.0  # a lookup is repeated at all of them
REGISTER_S = 8.0
LOOKUP_S = 3.0
MAX_NUMBER = 65535  # a port
KEY_MARK = b"tenant"  # Its data key begins with this and the number, so that a leak shows.
Answer: TypeAlias = asyncio.Future[tuple[str, MapReply | MapNotify]]  # with the name of its server


@dataclass(frozen=True, slots=True)
class Identity:
    """The name, addresses and key of a simulated client."""

    name: str
    eid: IPAddress
    underlay: IPAddress  # the address that it registers
    key: PrivateKey = field(default_factory=PrivateKey.generate)
    tenant: TenantId = DEFAULT_TENANT

    @property
    def control(self) -> IPv6Address:
        """The client's address in the control tunnels."""
        return control_address(CONTROL_PREFIX, self.key.public)

    @property
    def prefix(self) -> IPNetwork:
        """The overlay prefix that the client may register."""
        return host_prefix(self.eid)


class SimulatedClient:
    """A simulated LISP client. Each call returns its record for the history."""

    def __init__(
        self,
        identity: Identity,
        netns: str,
        servers: Iterable[ServerEndpoint],
        rng: Random,
        on_notified: Callable[[Call], None],
        hedge_s: float = HEDGE_S,
    ) -> None:
        """Open its socket in a namespace; nothing is sent yet.

        ``on_notified`` gets notifications; ``hedge_s`` is the wait before asking a second server.
        """
        self.identity = identity
        self._rng = rng
        self._on_notified = on_notified
        self._hedge_s = hedge_s
        self._own_mark = KEY_MARK + identity.tenant.to_bytes(4)
        self._data_key = self._own_mark + secrets.token_bytes(32 - len(self._own_mark))
        self._socket = socket_in(netns, socket.AF_INET)
        self._socket.bind(("0.0.0.0", 0))
        self._tunnels: dict[tuple[str, int], Tunnel] = {}
        self._pending: dict[int, Answer] = {}
        nonces = itertools.count(NOTIFIES | rng.getrandbits(62))
        self._lisp = LispClient(identity.control, nonces, MAX_NUMBER)
        self._last_number = 0
        self.set_servers(servers)
        asyncio.get_running_loop().add_reader(self._socket, self._on_datagrams)

    def close(self) -> None:
        """Close the socket."""
        asyncio.get_running_loop().remove_reader(self._socket)
        self._socket.close()

    def set_servers(self, servers: Iterable[ServerEndpoint]) -> None:
        """Set the map servers; tunnels to unchanged servers are kept."""
        old = self._tunnels
        self._tunnels = {}
        for server in servers:
            tunnel = old.get(server.endpoint)
            if tunnel is None or tunnel.server != server:
                tunnel = Tunnel(self.identity.key, self.identity.control, server, self._send)
            self._tunnels[server.endpoint] = tunnel

    def broadcast(self, data: bytes) -> None:
        """Send a datagram through each tunnel, after a handshake where one is due."""
        for tunnel in self._tunnels.values():
            tunnel.send(data)

    # Calls

    async def register(self, prefixes: Sequence[IPNetwork] = ()) -> Call:
        """Send a Map-Register with the next sequence number, and return the call's record.

        By default it registers only the client's EID.
        """
        prefixes = prefixes or [self.identity.prefix]
        self._last_number += 1
        number = self._last_number
        assert number <= MAX_NUMBER, "a port has 16 bits"
        locator = Locator(self.identity.underlay, number, self._data_key)
        tenant = self.identity.tenant
        request = self._lisp.register(number, prefixes, [locator], tenant)
        begun = now()
        response = await self._request(number, request, REGISTER_S)
        call = Call(
            who=self.identity.name,
            op=Op.REGISTER,
            key=eid_key(self.identity.eid, tenant),
            value=number,
            begun=begun,
            outcome=Outcome.UNKNOWN,
        )
        if response is None:
            return call
        server, message = response
        fields = {"outcome": Outcome.OK, "ended": now(), "server": server}
        return call.model_copy(update={**fields, "result": message.nonce})

    async def ask(self, target: Identity, op: Op, only: str | None = None) -> Call:
        """Look up another client's EID, and return the call's record for the history.

        ``Op.REFRESH`` asks for a linearizable read. ``only`` restricts the request to one server.
        """
        nonce, request = self._lisp.lookup(
            target.eid, refresh=op is Op.REFRESH, subscribe=True, tenant=target.tenant
        )
        begun = now()
        response = await self._request(nonce, request, LOOKUP_S, only)
        key = eid_key(target.eid, target.tenant)
        call = Call(who=self.identity.name, op=op, key=key, begun=begun, outcome=Outcome.UNKNOWN)
        if response is None:
            return call
        server, message = response
        authoritative = all(record.authoritative for record in message.records)
        fields = {
            "outcome": Outcome.OK,
            "ended": now(),
            "server": server,
            "authoritative": authoritative,
            "is_foreign": any(map(self._is_foreign, message.records)),
        }
        return call.model_copy(update={**fields, "result": shown(message.records)})

    async def _request(
        self, nonce: int, data: bytes, timeout_s: float, only: str | None = None
    ) -> tuple[str, MapReply | MapNotify] | None:
        """Ask one server, then retry at all; return (server, answer), or None on timeout."""
        tunnels = [
            tunnel for tunnel in self._tunnels.values() if only in (None, tunnel.server.name)
        ]
        self._rng.shuffle(tunnels)
        pending: Answer = asyncio.get_running_loop().create_future()
        self._pending[nonce] = pending
        end = now() + timeout_s
        try:
            tunnels[0].send(data)
            pause_s = self._hedge_s
            while (remaining_s := end - now()) > 0:
                with suppress(TimeoutError):
                    async with asyncio.timeout(min(pause_s, remaining_s)):
                        return await asyncio.shield(pending)
                for tunnel in tunnels:
                    tunnel.send(data)
                pause_s = RETRY_S
        finally:
            del self._pending[nonce]
            pending.cancel()
        return None

    # Packets

    def _send(self, data: bytes, endpoint: tuple[str, int]) -> None:
        with suppress(OSError):  # the same as a packet lost in transit
            self._socket.sendto(data, endpoint)

    def _on_datagrams(self) -> None:
        for _ in range(64):
            try:
                data, source = self._socket.recvfrom(65535)
            except BlockingIOError:
                return
            except OSError:
                continue  # an ICMP error of something sent before
            tunnel = self._tunnels.get(source)
            if tunnel is not None:
                self._on_datagram(tunnel, data)

    def _on_datagram(self, tunnel: Tunnel, data: bytes) -> None:
        message = tunnel.receive(data)
        if message is not None:
            self._on_message(tunnel, message)

    def _on_message(self, tunnel: Tunnel, data: bytes) -> None:
        with suppress(CodecError):
            message = self._lisp.receive(data)
            if isinstance(message, Notification):
                tunnel.send(message.ack)
                self._record_notification(tunnel, message.records)
            elif isinstance(message, MapReply):
                self._complete(message.nonce, tunnel, message)
            elif isinstance(message, MapNotify):
                # The current registration also answers every older one.
                for number in [nonce for nonce in self._pending if nonce <= message.nonce]:
                    self._complete(number, tunnel, message)

    def _record_notification(self, tunnel: Tunnel, records: Sequence[Record]) -> None:
        time = now()
        for record in records:
            call = Call(
                who=self.identity.name,
                op=Op.NOTIFIED,
                key=eid_key(record.eid.prefix.network_address, record.eid.instance),
                outcome=Outcome.OK,
                begun=time,
                ended=time,
                server=tunnel.server.name,
                result=shown([record]),
                is_foreign=self._is_foreign(record),
            )
            self._on_notified(call)

    def _is_foreign(self, record: Record) -> bool:
        """Return whether a record has the key of another tenant's client."""
        keys = (locator.key or b"" for locator in record.locators)
        return any(key.startswith(KEY_MARK) and not key.startswith(self._own_mark) for key in keys)

    def _complete(self, nonce: int, tunnel: Tunnel, message: MapReply | MapNotify) -> None:
        pending = self._pending.get(nonce)
        if pending is not None and not pending.done():
            pending.set_result((tunnel.server.name, message))


def shown(records: Sequence[Record]) -> int:
    """Return the registration's sequence number (its locator's port) in a Map-Reply; 0 if none."""
    ports = [
        locator.port
        for record in records[:1]  # The others have no ports.
        for locator in record.locators
        if not locator.key_revoked and locator.priority != RELAY_PRIORITY
    ]
    return max(ports, default=0)

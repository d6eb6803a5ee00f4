"""What one simulated client sends to the map servers, and makes of their answers."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Address

from clients.members import PORT, Member
from wgmap.addresses import host_prefix
from wgmap.lisp import codec
from wgmap.lisp.messages import (
    CodecError,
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
from wgmap_agent.core.lookups import CONTACT
from wgmap_chaos.workloads.tunnel import ServerEndpoint, Tunnel

NONCE = 1  # of the first registration; one that is repeated is repeated to the byte
TTL_MINUTES = 60

Send = Callable[[bytes, bytes, tuple[str, int]], None]  # where from (packed), what, where to
Meet = Callable[[Member, bytes, int, Locator], None]  # a peer wants to reach a member


@dataclass
class Counts:
    """What all hosts sent and received."""

    registrations: int = 0
    registered: int = 0  # answers to registers
    lookups: int = 0
    answers: int = 0  # to lookups
    notifications: int = 0  # each is acknowledged
    keepalives: int = 0


class Host:
    """One member: its control tunnels, and what it repeats in them."""

    def __init__(
        self,
        member: Member,
        servers: Sequence[ServerEndpoint],
        send: Send,
        meet: Meet,
        counts: Counts,
    ) -> None:
        self.member, self._meet, self._counts = member, meet, counts
        self._place = member.place
        self.acknowledged = False
        self.listener: Listener | None = None  # gets answers, to the last registration only
        self._nonce = NONCE
        self._marks = {one.name: SyncToken(UNKNOWN, NOTHING_HELD) for one in servers}

        def out(data: bytes, endpoint: tuple[str, int]) -> None:
            send(self._place.packed, data, endpoint)

        self.tunnels = {
            one.endpoint: Tunnel(member.control_key, member.control, one, out) for one in servers
        }
        tunnels = list(self.tunnels.values())
        self.preferred = tunnels[member.number % len(tunnels)]  # a fleet spreads
        self.received_at = dict.fromkeys(tunnels, float("-inf"))
        self._register = codec.encode(_register(member, self._place))

    def move(self) -> None:
        """Be at the other place from now on; the next register says so."""
        self._place = next(one for one in self.member.places if one != self._place)
        self._register = codec.encode(_register(self.member, self._place))

    def change_port(self) -> None:
        """Register the other one of two neighbouring ports from now on."""
        data = bytearray(self._register)
        data[data.index(b"\0\1" + self._place.packed) - 1] ^= 1  # LCAF 7: port, AFI, address
        self._register = bytes(data)

    def register(self, tunnel: Tunnel, *, fresh: bool = False) -> None:
        """Register at a server: in the same words as before, or as a change."""
        self._counts.registrations += 1
        if fresh:
            self._nonce += 1
        mark = self._marks[tunnel.server.name]._replace(since=OF_REGISTRATION)
        data = self._register
        tunnel.say(marked(data[:4] + self._nonce.to_bytes(8) + data[12:], mark))

    def tunnel_to(self, server: str) -> Tunnel:
        """Return the tunnel to a server; raises StopIteration where there is none."""
        return next(one for one in self.tunnels.values() if one.server.name == server)

    def look_up(self, tunnel: Tunnel) -> None:
        """Look up our own prefix at a server."""
        self._counts.lookups += 1
        eid = Eid(host_prefix(self.member.eid))
        mark = self._marks[tunnel.server.name]
        request = MapRequest(1, (self.member.control,), (RequestRecord(eid),), eid, xtr=mark.xtr())
        tunnel.say(codec.encode(request))

    def keep_alive(self, tunnel: Tunnel) -> None:
        """Send WireGuard's persistent keepalive."""
        self._counts.keepalives += 1
        tunnel.keep_alive()

    def hear(self, tunnel: Tunnel, datagram: bytes, now: float) -> bool:
        """Take a datagram of a server in; True where it held a message."""
        data = tunnel.hear(datagram)
        if data is None:
            return False
        self.received_at[tunnel] = now
        mark = SyncToken.decode(data[-SYNC_TOKEN_BYTES:])
        if data[0] >> 4 == codec.TYPE_MAP_NOTIFY and mark.since == OF_REGISTRATION:
            # The records stay unread: this process shares the cores with the servers.
            self._counts.registered += 1
            if int.from_bytes(data[4:12]) == self._nonce:
                self.acknowledged = True
                self._tell(tunnel, MapNotify(self._nonce, ()))
            return True
        try:
            message = codec.decode(data)
        except CodecError:
            return False
        if isinstance(message, MapReply):
            self._counts.answers += 1
            self._tell(tunnel, message)
        elif isinstance(message, MapNotify):
            self._notified(tunnel, message, data)
        return True

    def _notified(self, tunnel: Tunnel, message: MapNotify, data: bytes) -> None:
        mark = None if message.xtr is None else SyncToken.of(message.xtr)
        self._counts.notifications += 1
        if message.nonce >> 62 == CONTACT:
            locators = (one for record in message.records for one in record.locators)
            if peer := next((one for one in locators if one.address.version == 4), None):
                self._meet(self.member, self._place.packed, message.nonce, peer)
        name = tunnel.server.name
        ack = codec.acknowledgement(data)
        if mark is not None:
            self._marks[name] = SyncToken(mark.incarnation, mark.number)
            ack = marked(ack, self._marks[name])
        tunnel.say(ack)

    def _tell(self, tunnel: Tunnel, message: MapReply | MapNotify) -> None:
        if self.listener is not None:
            self.listener(self, tunnel, message)


Listener = Callable[[Host, Tunnel, MapReply | MapNotify], None]


def _register(member: Member, place: IPv4Address) -> MapRegister:
    locator = Locator(place, PORT, member.data_key.public, local=True)
    record = Record(Eid(host_prefix(member.eid)), (locator,), TTL_MINUTES)
    return MapRegister(NONCE, (record,), xtr=SyncToken(UNKNOWN, 0).xtr())

"""Answers DNS queries of peers about the peers of their instance (``wgmap.protocol.dns``).

The addresses are the enrolled ones, whether a peer is registered or not: one that is away still
exists.

Messages (RFC 1035, section 4.1) are read and written here: a DNS library takes as long for one as
twenty lookups take, and those would wait for it.
"""

import socket
import struct
from collections import Counter
from typing import NamedTuple

from dns.flags import AA, QR, RD
from dns.rcode import NOERROR, NXDOMAIN
from dns.rdataclass import IN
from dns.rdatatype import AAAA, OPT, PTR, A

from wgmap.clock import now
from wgmap.net.udp import SocketAddress, UdpEndpoint
from wgmap.protocol.dns import DOMAIN, MAX_ADDRESSES, MAX_BYTES
from wgmap_cluster.responder.follower import Follower
from wgmap_cluster.responder.limits import Budget, packets
from wgmap_cluster.state.prefixes import host, is_host
from wgmap_cluster.state.rows import Peer

TTL_S = 30  # of an answer: then a revoked or renamed peer has lost its name everywhere
A_TURN = 1  # queries that are answered before lookups get their turn
PRICE = 10  # of a query, in lookups (``limits``): each takes a turn of the event loop
MAX_LABEL_BYTES = 63  # RFC 1035, section 2.3.4; a pointer begins with a higher number
MAX_NAME_BYTES = 255
_SIZES: dict[int, int] = {A: 4, AAAA: 16}  # bytes of an address
_DOMAIN = DOMAIN.labels[0]
_HEADER = struct.Struct("!6H")  # ID, flags, and the number of entries in each section
_TYPE_AND_CLASS = struct.Struct("!HH")
_RECORD = struct.Struct("!HHHIH")  # name, type, class, TTL, length of the data
_NAME_OF_QUESTION = 0xC000 | _HEADER.size  # a pointer (section 4.1.4)
_OPCODE = 0x7800  # 0 is a query
_COPIED_FLAGS = int(RD)
_ANSWER_FLAGS = int(QR | AA)
_NO_QUERY_FLAGS = int(QR) | _OPCODE
_EDNS = struct.pack("!xHHIH", OPT, MAX_BYTES, 0, 0)  # without options (RFC 6891, section 6.1.2)


class Query(NamedTuple):
    """A query for one name (RFC 9619)."""

    id: int
    flags: int
    question: bytes  # the section as it came: the answer repeats it
    labels: list[bytes]  # in lower case, without the root
    kind: int
    has_edns: bool


def read(data: bytes) -> Query:
    """Read the header and the question; raises ValueError.

    At most 271 bytes are looked at. The rest may be padding: ``wgmap-agent doctor`` tests the MTU
    with it.
    """
    if len(data) <= _HEADER.size:
        raise ValueError("too short")
    number, flags, questions, _, _, additional = _HEADER.unpack_from(data)
    if questions != 1 or flags & _NO_QUERY_FLAGS:
        raise ValueError("not a query for one name")
    name = data[_HEADER.size : _HEADER.size + MAX_NAME_BYTES].lower()  # lengths are no letters
    labels = []
    at = 0
    while at < len(name) and 0 < name[at] <= MAX_LABEL_BYTES:
        start = at + 1
        at = start + name[at]
        labels.append(name[start:at])
    name_end = _HEADER.size + at + 1
    end = name_end + _TYPE_AND_CLASS.size
    if name[at : at + 1] != b"\0" or end > len(data):
        raise ValueError("the question is incomplete, too long or compressed")
    kind, _ = _TYPE_AND_CLASS.unpack_from(data, name_end)
    return Query(number, flags, data[_HEADER.size : end], labels, kind, has_edns=additional > 0)


def write(query: Query, rcode: int, values: list[bytes]) -> bytes:
    """Write the answer to a query, with one record of the type asked for each value."""
    flags = _ANSWER_FLAGS | query.flags & _COPIED_FLAGS | rcode
    parts = [_HEADER.pack(query.id, flags, 1, len(values), 0, query.has_edns), query.question]
    for value in values:
        parts += _RECORD.pack(_NAME_OF_QUESTION, query.kind, IN, TTL_S, len(value)), value
    if query.has_edns:
        parts.append(_EDNS)
    return b"".join(parts)


class DnsServer:
    """Answers on one socket, which belongs to the control interface."""

    def __init__(
        self, udp: socket.socket, follower: Follower, counters: Counter[str], budget: Budget
    ) -> None:
        """Take over a non-blocking socket."""
        self._follower, self._counters = follower, counters
        self._budget = budget
        self._udp = UdpEndpoint(udp, self._received, A_TURN)
        self.start = self._udp.start

    def _received(self, data: bytes, source: SocketAddress) -> None:
        answer = self.answer(data, source[0], now())
        if answer is not None:
            self._udp.send(answer, source)

    def answer(self, data: bytes, source: str, now: float) -> bytes | None:
        """Answer a query from a control address; None: it is no peer's, no query or too many."""
        asker = self._follower.tables.peer_at(source)
        if asker is None:
            self._counters["rejected.unknown_source"] += 1
        elif not self._budget.requests.allows(asker.number, now, PRICE * packets(len(data))):
            self._counters["rejected.names_limited"] += 1
        else:
            try:
                reply = self._reply(asker, read(data))
            except ValueError:
                self._counters["rejected.malformed"] += 1
            else:
                self._counters["names.received"] += 1
                return reply
        return None

    def _reply(self, asker: Peer, query: Query) -> bytes:
        """Write the answer; raises ValueError for a name that is neither ours nor an address."""
        tables = self._follower.tables
        if query.labels == [_DOMAIN]:
            return write(query, NOERROR, [])
        if query.labels[-1:] == [_DOMAIN]:
            peer = tables.named(_peer_name(query.labels[:-1]), asker.instance)
            values = _addresses(peer, query.kind) if peer else []
        else:
            place, owner = tables.owner((asker.instance, host(_reverse_address(query.labels))))
            peer = tables.peers.get(owner) if is_host(place[1]) else None
            values = [_domain_name(peer)] if peer and query.kind == PTR else []
        return write(query, NOERROR if peer else NXDOMAIN, values)


def _peer_name(labels: list[bytes]) -> str:
    """Return the name of a peer that labels stand for; "" if a label contains a dot."""
    name = b".".join(labels)
    return name.decode("ascii", "replace") if name.count(b".") < len(labels) else ""


def _domain_name(peer: Peer) -> bytes:
    """Encode a peer's name in our domain; raises ValueError if DNS cannot express it."""
    labels = [*peer.name.encode().split(b"."), _DOMAIN]
    if not all(0 < len(label) <= MAX_LABEL_BYTES for label in labels):
        raise ValueError("a label is empty or too long")
    return b"".join(bytes((len(label),)) + label for label in labels) + b"\0"


def _reverse_address(labels: list[bytes]) -> bytes:
    """Return the address of a reverse name (RFC 1035, 3.5; RFC 3596, 2.5); raises ValueError."""
    digits = labels[:-2][::-1]
    if labels[-2:] == [b"in-addr", b"arpa"] and len(digits) == 4:
        if all(map(bytes.isdigit, digits)):
            return bytes(map(int, digits))
    elif labels[-2:] == [b"ip6", b"arpa"] and len(digits) == 32:
        text = b"".join(digits)
        if len(text) == len(digits) and text.isalnum():
            return bytes.fromhex(text.decode())
    raise ValueError("not the name of an address")


def _addresses(peer: Peer, kind: int) -> list[bytes]:
    """Return a peer's host addresses for a record type."""
    size = _SIZES.get(kind)
    own = [
        prefix[1:] for prefix in peer.spec.prefixes if len(prefix) - 1 == size and is_host(prefix)
    ]
    return own[:MAX_ADDRESSES]

"""Answers DNS queries of peers about the peers of their instance (``wgmap.names``).

The addresses are the enrolled ones, whether a peer is registered or not: one that is away still
exists.
"""

import ipaddress
import socket
from collections import Counter
from collections.abc import Iterator

import dns.message
import dns.reversename
import dns.rrset
from dns.exception import DNSException
from dns.flags import AA
from dns.name import Name
from dns.rcode import NXDOMAIN
from dns.rdataclass import IN
from dns.rdatatype import AAAA, PTR, A, RdataType

from wgmap.clock import now
from wgmap.names import DOMAIN, MAX_ADDRESSES, read_query
from wgmap.udp import SocketAddress, UdpEndpoint
from wgmap_cluster.rate_limit import Limit
from wgmap_cluster.responder.follower import Follower
from wgmap_cluster.state.prefixes import host, is_host
from wgmap_cluster.state.rows import Peer

TTL_S = 30  # of an answer: then a revoked or renamed peer has lost its name everywhere
A_TURN = 1  # queries that are answered before lookups get their turn: each takes 0.4 ms
PER_PEER = 100.0, 200  # queries a second, and at once
_SIZES = {A: 4, AAAA: 16}  # bytes of an address


class Names:
    """Answers on one socket, which belongs to the control interface."""

    def __init__(self, udp: socket.socket, follower: Follower, counters: Counter[str]) -> None:
        """Take over a non-blocking socket."""
        self._follower, self._counters = follower, counters
        self._limit = Limit(*PER_PEER)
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
        elif not self._limit.allows(asker.number, now):
            self._counters["rejected.names_limited"] += 1
        else:
            try:
                reply = self._reply(asker, read_query(data))
                self._counters["names.received"] += 1
                return reply.to_wire()
            except (DNSException, ValueError):
                self._counters["rejected.malformed"] += 1
        return None

    def _reply(self, asker: Peer, query: dns.message.Message) -> dns.message.Message:
        """Write the answer; raises DNSException and ValueError."""
        reply = dns.message.make_response(query)
        [asked] = query.question
        peer, name = self._find(asker, asked.name), asked.name
        reply.flags |= AA
        if peer is None and name != DOMAIN:
            reply.set_rcode(NXDOMAIN)
        elif peer is not None and (found := list(_values(peer, name, asked.rdtype))):
            reply.answer = [dns.rrset.from_text_list(name, TTL_S, IN, asked.rdtype, found)]
        return reply

    def _find(self, asker: Peer, name: Name) -> Peer | None:
        """Return whose name, or whose address in the form of a name, this is; DNSException."""
        tables, instance = self._follower.tables, asker.instance
        if name.is_subdomain(DOMAIN):
            return tables.named(name.relativize(DOMAIN).to_text(), instance)
        address = ipaddress.ip_address(dns.reversename.to_address(name)).packed
        place, owner = tables.owner((instance, host(address)))
        return tables.peers.get(owner) if is_host(place[1]) else None


def _values(peer: Peer, name: Name, kind: RdataType) -> Iterator[str]:
    """Yield what a name has of a kind, as text."""
    if not name.is_subdomain(DOMAIN):
        if kind == PTR:
            yield f"{peer.name}.{DOMAIN}"
        return
    size = _SIZES.get(kind)
    own = [one[1:] for one in peer.prefixes if len(one) - 1 == size and is_host(one)]
    yield from (str(ipaddress.ip_address(one)) for one in own[:MAX_ADDRESSES])

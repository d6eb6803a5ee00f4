"""Tells which of the hosts that have not confirmed a revocation can be reached.

The responders know these hosts (``responder.unconfirmed``), but only the replica sees WireGuard's
packets. A host whose agent has stopped goes on sending keepalives, and keeps its tunnels. It counts
as offline after a while, so its packets are tracked here.
"""

from operator import attrgetter

from msgspec.structs import replace

from wgmap.identifiers import DEFAULT_TENANT, TenantId
from wgmap_cluster.replica.recent_peers import RecentPeers
from wgmap_cluster.runtime.rate_limit import round_robin
from wgmap_cluster.state.machine import Machine
from wgmap_cluster.state.peer_set import PeerSet
from wgmap_cluster.stream.messages import UnconfirmedHost, UnconfirmedReply

MAX_IN_REPLY = 1000  # hosts; each takes up to 20 bytes of MAX_ASK_BYTES
MAX_IN_NOTE = 8  # likewise, of MAX_NOTE_BYTES


class Reachability:
    """Knows whether a host is online, or at least sends packets to this server."""

    def __init__(self, machine: Machine, offline_after_s: float) -> None:
        self._machine = machine
        self._heard = RecentPeers(offline_after_s)  # only hosts that count as offline

    def on_packets(self, now: float, hosts: PeerSet) -> None:
        """Record the hosts that have just sent packets, and forget those silent for too long."""
        self._heard.add(now, hosts - self._machine.state.online)
        self._heard.expire(now)

    def mark(self, reply: UnconfirmedReply) -> UnconfirmedReply:
        """Return a reply for another server, with the hosts that can be reached marked, first."""
        hosts = sorted(self._marked(reply), key=attrgetter("is_reachable"), reverse=True)
        return replace(reply, hosts=tuple(hosts[:MAX_IN_REPLY]))

    def for_note(self, reply: UnconfirmedReply) -> tuple[UnconfirmedHost, ...]:
        """Return a few hosts that can be reached, from as many tenants as possible."""
        reachable = [each for each in self._marked(reply) if each.is_reachable]
        return tuple(round_robin(reachable, self._tenant_of)[:MAX_IN_NOTE])

    def _marked(self, reply: UnconfirmedReply) -> list[UnconfirmedHost]:
        reachable = self._heard.peers | self._machine.state.online
        return [replace(each, is_reachable=each.host in reachable) for each in reply.hosts]

    def _tenant_of(self, entry: UnconfirmedHost) -> TenantId:
        peer = self._machine.state.peers.get(entry.host)
        return peer.tenant if peer else DEFAULT_TENANT

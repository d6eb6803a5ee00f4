"""Tells conntrack the direction of TCP connections that are older than the ACL filter (ADR 34).

A host without a policy tracks nothing, but it has its sockets. A connection is the host's own if
its local port is an ephemeral one on which nothing listens. The peer's port and segments have no
say, since a hostile peer chooses them. Start reading at ``adopt``.
"""

from collections.abc import Collection, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from wgmap.addresses import IPNetwork
from wgmap.daemon.log import Logger
from wgmap.net import conntrack, socket_tables, sysctl
from wgmap.net.conntrack import Connection
from wgmap.net.errors import NetworkError
from wgmap.net.socket_tables import TcpState
from wgmap_agent.core.prefixes import is_within

# The conntrack label of a TCP connection that counts as the peer's as its initiator is unknown.
MIDWAY = 122
# Entries that we make count for no peer's share, so a peer with many sockets could fill the table.
# The filter picks further connections up at their next segment.
MAX_ACCEPTED = 4_096

log = Logger("agent")


def adopt(overlay: Collection[IPNetwork], pools: Collection[IPNetwork]) -> None:
    """Create conntrack entries for this host's overlay sockets. A failure is only logged.

    Entries that began with a handshake stay. Those that conntrack has picked up are deleted, also
    for forwarded connections: a peer may have chosen their direction. A gateway's ``pools`` are
    left to ``forget_for_devices``.
    """
    with _logged_failure():
        conntrack.delete_picked_up(
            lambda each: _ends_in(each, overlay) > 0 and _ends_in(each, pools) == 0
        )
        opened, accepted, services = _read_sockets(overlay)
        # Under a former policy, a client of ours may have used the port on which a service now is.
        conntrack.delete_opened(
            Connection(near, far) for far, near in accepted if near.port in services
        )
        conntrack.add_established(opened)
        conntrack.add_established(accepted[:MAX_ACCEPTED], label=MIDWAY)


def forget_for_devices(overlay: Collection[IPNetwork], pools: Collection[IPNetwork]) -> None:
    """Delete the conntrack entries of devices' overlay connections that were picked up midstream.

    They arise at a failover. The gateway's new ACL filter then sees these connections afresh.
    Connections to the Internet stay, or they would lose their NAT. A failure is only logged.
    """
    with _logged_failure():
        conntrack.delete_picked_up(
            lambda each: _ends_in(each, overlay) == 2 and _ends_in(each, pools) > 0
        )


class _Sockets(NamedTuple):
    opened: list[Connection]  # by this host
    accepted: list[Connection]  # all others, with the peer as their client
    services: set[int]  # the ports on which something listens


def _read_sockets(overlay: Collection[IPNetwork]) -> _Sockets:
    low, high = map(int, sysctl.read("net", "ipv4", "ip_local_port_range").split())
    sockets = list(socket_tables.read_tcp())
    services = {each.near.port for each in sockets if each.state is TcpState.LISTEN}
    opened = []
    accepted = []
    for near, far, state in sockets:
        if state is TcpState.LISTEN or _ends_in(Connection(near, far), overlay) < 2:
            continue
        if low <= near.port <= high and near.port not in services:
            opened.append(Connection(near, far))
        else:
            accepted.append(Connection(far, near))
    return _Sockets(opened, accepted, services)


def _ends_in(connection: Connection, networks: Collection[IPNetwork]) -> int:
    return sum(is_within(end.address, networks) for end in connection)


@contextmanager
def _logged_failure() -> Iterator[None]:
    try:
        yield
    except NetworkError as error:
        log.warning("connections from before the policy may be reset, or outlast it", reason=error)

"""Keeps each server's configured endpoints and observed address current in the server table.

Each value has one writer: a server writes its own endpoints, and one other server the source
address from which it sees that server's packets.
"""

from collections.abc import Iterator, Mapping

from wgmap_cluster.config import ServerConfig
from wgmap_cluster.membership.endpoints import own_endpoints
from wgmap_cluster.state.commands import Origin, SetEndpoints, SetObserved
from wgmap_cluster.state.rows import Server


def endpoints_change(
    config: ServerConfig, mesh_key: bytes, servers: Mapping[str, Server], origin: Origin
) -> SetEndpoints | None:
    """Return the command that copies this server's configured endpoints to its row, if needed."""
    row = servers.get(config.server.name)
    if row is None or row.mesh_key != mesh_key:
        return None
    endpoints = own_endpoints(config) or row.endpoints
    if (endpoints, config.mesh_port) == (row.endpoints, row.mesh_port):
        return None
    return SetEndpoints(row.name, row.mesh_key, endpoints, config.mesh_port, origin)


def observed_changes(
    own_name: str, leader: str, servers: Mapping[str, Server], observations: Mapping[str, bytes]
) -> Iterator[SetObserved]:
    """Yield the commands that record the source addresses from which other servers are seen.

    Two servers may see a third at different addresses, and must not overwrite each other forever.
    So the leader reports on its followers, and the live follower with the first name on the leader.
    """
    first_follower = min({own_name, *observations} - {leader}, default=None)
    for name, address in observations.items():
        row = servers.get(name)
        witness = first_follower if name == leader else leader
        if witness == own_name and row is not None and row.observed != address:
            yield SetObserved(name, row.mesh_key, address)

"""Finds the peers and map servers that use a public key.

A restore admits each peer anew. If a server could join with a key that a peer may not share with a
server, the cluster's backups would be refused on that server. So all rules ask ``owners_of_key``.
"""

from collections.abc import Iterator

from wgmap_cluster.state.rows import Peer, Server
from wgmap_cluster.state.state import State


def owners_of_key(state: State, key: bytes) -> Iterator[Peer | Server]:
    """Yield the peers with this control, device or gateway key, and then the servers with it.

    Data keys do not count, because a host may register any key as its data key.
    """
    for index in (state.keys, state.groups.device_keys, state.groups.gateway_keys):
        if key in index:
            yield state.peers[index[key]]
    for server in state.servers.values():
        if key in {server.control_key, server.mesh_key}:
            yield server

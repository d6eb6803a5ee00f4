"""Builds the first command of a new cluster from the ``[bootstrap]`` section."""

from wgmap.addresses import Endpoint, IPAddress, prefix_to_bytes
from wgmap_cluster.config import MESH_PORT, BootstrapServer, ServerConfig
from wgmap_cluster.state.commands import Bootstrap, Origin
from wgmap_cluster.state.rows import Server, ServerEndpoint


def bootstrap_command(config: ServerConfig, cluster_id: bytes, origin: Origin) -> Bootstrap:
    """Return the Bootstrap command. Every initial server may propose it, and the first one wins."""
    return Bootstrap(
        cluster_id=cluster_id,
        control_prefix=prefix_to_bytes(config.control.prefix),
        overlay=tuple(prefix_to_bytes(prefix) for prefix in config.overlay.prefixes),
        servers=tuple(server_row(config, server) for server in config.bootstrap.server),
        origin=origin,
    )


def server_row(config: ServerConfig, server: BootstrapServer) -> Server:
    """Return the row for a bootstrap entry. Missing ports default to this server's."""
    first = _endpoint_row(server.endpoint, config.control.port)
    others = (_endpoint_row(other, config.control.port) for other in server.other_endpoints)
    return Server(
        name=server.name,
        mesh_key=bytes(server.mesh_key),
        control_key=bytes(server.control_key),
        endpoints=(first, *others),
        mesh_port=config.mesh.port if config.mesh is not None else MESH_PORT,
        mesh_address=server.mesh_address.packed,
        control_address=server.control_address.packed,
    )


def _endpoint_row(endpoint: Endpoint | IPAddress, default_port: int) -> ServerEndpoint:
    if isinstance(endpoint, Endpoint):
        return ServerEndpoint(str(endpoint.address), endpoint.port)
    return ServerEndpoint(str(endpoint), default_port)

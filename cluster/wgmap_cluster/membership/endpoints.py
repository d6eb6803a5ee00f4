"""The endpoints of a map server: first the configured ones, and last its observed address."""

from ipaddress import ip_address

from wgmap.addresses import HostPort
from wgmap.protocol.joining import InvitedServer
from wgmap_cluster.config import ServerConfig
from wgmap_cluster.state.rows import Server, ServerEndpoint


def own_endpoints(config: ServerConfig) -> tuple[ServerEndpoint, ...]:
    """Return the setting ``server.endpoints`` in the form of a server's row; empty if unset."""
    given = (
        endpoint.with_default_port(config.control.port) for endpoint in config.server.endpoints
    )
    return tuple(ServerEndpoint(*endpoint) for endpoint in dict.fromkeys(given))


def given_endpoints(server: Server) -> list[HostPort]:
    """Return the endpoints of a server's control interface that the operator gave it."""
    return [HostPort(endpoint.host, endpoint.port) for endpoint in server.endpoints]


def control_endpoints(server: Server) -> list[HostPort]:
    """Return the endpoints of a server's control interface, in the order that hosts try them."""
    endpoints = given_endpoints(server)
    if server.observed:
        endpoints.append(HostPort(str(ip_address(server.observed)), endpoints[0].port))
    return list(dict.fromkeys(endpoints))


def invited_server(server: Server) -> InvitedServer:
    """Return a server's key, endpoints and interface ID, with which a host can connect to it.

    They go into invitations, and into the answers to hosts that search for their servers.
    """
    interface_id = int.from_bytes(server.control_address[8:])
    return InvitedServer(server.control_key, tuple(control_endpoints(server)), interface_id)

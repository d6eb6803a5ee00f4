"""The endpoints of map servers in tests, which are addresses unless a test is about names."""

from wgmap.addresses import Endpoint, expand
from wgmap_agent.core.types import ServerInfo


def first_endpoint(server: ServerInfo) -> Endpoint:
    """Return the first endpoint of a server that is an address."""
    return expand(server.endpoints, {})[0]

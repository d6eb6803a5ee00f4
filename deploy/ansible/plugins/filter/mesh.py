"""A filter that says where the map servers of an inventory have their mesh interfaces."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

DOCUMENTATION = """
name: mesh_peers
short_description: Return the section mesh.peers of a map server's configuration
description:
  - Combines the first endpoint of each server with the port of its mesh.
positional: hostvars
options:
  _input:
    description: The other servers, by their names in the inventory.
    type: list
    elements: str
    required: true
  hostvars:
    description: Ansible's variable of that name.
    type: dict
    required: true
"""

EXAMPLES = """
peers: "{{ groups.map_servers | wgmap.rollout.mesh_peers(hostvars) }}"
"""

RETURN = """
_value:
  description: HOST:PORT by the name of each server in the cluster.
  type: dict
"""

MESH_PORT = 51821


def mesh_peers(hosts: Iterable[str], hostvars: Mapping[str, Mapping[str, Any]]) -> dict[str, str]:
    """Return the mesh endpoint of each server by its name.

    ``hostvars`` lacks the defaults of roles, so this repeats those of the role map_server.
    """
    peers = {}
    for host in hosts:
        variables = hostvars[host]
        endpoints = variables.get("map_server_endpoints") or [variables.get("ansible_host", host)]
        port = variables.get("map_server_mesh_port", MESH_PORT)
        peers[variables.get("map_server_name", host)] = f"{_without_port(endpoints[0])}:{port}"
    return peers


def _without_port(endpoint: str) -> str:
    """Return the host of HOST[:PORT], with an IPv6 address in brackets."""
    if endpoint.startswith("["):
        return endpoint.partition("]")[0] + "]"
    return f"[{endpoint}]" if endpoint.count(":") > 1 else endpoint.partition(":")[0]


class FilterModule:
    """The entry point through which Ansible finds the filters."""

    def filters(self) -> dict[str, Any]:
        """Return the filters by name."""
        return {"mesh_peers": mesh_peers}

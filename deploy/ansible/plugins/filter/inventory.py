"""Filters that derive the addresses, URLs and certificates of an inventory's machines.

``hostvars`` lacks the defaults of roles, so the constants here repeat them.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from cryptography import x509

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    HostVars = Mapping[str, Mapping[str, Any]]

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
API_LISTEN = "0.0.0.0:8443"
ANY_ADDRESS = ("0.0.0.0", "[::]")
CERTIFICATE = r"-----BEGIN CERTIFICATE-----\n[A-Za-z0-9+/=\n]+-----END CERTIFICATE-----"


def mesh_peers(hosts: Iterable[str], hostvars: HostVars) -> dict[str, str]:
    """Return the mesh endpoint of each server by its name."""
    peers = {}
    for host, variables in _remaining(hosts, hostvars).items():
        port = variables.get("map_server_mesh_port", MESH_PORT)
        peers[variables.get("map_server_name", host)] = f"{_first_host(host, variables)}:{port}"
    return peers


def api_urls(hosts: Iterable[str], hostvars: HostVars) -> list[str]:
    """Return the URLs of those servers that serve the API."""
    urls = []
    for host, variables in _remaining(hosts, hostvars).items():
        if admin := variables.get("map_server_admin", {"listen": API_LISTEN}):
            address, _, port = admin.get("listen", API_LISTEN).rpartition(":")
            address = _first_host(host, variables) if address in ANY_ADDRESS else address
            urls.append(f"https://{address}:{port}")
    return urls


def addresses(hosts: Iterable[str], hostvars: HostVars) -> list[str]:
    """Return the source addresses or DNS names of these machines, for firewall rules."""
    return [
        address
        for host, variables in _remaining(hosts, hostvars).items()
        for address in variables.get("common_addresses") or [variables.get("ansible_host", host)]
    ]


def members(hosts: Iterable[str], hostvars: HostVars, tenant: str, group: str) -> list[str]:
    """Return the inventory hosts that are members of one tenant's failover group."""
    return [
        host
        for host in hosts
        if hostvars[host].get("agent_tenant", "default") == tenant
        and hostvars[host].get("agent_group", "").lower() == group.lower()
    ]


def certificates(survey: Iterable[Mapping[str, Any]], hostvars: HostVars, former: list[str]) -> str:
    """Return the text of api.crt, with one certificate for each server, below its name.

    ``survey`` has the results of the module ``machine``, from a loop over the servers. A server
    that has not told its certificate keeps that of the last text in ``former`` that has one.
    """
    known = dict(re.findall(rf"^# (\S+)\n({CERTIFICATE})", "\n".join(former), re.MULTILINE))
    servers = {result["item"]: result.get("server", {}) for result in survey}
    text = ""
    for host, variables in _remaining(servers, hostvars).items():
        server = servers[host]
        name = server.get("settings", {}).get("server", {}).get("name")
        # An empty machine, or that of another server, must not get the gateways' tokens.
        is_trusted = server.get("is_member") and name == str(variables.get("map_server_name", host))
        told = server.get("certificate") if is_trusted else ""
        found = re.search(CERTIFICATE, told or known.get(host, ""))
        if found:
            text += f"# {host}\n{found[0]}\n"
    return text


def are_self_signed(text: str) -> bool:
    """Return whether a client can trust each of these certificates without its issuer."""
    found = (x509.load_pem_x509_certificate(pem.encode()) for pem in re.findall(CERTIFICATE, text))
    return all(certificate.issuer == certificate.subject for certificate in found)


def listen_port(listen: str) -> int:
    """Return the port of ADDRESS:PORT, or 0 for the path of a socket or an empty string."""
    found = re.fullmatch(r"[^/]*:(\d+)", listen)
    return int(found[1]) if found else 0


def _remaining(hosts: Iterable[str], hostvars: HostVars) -> HostVars:
    """Return the hosts' variables by name, without the server that this run has removed."""
    return {
        host: hostvars[host] for host in hosts if not hostvars[host].get("map_server_is_removed")
    }


def _first_host(host: str, variables: Mapping[str, Any]) -> str:
    """Return a server's first endpoint without its port, with an IPv6 address in brackets."""
    endpoint = (variables.get("map_server_endpoints") or [variables.get("ansible_host", host)])[0]
    if endpoint.startswith("["):
        return endpoint.partition("]")[0] + "]"
    return f"[{endpoint}]" if endpoint.count(":") > 1 else endpoint.partition(":")[0]


class FilterModule:
    """The entry point through which Ansible finds the filters."""

    def filters(self) -> dict[str, Any]:
        """Return the filters by name."""
        return {
            "mesh_peers": mesh_peers,
            "api_urls": api_urls,
            "addresses": addresses,
            "members": members,
            "certificates": certificates,
            "are_self_signed": are_self_signed,
            "listen_port": listen_port,
        }

"""Filters for groups: their comparison with the inventory, their prefixes, and the gateway key."""

from __future__ import annotations

import base64
import ipaddress
import json
import os
from typing import Any

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

DOCUMENTATION = """
name: group_changes
short_description: Say what must be done so that the cluster has the groups of the inventory
description:
  - Compares the groups that agents name with those of the cluster. It removes none.
options:
  _input:
    description: The agents, each with C(name), C(tenant) and C(group).
    type: list
    elements: dict
    required: true
  known:
    description: C(groups) of the module C(tenants).
    type: str
    required: true
"""

EXAMPLES = """
todo: "{{ agents | wgmap.rollout.group_changes(listed.groups) }}"
"""

RETURN = """
_value:
  description:
    - C(commands) lists the arguments of C(wgmap group) for each group that is missing or differs,
      C(stopped) has a sentence by TENANT/NAME of each member of a group that must not be changed,
      and C(refused) one for each contradiction in the inventory.
  type: dict
"""

KEY_BYTES = 32


def group_changes(agents: list[dict[str, Any]], known: str) -> dict[str, Any]:
    """Return the commands that add or change groups, and the reasons for refusing others.

    ``known`` is JSON as of ``wgmap --json group list``.
    """
    wanted: dict[tuple[str, str], dict[str, Any]] = {}  # by tenant and name
    refused = []
    for agent in agents:
        group = agent["group"]
        if not group["name"]:
            continue
        first = wanted.setdefault((agent["tenant"], group["name"].lower()), group)
        if differing := [setting for setting in group if group[setting] != first[setting]]:
            reason = f"another member of {group['name']} has another value for its {differing[0]}"
            refused.append(f"{agent['name']}: agent_group: {reason}")
    present = {(row["tenant"], row["name"].lower()): row for row in json.loads(known)}
    commands = []
    stopped = {}
    for (tenant, name), group in wanted.items():
        row = present.get((tenant, name))
        if reason := _refusal(group, row):
            stopped |= {
                f"{tenant}/{agent['name']}": f"group {group['name']}: {reason}"
                for agent in agents
                if (agent["tenant"], agent["group"]["name"].lower()) == (tenant, name)
            }
        elif options := _options(group, row or _ABSENT):
            action = ["set", "--yes"] if row else ["add"]
            if row:
                options.append(f"--if-match={int(row['revision'])}")
            commands.append([*action, group["name"], "--tenant", tenant, *options])
    return {"commands": commands, "stopped": stopped, "refused": refused}


_ABSENT = {
    "prefixes": [],
    "address": None,
    "gateway_key": None,
    "port": 0,
    "exit": False,
    "tags": [],
}


def _refusal(group: dict[str, Any], row: dict[str, Any] | None) -> str:
    if row is None:
        return ""
    if row["state"] == "revoked":
        return "was revoked; to enrol it anew, run wgmap peer delete"
    if row["devices"] and group["key"] != row["gateway_key"]:
        return (
            f"its {row['devices']} devices know the key {row['gateway_key']}, which is not that of"
            " agent_group_key_file; restore the file, or cut them off with wgmap group set"
            " --gateway-key"
        )
    return ""


def _options(group: dict[str, Any], row: dict[str, Any]) -> list[str]:
    """Return the options of ``wgmap group`` that make a group match the inventory."""
    options = []
    # The cluster adds the gateway's own addresses to the prefixes.
    own = resolvers(group["prefixes"]) if group["key"] else []
    if _networks([*group["prefixes"], *own]) != _networks(row["prefixes"]):
        options += [f"--prefix={prefix}" for prefix in group["prefixes"]]
    address = str(ipaddress.ip_address(group["address"])) if group["address"] else None
    if address != row["address"]:
        options.append(f"--address={address}" if address else "--no-address")
    key = group["key"] or None
    if key != row["gateway_key"]:
        options.append(f"--gateway-key={key}" if key else "--no-gateway-key")
    if int(group["port"]) != row["port"]:
        options.append(f"--port={group['port']}")
    if group["exit"] != row["exit"]:
        options.append("--exit" if group["exit"] else "--no-exit")
    if set(group["tags"]) != set(row["tags"]):
        options += [f"--tag={tag}" for tag in group["tags"]] or ["--no-tags"]
    return options


def _networks(prefixes: list[str]) -> set[Any]:
    return {ipaddress.ip_network(prefix) for prefix in prefixes}


def _pools(prefixes: list[str]) -> list[Any]:
    """Return a gateway's device pools: the widest, then lowest, network of each family."""
    pools: dict[int, Any] = {}
    for network in sorted(_networks(prefixes), key=lambda net: (net.prefixlen, int(net[0]))):
        if network.num_addresses > 1:
            pools.setdefault(network.version, network)
    return [pools[version] for version in sorted(pools)]


def resolvers(prefixes: list[str]) -> list[str]:
    """Return a gateway's overlay addresses, which its devices use as DNS servers."""
    return [str(pool[1]) for pool in _pools(prefixes)]


def offered_routes(prefixes: list[str], has_devices: bool = False) -> list[str]:  # from Jinja
    """Return the routes that a member must offer for a group's prefixes: all but device pools."""
    pools = _pools(prefixes) if has_devices else []
    networks = map(ipaddress.ip_network, prefixes)
    return [
        str(network) for network in networks if network.num_addresses > 1 and network not in pools
    ]


def network_versions(prefixes: list[str]) -> list[int]:
    """Return the IP versions of the prefixes that are networks rather than host routes."""
    networks = map(ipaddress.ip_network, prefixes)
    return sorted({network.version for network in networks if network.num_addresses > 1})


def known_key(listed: str, owner: dict[str, Any]) -> str:
    """Return the public key that the cluster has for a gateway, or an empty string.

    ``listed`` is JSON as of ``wgmap --json group list`` or ``gateway list``. ``owner`` has the
    gateway's ``name``, the key's ``field`` in that list, and for a group its ``tenant``.
    """
    wanted = owner.get("tenant"), str(owner["name"]).lower()
    for row in json.loads(listed):
        if (row.get("tenant"), row["name"].lower()) == wanted:
            return row[owner["field"]] or ""
    return ""


def new_private_key(_input: Any) -> str:
    """Return a new WireGuard private key, as ``wg genkey`` prints it."""
    return base64.b64encode(os.urandom(KEY_BYTES)).decode() + "\n"


def public_key(private_key: str) -> str:
    """Return the public key of a private one, as ``wg pubkey`` prints it. Raises ValueError."""
    secret = X25519PrivateKey.from_private_bytes(base64.b64decode(private_key))
    return base64.b64encode(
        secret.public_key().public_bytes(Encoding.Raw, PublicFormat.Raw)
    ).decode()


class FilterModule:
    """The entry point through which Ansible finds the filters."""

    def filters(self) -> dict[str, Any]:
        """Return the filters by name."""
        return {
            "group_changes": group_changes,
            "offered_routes": offered_routes,
            "network_versions": network_versions,
            "known_key": known_key,
            "new_private_key": new_private_key,
            "public_key": public_key,
        }

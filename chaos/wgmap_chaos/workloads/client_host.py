"""The host on which all simulated clients run, and their enrolment.

The host is a namespace on the lab's underlay. Its name carries the lab's id, so ``lab down``
removes it too. The network emulator (``lab.netem``) delays packets to it, but not packets from it.
"""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from ipaddress import IPv6Address
from typing import Any

from wgmap.cli.api_client import Client
from wgmap.errors import UnavailableError
from wgmap.wg.keys import PublicKey
from wgmap_chaos.crowd.identity import ServerEndpoint, tenant_name
from wgmap_chaos.crowd.members import UNDERLAY
from wgmap_chaos.lab import shell, topology
from wgmap_chaos.lab.inventory import Inventory, ServerEntry
from wgmap_chaos.lab.lab import Lab
from wgmap_chaos.lab.topology import UNDERLAY4, Topology
from wgmap_chaos.lab.waiting import STUCK_S, Deadline

CONTROL_PORT = 51822
ADDRESS = UNDERLAY4[10]  # between the addresses of the servers and those of the agents
FIRST_INSTANCE_ID = 101  # The cluster gives lower ones to the hostile tenant and its bystander.
BATCH = 100  # peers in one import request
CONCURRENT_TENANTS = 8  # that are being added, so that they share the log's writes to disk


def create(lab: Topology) -> str:
    """Create the namespace, connect it to the bridge, and return its name. Raises LabError."""
    netns = f"{topology.netns_prefix(lab.id)}lt"
    inside, outside = (f"{topology.interface_prefix(lab.id)}lt-{end}" for end in ("eth", "prt"))
    _ip("netns", "add", netns)
    _ip("-n", netns, "link", "set", "lo", "up")
    link = ("link", "add", outside, "type", "veth", "peer", "name", inside, "netns", netns)
    _ip("-n", lab.netns, *link)
    _ip("-n", lab.netns, "link", "set", "dev", outside, "master", lab.bridge, "up")
    _ip("-n", netns, "address", "add", f"{ADDRESS}/{UNDERLAY4.prefixlen}", "dev", inside)
    _ip("-n", netns, "link", "set", "dev", inside, "up")
    return netns


def create_for_crowd(lab: Lab) -> str:
    """Like ``create``, but the namespace also has all addresses of a crowd. Raises LabError."""
    netns = create(lab.plan)
    _ip("-n", netns, "route", "add", "local", str(UNDERLAY), "dev", "lo")
    for host in lab.file.servers:
        _ip("-n", host.netns, "route", "add", str(UNDERLAY), "via", str(ADDRESS))
    return netns


def servers(lab: Inventory) -> list[ServerEndpoint]:
    """Return the endpoints and current keys of the map servers; raises LabError."""
    return [server_endpoint(server) for server in lab.servers]


def server_endpoint(server: ServerEntry) -> ServerEndpoint:
    """Return the endpoint and the current key of one map server; raises LabError."""
    argv = ["wg", "show", server.control_interface, "public-key"]
    key = PublicKey.parse(shell.run(shell.inside(server.netns, argv)))
    return ServerEndpoint(server.name, (str(server.underlay), CONTROL_PORT), key, server.control)


def to_json(endpoints: Iterable[ServerEndpoint]) -> list[Any]:
    """Return map servers in the form in which a worker process gets them."""
    return [[each.name, *each.endpoint, str(each.key), str(each.control)] for each in endpoints]


def from_json(entries: Iterable[Any]) -> list[ServerEndpoint]:
    """Return the map servers that ``to_json`` has described."""
    return [
        ServerEndpoint(name, (host, port), PublicKey.parse(key), IPv6Address(control))
        for name, host, port, key, control in entries
    ]


def enrol(server: ServerEntry, peers: Sequence[Mapping[str, object]]) -> None:
    """Enrol simulated clients in batches; raises WgmapError."""
    client = Client(server.admin_socket)

    def is_imported(batch: Sequence[Mapping[str, object]]) -> bool:
        with suppress(UnavailableError):  # A busy machine may be in an election.
            client.change("POST", "/v1/imports", {"peers": batch})
            return True
        return False

    for start in range(0, len(peers), BATCH):
        attempt = partial(is_imported, peers[start : start + BATCH])
        Deadline(STUCK_S).wait(attempt, lambda: f"{server.name} enrols the simulated clients")


async def add_tenants(lab: Lab, count: int) -> list[int]:
    """Add tenants with the cluster's overlay; return their instance IDs. Raises LabError."""
    numbers = list(range(FIRST_INSTANCE_ID, FIRST_INSTANCE_ID + count))
    queue = iter(numbers)

    async def work() -> None:
        for number in queue:
            body: dict[str, object] = {"name": tenant_name(number), "instance_id": number}
            await lab.change("POST", "/v1/tenants", body)

    await asyncio.gather(*(work() for _ in range(CONCURRENT_TENANTS)))
    return numbers


def _ip(*argv: str) -> None:
    shell.run(["ip", *argv])

"""The hostile tenant's peers and policy, built to maximize the servers' CPU time. No I/O."""

from collections.abc import Iterator, Sequence
from ipaddress import ip_network
from typing import TypeAlias

from wgmap.addresses import IPNetwork, host_prefix
from wgmap.identifiers import TenantId
from wgmap.wg.keys import PrivateKey
from wgmap_chaos.workloads import client_host
from wgmap_chaos.workloads.policies import rule
from wgmap_chaos.workloads.raw_client import RawIdentity
from wgmap_cluster.policy.file import TENANT_LIMITS
from wgmap_cluster.state.peer_spec import MAX_TAGS
from wgmap_cluster.state.prefixes import MAX_PREFIXES

Json: TypeAlias = dict[str, object]

NAME = "hostile"
OVERLAY = ip_network("172.16.0.0/12")
POOL = ip_network("172.16.0.0/16")  # of its devices, and of hosts that join
# Each block has the addresses of one peer. The routers have the first ones.
BLOCKS: Sequence[IPNetwork] = list(ip_network("172.17.0.0/20").subnets(new_prefix=26))
ROUTERS = 3  # the hosts that send messages
CROWD = 80  # peers that take the pool's first addresses, so that a free one is hard to find
BATCH = 10  # of those, in one import
GROUP = "t-gateway"
DEVICE_ADDRESS = POOL[-1000]
DEVICE_KEY = PrivateKey(bytes(range(32))).public
TAGS = [f"{f'k{number}':x<63}={'v' * 63}" for number in range(MAX_TAGS - 1)] + ["t"]
INVITATION: Json = {"name": "t-{n}", "uses": 1 << 20, "valid_s": 366 * 86400, "tags": TAGS}
_PORTS_PER_RULE = 2


def new_key() -> str:
    """Return a public key that no peer has."""
    return str(PrivateKey.generate().public)


def addresses(block: int) -> list[str]:
    """Return the overlay addresses of one hostile peer: as many as a peer may have."""
    return [str(address) for address in BLOCKS[block]]


def largest_peer(name: str, block: int) -> Json:
    """Return the enrolment of a peer with the most prefixes and the longest tags."""
    return {"name": name, "control_key": new_key(), "prefixes": addresses(block), "tags": TAGS}


def routers(tenant: int) -> list[RawIdentity]:
    """Return new identities for the hostile tenant's simulated routers, which send attacks."""
    return [
        RawIdentity(
            f"t-router{number}", BLOCKS[number][0], client_host.ADDRESS, tenant=TenantId(tenant)
        )
        for number in range(ROUTERS)
    ]


def prefixes_of(router: RawIdentity) -> list[IPNetwork]:
    """Return the prefixes that a router may register."""
    return [host_prefix(router.eid + offset) for offset in range(MAX_PREFIXES)]


def largest_policy(first_port: int) -> Json:
    """Return the largest policy that a tenant may have, whose rules match all pairs of peers."""
    rules = []
    for number in range(TENANT_LIMITS.entries // (2 + _PORTS_PER_RULE)):
        port = first_port + 2 * number  # Adjacent ports would be merged into one range.
        rules.append(rule(f"r{number}", ["t"], ["*"], [f"tcp/{port}", f"udp/{port}"]))
    return {"text": "".join(rules)}


def enrolments(hosts: Sequence[RawIdentity]) -> Iterator[tuple[str, Json]]:
    """Yield the path and the body of each POST with which the tenant prepares its attacks."""
    gateway = {"address": "198.51.100.1", "gateway_key": new_key()}
    yield "/v1/groups", {"name": GROUP, "prefixes": [str(POOL)], **gateway}
    device = {"name": "t-device", "key": str(DEVICE_KEY), "prefixes": [str(DEVICE_ADDRESS)]}
    yield "/v1/devices", {**device, "tags": TAGS}
    for block, host in enumerate(hosts):
        member = {"control_key": str(host.key.public), "group": GROUP}
        yield "/v1/peers", {**largest_peer(host.name, block), **member}
    for first in range(0, CROWD, BATCH):
        yield "/v1/imports", {"peers": list(map(_crowd_member, range(first, first + BATCH)))}


def _crowd_member(number: int) -> Json:
    first = 2 + number * MAX_PREFIXES
    prefixes = [str(POOL[first + offset]) for offset in range(MAX_PREFIXES)]
    return {"name": f"t-crowd{number}", "control_key": new_key(), "prefixes": prefixes}

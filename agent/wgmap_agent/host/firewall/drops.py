"""The chains in which the agent's tables drop packets, and their records for ``status``.

A chain counts its packets, and keeps the interface and the addresses of a few. A stranger can cause
such drops, so they are notes in the status, and no problems of the host.
"""

import errno
import itertools
from collections.abc import Iterator
from ipaddress import ip_address
from typing import NamedTuple

from wgmap.net.errors import suppress_errno
from wgmap.net.netlink import Netlink
from wgmap.net.nftables import nftsets
from wgmap.net.nftables.syntax import FAMILIES, chain
from wgmap_agent.core.problems import Note

MAX_SAMPLES = 4  # for each reason and IP version
SAMPLE_LIFETIME_S = 60
_NAME_BYTES = 16  # of an interface (IFNAMSIZ)


class Reason(NamedTuple):
    """A reason for dropping packets."""

    name: str  # of its chain, and with the IP version, of its sets
    interface: str  # the one to record: "iifname" or "oifname"
    why: str  # may have a field for that interface
    fix: str

    @property
    def verdict(self) -> str:
        """The end of a rule that drops packets for this reason."""
        return f"goto {self.name}"


WRONG_SOURCE = Reason(
    "wrong_source",
    "iifname",
    "they arrive on {interface}, where that source does not belong",
    "if the sender is genuine, add a route to it, or name its network in underlay.local_networks",
)
NO_TUNNEL = Reason(
    "no_tunnel",
    "iifname",
    "they arrive on {interface}, and not through a tunnel",
    "if that interface has containers of this host, let names.containers match it",
)
NO_ROUTE = Reason(
    "no_route",
    "oifname",
    "this router has no route to that network, besides a default route",
    "bring its link up, or add a route: ip route add NETWORK via GATEWAY",
)
FOREIGN_SOURCE = Reason(
    "foreign_source",
    "iifname",
    "they come from {interface} with a source that peers do not accept from this host",
    "offer the sender's network with agent.routes, or masquerade it",
)
TOO_MANY_CONNECTIONS = Reason(
    "too_many_connections",
    "iifname",
    "their sender on {interface} has used up its share of connections",
    "if it needs more, raise agent.connections_per_prefix, and net.netfilter.nf_conntrack_max",
)
TOO_MANY_CONTACTS = Reason(
    "too_many_contacts",
    "oifname",
    "one user or machine sends too much to addresses without a tunnel",
    "stop that scan; root has no limit",
)
REASONS = WRONG_SOURCE, NO_TUNNEL, NO_ROUTE, FOREIGN_SOURCE, TOO_MANY_CONNECTIONS, TOO_MANY_CONTACTS


def chains(*reasons: Reason) -> str:
    """Return the chain of each reason, with their sets and their counter."""
    options = f"size {MAX_SAMPLES}; flags dynamic, timeout; timeout {SAMPLE_LIFETIME_S}s"
    text = "counter dropped {}\n"
    for reason in reasons:
        records = []
        for version, family in FAMILIES.items():
            name = f"{reason.name}{version}"
            address = f"ipv{version}_addr"
            text += f"set {name} {{ type ifname . {address} . {address}; {options}; }}\n"
            sample = f"{reason.interface} . {family} saddr . {family} daddr"
            records.append(f"add @{name} {{ {sample} }}")
        text += chain(reason.name, "counter name dropped", *records, "drop")
    return text


def read_notes(connection: Netlink, table: str) -> Iterator[Note]:
    """Yield a note for each recent sample. Raises NetworkError."""
    for reason, (version, size) in itertools.product(REASONS, nftsets.ADDRESS_BYTES.items()):
        with suppress_errno(errno.ENOENT):  # No table has all reasons.
            for key in nftsets.list_keys(connection, table, f"{reason.name}{version}"):
                if len(key) == _NAME_BYTES + 2 * size:  # Otherwise the set is not ours.
                    yield _describe(reason, key, size)


def _describe(reason: Reason, key: bytes, address_bytes: int) -> Note:
    interface = key[:_NAME_BYTES].partition(b"\0")[0].decode(errors="replace")
    source = ip_address(key[_NAME_BYTES:-address_bytes])
    destination = ip_address(key[-address_bytes:])
    why = reason.why.format(interface=interface)
    return Note(f"packets from {source} to {destination} are dropped, because {why}", reason.fix)

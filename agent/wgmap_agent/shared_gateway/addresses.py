"""The link between a machine and the namespace of a tenant: its names and addresses.

The link has no ARP. So a tenant can ask nothing about the machine's addresses, and
the link works even while the kernel's table of neighbours, which all namespaces share, is full.

Both ends of a veth pair stay on the machine, and the tenant gets a macvlan on the inner end. That
end splits offloaded packets (GSO), which the machine's table would limit and count as one each.
A tenant with an end of its own could turn that off.
"""

from ipaddress import IPv4Address, IPv4Network
from typing import NamedTuple

from wgmap.protocol.shared_gateways import LINK_NETWORK, LINK_PREFIX

_ADDRESSES = IPv4Network(LINK_NETWORK)
TENANT_INTERFACE = "eth0"
_NEW_INTERFACE = "wgmap-new"  # its first name, which must be free on the machine too
HANDOFF_GROUP = 4342  # the interface group of the operator's interfaces that are handed off
DATA_PORT = 51820  # These two are the same in each namespace. The devices' port is not translated.
CONTROL_PORT = 51823
# Without ARP, the kernel sends each frame to the interface's own address. So both ends have it.
HARDWARE_ADDRESS = "02:77:67:6d:61:70"


class VethLink(NamedTuple):
    """The veth link between the machine and one tenant's namespace: its name and addresses."""

    name: str  # of the machine's end
    machine_address: IPv4Address
    tenant_address: IPv4Address

    def machine_commands(self, namespace: str) -> list[str]:
        """Return the ``ip -batch`` lines that link the machine to a namespace, by name or PID."""
        inner = f"{self.name}-in"
        peer = f"name {inner} address {HARDWARE_ADDRESS}"
        return [
            f"link add {self.name} address {HARDWARE_ADDRESS} type veth peer {peer}",
            f"link set {inner} gso_max_segs 1 gso_max_size 1280 arp off up",
            f"link add {_NEW_INTERFACE} link {inner} netns {namespace} type macvlan mode passthru",
            *_end_commands(self.name, self.machine_address, self.tenant_address),
        ]

    def tenant_commands(self) -> list[str]:
        """Return the ``ip -batch`` lines that configure the link inside the tenant's namespace."""
        return [
            "link set lo up",
            f"link set {_NEW_INTERFACE} name {TENANT_INTERFACE}",
            *_end_commands(TENANT_INTERFACE, self.tenant_address, self.machine_address),
            f"route replace default via {self.machine_address}",
        ]


def link_of(slot: int) -> VethLink:
    """Return the name and addresses of the veth link to a slot's namespace."""
    return VethLink(f"{LINK_PREFIX}{slot}", _ADDRESSES[2 * slot], _ADDRESSES[2 * slot + 1])


def _end_commands(interface: str, own: IPv4Address, other: IPv4Address) -> list[str]:
    return [
        f"link set {interface} arp off up",
        f"address replace {own}/31 dev {interface}",
        f"neighbour replace {other} lladdr {HARDWARE_ADDRESS} dev {interface} nud permanent",
    ]

"""Makes a tenant's hand-off in the kernel, and moves its addresses with the machine's role.

The operator's interface stays on the machine, and the tenant gets a macvlan on it. With the
interface itself, root in the tenant's namespace could turn off ``reorder_hdr``, and send into any
VLAN of the trunk. The interface is *sealed* first:

- The machine does not hear it. It has no ARP and no IPv6, and the machine's nftables table drops
  all packets of its interface group.
- Only untagged frames of IPv4, ARP and IPv6 leave by it. So a tenant cannot add a VLAN tag of its
  own, nor speak STP or LACP to a switch.

Once the tenant's programs run, its namespace is hostile. So nothing is listed there, and a link is
found by its index, which a tenant cannot change. Only ``configure`` uses the name of a link that it
has just been given: a tenant that renames that one spoils nothing but its own routes. Functions
work in the calling thread's namespace, and raise WgmapError.

Constants are those of linux/rtnetlink.h and linux/pkt_cls.h.
"""

import errno
import json
import socket
import struct
from collections.abc import Iterable
from contextlib import closing, suppress
from ipaddress import ip_address
from typing import Any, NamedTuple

from wgmap.addresses import IPAddress
from wgmap.errors import ConfigError
from wgmap.internet import is_public
from wgmap.net import neighbour_discovery, netlink, socket_filter, sysctl, tc
from wgmap.net.errors import NetworkError, named_errors, suppress_errno
from wgmap.net.routes import IPInterface
from wgmap.net.socket_filter import IF_EQUAL, RETURN, Instruction, Label
from wgmap.net.udp import FAMILIES
from wgmap_agent.shared_gateway.addresses import HANDOFF_GROUP
from wgmap_agent.shared_gateway.supervisor import iproute2
from wgmap_agent.shared_gateway.supervisor.handoff import INTERFACE, Handoff

# For each run of ip in a live tenant's namespace. The tenant's suspension waits for it.
ATTACH_TIMEOUT_S = 5
INDEX = 1_000_000  # of the link in a tenant's namespace, far above those that the kernel gives out
_RTM_DELLINK = 17
_RTM_GETLINK = 18
_RTM_NEWADDR = 20
_RTM_DELADDR = 21
_RTM_GETTFILTER = 46
_IFLA_ADDRESS = 1
_IFLA_IFNAME = 3
_IFLA_GROUP = 27
_IFA_LOCAL = 2
_IFA_F_NODAD = 0x02
_IFF_NOARP = 0x80
_IFINFOMSG = struct.Struct("=4xiI4x")  # index, flags
_IFADDRMSG = struct.Struct("=BBBxI")  # family, prefix length, flags, index
_TCMSG = struct.Struct("=4xiIII")  # index, handle, parent, priority and protocol
_TC_H_EGRESS = 0xFFFF_FFF3  # of the qdisc clsact
_FILTER_HANDLE = 1
_TC_ACT_OK = 0
_TC_ACT_SHOT = 2
_ETHERTYPE_OFFSET = 12
_ONLY_UNTAGGED_IP = (
    Instruction(socket_filter.LOAD_WORD, socket_filter.HAS_OFFLOADED_VLAN_TAG),
    Instruction(IF_EQUAL, 0, if_false="drop"),
    Instruction(socket_filter.LOAD_HALF_WORD, _ETHERTYPE_OFFSET),
    Instruction(IF_EQUAL, neighbour_discovery.ETHERTYPE_IP, if_true="pass"),
    Instruction(IF_EQUAL, neighbour_discovery.ETHERTYPE_ARP, if_true="pass"),
    Instruction(IF_EQUAL, neighbour_discovery.ETHERTYPE_IPV6, if_true="pass"),
    Label("drop"),
    Instruction(RETURN, _TC_ACT_SHOT),
    Label("pass"),
    Instruction(RETURN, _TC_ACT_OK),
)


class _Link(NamedTuple):
    number: int  # the index
    flags: int
    group: int
    hardware_address: bytes


# On the machine


def seal(interface: str) -> None:
    """Close the operator's interface to the machine, and to tagged frames, unless that is done.

    Raises ConfigError if it is missing, or if the machine uses it, which this would disturb.
    """
    try:
        link = _read_link(name=interface)
    except NetworkError as error:
        if error.errno != errno.ENODEV:
            raise
        raise ConfigError(f"this machine has no interface {interface}") from None
    is_sealed = link.group == HANDOFF_GROUP and link.flags & _IFF_NOARP
    if not is_sealed and (use := _find_use(interface)):
        raise ConfigError(f"{interface} {use}; give the tenant an unused interface")
    with suppress_errno(errno.ENOENT):  # The kernel may have no IPv6.
        sysctl.write("net", "ipv6", "conf", interface, "disable_ipv6", value=1)
    if not is_sealed or not _has_filter(link):
        program = socket_filter.as_bytecode(_ONLY_UNTAGGED_IP)
        place = f"dev {interface} egress protocol all prio {tc.PRIORITY} handle {_FILTER_HANDLE}"
        iproute2.tc(
            [
                f"qdisc replace dev {interface} clsact",
                f"filter replace {place} bpf direct-action bytecode '{program}'",
            ]
        )
        iproute2.ip([f"link set dev {interface} arp off group {HANDOFF_GROUP}"])


def _has_filter(link: _Link) -> bool:
    """Return whether a link still has the seal's tc filter, which a network manager may delete."""
    selector = _TCMSG.pack(link.number, _FILTER_HANDLE, _TC_H_EGRESS, tc.PRIORITY << 16)
    try:
        return bool(_ask(_RTM_GETTFILTER, selector))
    except NetworkError:  # The error depends on what is missing: the qdisc, or only the filter.
        return False


def _find_use(interface: str) -> str:
    """Return a phrase for the reason why an interface cannot be a hand-off, or ""."""
    (link,) = _list(f"address show dev {interface}")
    if link["link_type"] != "ether":
        return "is not an Ethernet interface"
    if master := link.get("master"):
        return f"is a port of {master}"
    for address in link["addr_info"]:
        if (address["family"], address["scope"]) != ("inet6", "link"):
            return f"has the address {address['local']}"
    for vlan in _list("link show type vlan"):
        if vlan.get("link") == interface:
            return f"is the trunk of {vlan['ifname']}"
    return ""


def _list(command: str, *options: str) -> Any:
    return json.loads(iproute2.ip([command], "-json", *options))


def attach(interface: str, namespace: str) -> None:
    """Give a namespace the link. In the mode passthru, no second one fits on an interface.

    Raises ConfigError if other tenants could send into the link.
    """
    if remote := _find_public_remote(interface):
        raise ConfigError(
            f"{interface} is a tunnel to the public address {remote}, which other"
            " tenants reach through the machine's NAT; give both ends private addresses"
        )
    link = f"name {INTERFACE} index {INDEX} link {interface} netns {namespace}"
    iproute2.ip([f"link add {link} type macvlan mode passthru"])


def _find_public_remote(interface: str) -> IPAddress | None:
    """Return the far end of a tunnel such as VXLAN, unless the machine closes its range to tenants.

    That end knows the machine only by its address, which is also that of the tenants' exits.
    """
    (link,) = _list(f"link show dev {interface}", "-details")
    tunnel = link.get("linkinfo", {}).get("info_data", {})
    with suppress(ValueError):  # It is no tunnel, or its far end is "any".
        remote = ip_address(tunnel.get("remote") or tunnel.get("remote6", ""))
        if is_public(remote):
            return remote
    return None


# In a tenant's namespace


def add_policy_rules(handoff: Handoff) -> None:
    """Give a new namespace the policy rules, which need no link."""
    for hop in handoff.next_hops:
        iproute2.ip(handoff.policy_commands(hop), f"-{hop.version}")


def set_fallbacks(handoff: Handoff) -> None:
    """Make all that lies behind the router unreachable without the link. It can be repeated."""
    iproute2.ip(handoff.fallback_commands(), timeout_s=ATTACH_TIMEOUT_S)


def configure(handoff: Handoff) -> None:
    """Bring a new link up, with its routes but without its addresses."""
    has_ipv6 = any(hop.version == 6 for hop in handoff.next_hops)
    with suppress_errno(errno.ENOENT):
        sysctl.write("net", "ipv6", "conf", INTERFACE, "accept_ra", value=0)
        # The kernel looks for no neighbour while it checks the link-local address for duplicates.
        sysctl.write("net", "ipv6", "conf", INTERFACE, "accept_dad", value=0)
        sysctl.write("net", "ipv6", "conf", INTERFACE, "disable_ipv6", value=int(not has_ipv6))
    # The standby has addresses of the overlay too, for which it must not answer.
    sysctl.write("net", "ipv4", "conf", INTERFACE, "arp_ignore", value=1)
    sysctl.write("net", "ipv4", "conf", INTERFACE, "arp_announce", value=2)
    iproute2.ip([f"link set dev {INTERFACE} arp on up"], timeout_s=ATTACH_TIMEOUT_S)
    for hop in handoff.next_hops:
        iproute2.ip(handoff.route_commands(hop), f"-{hop.version}", timeout_s=ATTACH_TIMEOUT_S)


def set_role(addresses: Iterable[IPInterface], *, is_active: bool) -> None:
    """Add and announce the link's addresses, or delete them. It runs no program.

    Raises NetworkError with ENODEV if the link is gone.
    """
    own = read_hardware_address()
    for address in addresses:
        header = FAMILIES[address.version], address.network.prefixlen, _IFA_F_NODAD, INDEX
        body = _IFADDRMSG.pack(*header) + netlink.attribute(_IFA_LOCAL, address.ip.packed)
        if is_active:
            with suppress_errno(errno.EEXIST):
                _ask(_RTM_NEWADDR, body, netlink.NLM_F_CREATE | netlink.NLM_F_EXCL)
            with suppress(OSError):  # The link has no carrier. The next call announces again.
                neighbour_discovery.announce(INDEX, own, address.ip)
        else:
            with suppress_errno(errno.EADDRNOTAVAIL):
                _ask(_RTM_DELADDR, body)


def read_hardware_address() -> bytes:
    """Return the link's MAC address, which is that of the operator's interface."""
    return _read_link(INDEX).hardware_address


def delete() -> None:
    """Delete the link, if the namespace has one."""
    with suppress_errno(errno.ENODEV):
        _ask(_RTM_DELLINK, _IFINFOMSG.pack(INDEX, 0))


def _read_link(index: int = 0, name: str = "") -> _Link:
    selector = netlink.string_attribute(_IFLA_IFNAME, name) if name else b""
    (body,) = _ask(_RTM_GETLINK, _IFINFOMSG.pack(index, 0) + selector)
    number, flags = _IFINFOMSG.unpack_from(body)
    attributes = netlink.parse_attributes(body, _IFINFOMSG.size)
    (group,) = struct.unpack("=I", attributes[_IFLA_GROUP])
    return _Link(number, flags, group, attributes.get(_IFLA_ADDRESS, b""))


def _ask(kind: int, body: bytes, flags: int = 0) -> list[bytes]:
    with named_errors("netlink"), closing(netlink.Netlink(socket.NETLINK_ROUTE)) as kernel:
        return kernel.ask(netlink.request(kind, netlink.NLM_F_ACK | flags, body))

"""The agent's nftables table, which stays in place while the agent is stopped.

It keeps the tunnels' packets out of the overlay, limits the rate of messages from each sender, and
translates the addresses of containers. It tracks connections only on hosts with containers, and
accepts nothing that another table drops.
"""

import errno
import re
import subprocess
from collections.abc import Collection, Iterable, Mapping
from contextlib import closing, suppress
from functools import partial

from wgmap.addresses import IPAddress, IPNetwork
from wgmap.net import netlink
from wgmap.net.errors import NetworkError
from wgmap.net.netlink import NETLINK_NETFILTER, NFTABLES_GROUP, Netlink
from wgmap_agent.core.types import Interface
from wgmap_agent.host.dataport import MESSAGE_TYPES

OTHER_RULES = "# not written by this agent"
NFT_TIMEOUT_S = 3.0  # a run of nft takes milliseconds
# Messages from one sender to the agent's data port. A contact has 1,000 early packets at most, and
# as many acknowledgements; the agent needs up to 70 us for each.
MESSAGES_PER_S = 2_000
MESSAGE_BURST = 2_500
MAX_SENDERS = 65_535  # Only this many are tracked at a time; further senders have no limit.

_EARLY_OVERHEAD = 40  # bytes: UDP 8, head 16, tag 16
_ETHERNET_MTU = 1500  # a peer's MTU may be above ours
_LITERAL_NAME = re.compile("[A-Za-z0-9_.=+-]+")  # names of interfaces that nft takes literally
# From linux/netfilter/nfnetlink.h and nf_tables.h.
_NFNL_SUBSYS_NFTABLES = 10
_NFT_MSG_GETRULE = 7
_GET_RULES = _NFNL_SUBSYS_NFTABLES << 8 | _NFT_MSG_GETRULE
_NFTA_RULE_TABLE = 1
_NFGENMSG_INET = bytes((1, 0, 0, 0))  # family, version, resource ID


def tunnel_chain(names: Mapping[Interface, str], data_port: int, control_port: int) -> str:
    """Return the chain that keeps the tunnels' own packets out of the overlay.

    WireGuard answers to the source of a peer's last packet. If that is an overlay address, the
    answer enters the tunnel again, without end. Policy routing cannot prevent this: wireguard-go
    names the interface on which the packet arrived, and then IPv4 sends even without a route.
    Forwarded packets do not pass this hook, so hosts behind a router may use the same ports.
    """
    overlay = _nft_set((names[Interface.TUN], names[Interface.DATA]))
    return f"""
        chain tunnels {{
            type filter hook output priority filter
            oifname {overlay} udp sport {{ {data_port}, {control_port} }} drop
            oifname "{names[Interface.CONTROL]}" udp sport {control_port} drop
        }}
    """


def message_chains(names: Mapping[Interface, str], data_port: int, mtu: int) -> str:
    """Return the chains that limit the size and rate of the agent's own messages, for each sender.

    All senders share one socket, and only the kernel can drop a flood before it fills that. A
    sender is an IPv4 address, an IPv6 /64, or one address of a relay. WireGuard's messages have
    other types, and no limit.
    """
    overlay = _nft_set((names[Interface.TUN], names[Interface.DATA]))
    control = f'"{names[Interface.CONTROL]}"'
    types = ", ".join(str(int(kind)) for kind in MESSAGE_TYPES)
    options = f"size {MAX_SENDERS}; flags dynamic, timeout; timeout 5s"
    too_fast = f"limit rate over {MESSAGES_PER_S}/second burst {MESSAGE_BURST} packets"
    network = "ip6 saddr & ffff:ffff:ffff:ffff::"
    return f"""
        set senders4 {{ type ipv4_addr; {options}; }}
        set senders6 {{ type ipv6_addr; {options}; }}
        chain messages {{
            iifname {overlay} drop
            udp length > {max(mtu, _ETHERNET_MTU) + _EARLY_OVERHEAD} drop
            update @senders4 {{ ip saddr {too_fast} }} drop
            iifname {control} update @senders6 {{ ip6 saddr {too_fast} }} drop
            iifname != {control} update @senders6 {{ {network} {too_fast} }} drop
        }}
        chain input {{
            type filter hook input priority filter
            udp dport {data_port} @th,64,8 {{ {types} }} jump messages
        }}
    """


def container_chain(
    bridges: Iterable[str],
    outputs: Iterable[str],
    sources: Iterable[IPAddress],
    own: Collection[IPNetwork],
) -> str:
    """Return the source NAT chain for containers on ``bridges``, or "" if none is needed.

    ``sources`` has one address of each family. Linux forgets a masqueraded connection when it
    leaves by another interface, and ours move between the TUN and the data interface. A translation
    to a fixed address survives that, so this chain comes first (docs/adr/0014-containers.md).

    Addresses in ``own`` are not translated, because peers accept them as they are.
    """
    inputs = sorted(filter(_LITERAL_NAME.fullmatch, bridges))
    if not inputs:
        return ""
    match_interfaces = f"iifname {_nft_set(inputs)} oifname {_nft_set(outputs)}"
    lines = []
    for source in sources:
        family = "ip" if source.version == 4 else "ip6"
        untranslated = ", ".join(str(prefix) for prefix in own if prefix.version == source.version)
        lines.append(
            f"{match_interfaces} {family} saddr != {{ {untranslated} }} snat {family} to {source}\n"
        )
    if not lines:
        return ""
    hook = "type nat hook postrouting priority srcnat - 10"
    return f"chain containers {{\n{hook}\n{''.join(lines)}}}\n"


def _nft_set(names: Iterable[str]) -> str:
    return "{ " + ", ".join(f'"{name}"' for name in names) + " }"


def table_name(tun: str) -> str:
    """Return the name of the table that belongs to the agent with this TUN device."""
    return "wgmap_" + re.sub("[=+]", "_", tun)  # nft allows neither character in a name.


class Table:
    """Our table in the calling thread's network namespace.

    It is read over netlink. The program nft runs only to change it.
    """

    def __init__(self, tun: str) -> None:
        """Start listening for changes. ``tun`` distinguishes the agents of one host."""
        self.name = table_name(tun)
        # The last ``write``: the kernel's encoding of the rules, and our text.
        self._written: tuple[list[bytes], str] = [], ""
        try:
            self.events = [netlink.listen(NETLINK_NETFILTER, NFTABLES_GROUP)]
        except OSError:  # a kernel without netfilter
            self.events = []

    def read(self) -> str | None:
        """Return the text of the last ``write``, OTHER_RULES if the rules differ, or None."""
        current = self._dump()
        if not current:
            return None
        written, text = self._written
        return text if current == written else OTHER_RULES

    def write(self, text: str | None) -> None:
        """Replace all chains in one transaction; None removes the table. Raises NetworkError."""
        table = f"table inet {self.name}"
        script = f"{table}\ndelete {table}\n"
        if text:
            script += f"{table} {{\n{text}\n}}\n"
        try:
            run = partial(subprocess.run, capture_output=True, text=True, timeout=NFT_TIMEOUT_S)
            result = run(["nft", "-f", "-"], input=script)
        except OSError as error:
            raise NetworkError("nft, of the package nftables", error.errno or errno.EIO) from error
        except subprocess.TimeoutExpired as error:
            raise NetworkError("nft", errno.ETIMEDOUT) from error
        if result.returncode:
            reason, _, _ = result.stderr.partition("\n")
            raise NetworkError(f"nft: {reason}", errno.EINVAL)
        self._written = self._dump(), text or ""

    def _dump(self) -> list[bytes]:
        """Return the table's rules as the kernel encodes them; none if it has no nftables."""
        body = _NFGENMSG_INET + netlink.string_attribute(_NFTA_RULE_TABLE, self.name)
        request = netlink.request(_GET_RULES, netlink.NLM_F_DUMP | netlink.NLM_F_ACK, body)
        with suppress(OSError, NetworkError), closing(Netlink(NETLINK_NETFILTER)) as connection:
            # The header of a reply is cut off, because it counts the changes of all tables.
            return [reply[len(_NFGENMSG_INET) :] for reply in connection.ask(request)]
        return []

"""The agent's table of nftables, which stays while the agent is stopped.

It keeps the tunnels out of the overlay, limits what one sender makes the agent read, and translates
the addresses of containers. It tracks connections only on hosts with containers, and accepts
nothing that another table drops.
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
NFT_S = 3.0  # a run of nft takes milliseconds
# Messages from one sender to the agent's data port. A contact has 1,000 early packets at most, and
# as many acknowledgements; the agent needs up to 70 us for each.
MESSAGES_PER_S = 2_000
MESSAGE_BURST = 2_500
MAX_SENDERS = 65_535  # that are counted at one time; further ones have no limit

_EARLY_OVERHEAD = 40  # bytes: UDP 8, head 16, tag 16
_ETHERNET_MTU = 1500  # a peer's MTU may be above ours
_PLAIN = re.compile("[A-Za-z0-9_.=+-]+")  # names of interfaces that nft takes literally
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
    overlay = _set((names[Interface.TUN], names[Interface.DATA]))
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
    overlay = _set((names[Interface.TUN], names[Interface.DATA]))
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
    """Return the chain that translates to ``sources``, one of each family; "" where none is needed.

    Linux forgets a masqueraded connection when it leaves by another interface, and ours move
    between the TUN and the data interface. A translation to a fixed address survives that, so ours
    comes first (docs/adr/0014-containers.md).

    Addresses in ``own`` are left alone: peers accept them as they are.
    """
    inputs = sorted(filter(_PLAIN.fullmatch, bridges))
    if not inputs:
        return ""
    passing = f"iifname {_set(inputs)} oifname {_set(outputs)}"
    lines = []
    for source in sources:
        family = "ip" if source.version == 4 else "ip6"
        kept = ", ".join(str(one) for one in own if one.version == source.version)
        lines.append(f"{passing} {family} saddr != {{ {kept} }} snat {family} to {source}\n")
    if not lines:
        return ""
    hook = "type nat hook postrouting priority srcnat - 10"
    return f"chain containers {{\n{hook}\n{''.join(lines)}}}\n"


def _set(names: Iterable[str]) -> str:
    return "{ " + ", ".join(f'"{name}"' for name in names) + " }"


def table_name(tun: str) -> str:
    """Return the name of the table of the agent with this TUN."""
    return "wgmap_" + re.sub("[=+]", "_", tun)  # nft takes neither in a name


class Table:
    """Our table in the calling thread's network namespace; nft runs only to change it."""

    def __init__(self, tun: str) -> None:
        """Listen to changes; ``tun``: the name by which the agents of one host differ."""
        self.name = table_name(tun)
        self._written: tuple[list[bytes], str] = [], ""  # as the kernel has it, and as we wrote it
        try:
            self.events = [netlink.listen(NETLINK_NETFILTER, NFTABLES_GROUP)]
        except OSError:  # a kernel without netfilter
            self.events = []

    def read(self) -> str | None:
        """Return the rules that ``write`` got, or ``OTHER_RULES``; None: there are none."""
        found, (written, text) = self._dump(), self._written
        return (text if found == written else OTHER_RULES) if found else None

    def write(self, text: str | None) -> None:
        """Replace all chains in one transaction; None removes the table. Raises NetworkError."""
        table = f"table inet {self.name}"
        script = f"{table}\ndelete {table}\n"
        if text:
            script += f"{table} {{\n{text}\n}}\n"
        try:
            run = partial(subprocess.run, capture_output=True, text=True, timeout=NFT_S)
            done = run(["nft", "-f", "-"], input=script)
        except OSError as error:
            raise NetworkError("nft, of the package nftables", error.errno or errno.EIO) from error
        except subprocess.TimeoutExpired as error:
            raise NetworkError("nft", errno.ETIMEDOUT) from error
        if done.returncode:
            reason, _, _ = done.stderr.partition("\n")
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

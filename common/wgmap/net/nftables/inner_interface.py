"""The nftables chains that protect the WireGuard interfaces of control and inter-server tunnels.

Inside these tunnels the source address authenticates the sender, and the far end must reach only
the daemon. So only the daemon sends into them, only the listed packets are accepted from them,
nothing is forwarded, and their addresses are dropped on other interfaces.
docs/internals/packet-filter.md has the tables.

No rule uses ``ct``, because a single one makes Linux track all connections of the host.
"""

import os
from collections.abc import Collection, Iterable
from typing import NamedTuple

from wgmap.addresses import IPAddress, IPNetwork, host_prefix
from wgmap.net.nftables.syntax import (
    DROP_FIRST_FRAGMENTS,
    ICMP_ERRORS,
    address_rules,
    base_chain,
    chain,
    interfaces,
    quoted_rules,
)

BEFORE_DEFRAGMENTATION = -450  # Connection tracking stores fragments at the priority -400.
# ICMP errors stay out: no router is inside a tunnel, and they could name any other connection.
_PING = "icmpv6 type { echo-request, echo-reply }"


def base_chain_names(label: str) -> tuple[str, ...]:
    """Return the names of the stateless base chains that protect the interface with this label."""
    return label, f"{label}_prerouting", f"{label}_input", f"{label}_output"


class InnerInterface(NamedTuple):
    """A WireGuard interface for control or inter-server tunnels, which nftables chains protect.

    The interface need not exist yet. An agent, a map server and a join command may run on one host,
    each with its own interface in the same ``networks``. So these chains ignore packets between two
    addresses there that are not this interface's.
    """

    label: str  # begins the names of its chains
    name: str
    addresses: Collection[IPAddress]  # of this end
    networks: Collection[IPNetwork]  # contain the addresses of all ends

    def chains(self, admitted: Iterable[str], from_any_user: Iterable[str] = ()) -> str:
        """Return the interface's chains as nft text. The daemon's user is that of this process.

        ``admitted`` are matches for the packets that may come out of the tunnels, besides pings.
        ``from_any_user`` are matches for those that may enter them whoever has sent them.
        """
        return (
            self._prerouting_chain()
            + self._input_chains(admitted)
            + self._forward_chain()
            + self._output_chains(from_any_user)
        )

    @property
    def _own(self) -> list[IPNetwork]:
        return [host_prefix(address) for address in self.addresses]

    def _prerouting_chain(self) -> str:
        """Drop spoofed tunnel addresses on other interfaces, and IP fragments from the tunnels.

        One sender could fill the kernel's reassembly memory for all, so wgmap splits long messages
        itself. Addresses quoted in ICMP errors are checked too, because Linux acts on such an error
        wherever it came from.
        """
        errors = f"{self.label}_errors"
        about_tunnels = quoted_rules("daddr", self.networks, "drop")
        return chain(errors, *DROP_FIRST_FRAGMENTS, *about_tunnels) + base_chain(
            f"{self.label}_prerouting",
            "prerouting",
            BEFORE_DEFRAGMENTATION,
            f'iifname "{self.name}" exthdr frag exists drop',
            f"iifname {interfaces('lo', self.name)} accept",
            *(f"{error} jump {errors}" for error in ICMP_ERRORS),
            *address_rules("daddr", self._own, "drop"),
            *address_rules("daddr", self.networks, "accept"),
            *address_rules("saddr", self.networks, "drop"),
            comment=f"Anti-spoofing for the addresses of {self.name}; drop fragments from it",
        )

    def _input_chains(self, admitted: Iterable[str]) -> str:
        ports = f"{self.label}_ports"
        return chain(ports, *(f"{match} accept" for match in (*admitted, _PING))) + base_chain(
            f"{self.label}_input",
            "input",
            "filter",
            f'iifname != "{self.name}" accept',
            *address_rules("daddr", self._own, f"jump {ports}"),
            "drop",
            comment=f"From {self.name}, admit only ping and the ports of the daemon",
        )

    def _forward_chain(self) -> str:
        """Drop all forwarding: a masqueraded packet would enter a tunnel with our address."""
        drops = f'iifname "{self.name}" drop', f'oifname "{self.name}" drop'
        return base_chain(
            self.label,
            "forward",
            "filter",
            *drops,
            comment=f"Forward nothing from or to {self.name}",
        )

    def _output_chains(self, from_any_user: Iterable[str]) -> str:
        """Drop other users' packets into the tunnels, and tunnel addresses leaving on other links.

        Loopback counts too. Any user can forge an IPv6 source there, and a service of root would
        send its answer into a tunnel. The kernel's own packets have no user, and are accepted.
        """
        users = f"{self.label}_users"
        leaks = f"{self.label}_leaks"
        over_loopback = f'oifname "lo" goto {users}'
        return (
            chain(users, f"meta skuid != 0 meta skuid != {os.geteuid()} drop")
            + chain(
                leaks,
                over_loopback,
                *address_rules("saddr", self._own, "drop"),
                *address_rules("saddr", self.networks, "accept"),
                "drop",
            )
            + base_chain(
                f"{self.label}_output",
                "output",
                "filter",
                *(f'oifname "{self.name}" {match} accept' for match in from_any_user),
                f'oifname "{self.name}" goto {users}',
                *address_rules("saddr", self.networks, over_loopback),
                *address_rules("daddr", self.networks, f"goto {leaks}"),
                comment=f"Only root and the daemon send into {self.name};"
                " its addresses leave by no other link",
            )
        )

"""The chains that guard an inner interface: one that carries control tunnels, or the mesh.

Inside these tunnels an address proves who speaks, and the far end must reach only the daemon. So
only the daemon sends into them, only the listed packets come out, nothing is forwarded, and their
addresses are valid nowhere else. docs/packet-filter.md has the tables.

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
    """Return the base chains of the interface with this label. They have no state."""
    return label, f"{label}_arrivals", f"{label}_input", f"{label}_output"


class InnerInterface(NamedTuple):
    """An interface to guard. It need not exist yet.

    An agent, a map server and a join may run on one host, and share the ``networks``. So a packet
    between two other addresses of these is left to the chains of their owner.
    """

    label: str  # begins the names of its chains
    name: str
    addresses: Collection[IPAddress]  # of this end
    networks: Collection[IPNetwork]  # contain the addresses of all ends

    def chains(self, admitted: Iterable[str], from_any_user: Iterable[str] = ()) -> str:
        """Return all chains. The daemon's user is that of this process.

        ``admitted`` are matches for the packets that may come out of the tunnels, besides pings.
        ``from_any_user`` are matches for those that may enter them whoever has sent them.
        """
        return (
            self._arrival_chain()
            + self._input_chains(admitted)
            + self._forward_chain()
            + self._output_chains(from_any_user)
        )

    @property
    def _own(self) -> list[IPNetwork]:
        return [host_prefix(address) for address in self.addresses]

    def _arrival_chain(self) -> str:
        """Drop the tunnels' addresses on other interfaces, and fragments from the tunnels.

        The kernel has one store for the fragments of all senders, so long messages come in parts.
        Linux applies an ICMP error to the packet that it quotes, wherever the error came from.
        """
        errors = f"{self.label}_errors"
        about_tunnels = quoted_rules("daddr", self.networks, "drop")
        return chain(errors, *DROP_FIRST_FRAGMENTS, *about_tunnels) + base_chain(
            f"{self.label}_arrivals",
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
        """Forward nothing: a masqueraded packet would enter a tunnel with our address."""
        drops = f'iifname "{self.name}" drop', f'oifname "{self.name}" drop'
        return base_chain(
            self.label,
            "forward",
            "filter",
            *drops,
            comment=f"Forward nothing from or to {self.name}",
        )

    def _output_chains(self, from_any_user: Iterable[str]) -> str:
        """Keep other users out of the tunnels, and the tunnels' packets off other interfaces.

        Loopback counts too. Any user can forge an IPv6 source there, and a service of root would
        send its answer into a tunnel. The kernel's own packets have no user, and pass.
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

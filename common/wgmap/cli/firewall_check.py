"""The check of the machine's own firewall, for both ``doctor`` commands.

A firewall that denies by default also filters the inside of our tunnels. Each ``Opening`` that a
daemon needs is tested with a packet, so the check works with any firewall. Its advice has the
commands of docs/deploy/firewalls.md.
"""

import asyncio
from collections.abc import Container, Iterable, Sequence
from ipaddress import ip_address
from typing import TYPE_CHECKING, NamedTuple

from wgmap.addresses import Endpoint, IPAddress
from wgmap.cli.checks import Finding, failed, passed, warned
from wgmap.errors import WgmapError
from wgmap.net.udp import source_towards

if TYPE_CHECKING:
    from wgmap.net.iproute import Network

CHECK = "firewall"
EXTERNAL_SOURCES = ip_address("203.0.113.254"), ip_address("2001:db8:ffff::1")  # RFC 5737 and 3849


class Opening(NamedTuple):
    """A port or interface that the machine's firewall should open, with sources for a probe."""

    purpose: str  # the traffic that needs it
    senders: Sequence[IPAddress]  # The probe's source is the first one routed via the interface.
    port: int = 0  # 0: any
    protocol: str = "udp"
    interface: str | None = None  # None: the underlay
    is_required: bool = False  # Otherwise the operator may have closed it on purpose.
    is_forwarded: bool = False  # The advice then also allows forwarding, which is not tested.
    only_for: str = ""  # the one client to which the advice opens the port

    @property
    def label(self) -> str:
        """The interface or port that must be open."""
        return self.interface or f"{self.protocol.upper()} {self.port}"


def neighbours(addresses: Iterable[IPAddress]) -> list[IPAddress]:
    """Return the three other addresses in each address's /30 or /126, as sources for probes."""
    return [type(address)(int(address) ^ bits) for address in addresses for bits in (3, 2, 1)]


def check(openings: Iterable[Opening], tunnels: Container[str] = ()) -> list[Finding]:
    """Probe each required port or interface, and report those that the firewall blocks.

    An opening is skipped if there is no route to its senders. ``tunnels`` names the interfaces that
    do not count as the underlay.
    """
    try:
        results = asyncio.run(_probe_all(openings, tunnels))
    except WgmapError as error:
        advice = "compare it with the guide docs/deploy/firewalls.md"
        return [warned(CHECK, f"it cannot be tested: {error}", advice)]
    findings = [_describe_drop(opening) for opening, is_open in results if not is_open]
    if findings or not results:
        return findings
    labels = dict.fromkeys(opening.label for opening, _ in results)
    return [passed(CHECK, f"it admits {', '.join(labels)}")]


async def _probe_all(
    openings: Iterable[Opening], tunnels: Container[str]
) -> list[tuple[Opening, bool]]:
    from wgmap.net.iproute import Network  # noqa: PLC0415  # `wgmap` loads without Linux too.

    async with Network() as network:
        results = [(opening, await _probe(network, opening, tunnels)) for opening in openings]
    return [(opening, is_open) for opening, is_open in results if is_open is not None]


async def _probe(network: "Network", opening: Opening, tunnels: Container[str]) -> bool | None:
    """Return whether the firewall admits a probe packet, or None if no source has a route."""
    from wgmap.net import arrivals  # noqa: PLC0415  # as above

    for sender in opening.senders:
        interface = await network.interface_to(sender)
        own = source_towards(Endpoint(sender, opening.port))
        if interface is None or own is None:
            continue
        is_underlay = interface != "lo" and interface not in tunnels
        is_expected = interface == opening.interface if opening.interface else is_underlay
        if is_expected:
            target = Endpoint(own, opening.port)
            return await arrivals.is_admitted(network, interface, sender, target, opening.protocol)
    return None


def _describe_drop(opening: Opening) -> Finding:
    if name := opening.interface:
        ufw = f"ufw allow in on {name}"
        firewalld = f"--zone=trusted --add-interface={name}"
    else:
        ufw = f"ufw allow {opening.port}/{opening.protocol}"
        firewalld = f"--add-port={opening.port}/{opening.protocol}"
    if opening.is_forwarded:
        ufw += f" && ufw route allow in on {name} && ufw route allow out on {name}"
    advice = f"`{ufw}`, or `firewall-cmd --permanent {firewalld} && firewall-cmd --reload`"
    if opening.only_for:
        ufw = f"ufw allow from ADDRESS to any port {opening.port} proto {opening.protocol}"
        advice = f"that is right if {opening.only_for} has a rule of its own, such as `{ufw}`"
    verdict = failed if opening.is_required else warned
    return verdict(CHECK, f"on {opening.label} it drops {opening.purpose}", advice)

"""Which packets bypass an agent, as the kernel of its host shows it."""

import ipaddress
import json

from support.netns import Namespace
from wgmap.addresses import IPNetwork


def up_prefixes(namespace: Namespace) -> set[IPNetwork]:
    """Return the prefixes with an established tunnel, from the agent's nftables sets."""
    # For a whole ruleset with an owned table, Debian 12's nft prints invalid JSON.
    listing = json.loads(namespace.run("nft", "-j", "list", "sets"))["nftables"]
    sets = [item["set"] for item in listing if "set" in item]
    return {
        ipaddress.ip_network(f"{address}/{nft_set['name'].partition('_')[2]}")
        for nft_set in sets
        if nft_set["name"].startswith("up")
        for address in nft_set.get("elem", ())
    }


def is_up(namespace: Namespace, *addresses: str) -> bool:
    """Return whether packets to all of these addresses go straight to WireGuard."""
    prefixes = up_prefixes(namespace)
    return all(
        any(ipaddress.ip_address(address) in prefix for prefix in prefixes) for address in addresses
    )


def redirected(namespace: Namespace, tun: str) -> int:
    """Count the packets that the kernel has sent to the agent."""
    [link] = json.loads(namespace.ip("-s", "-json", "link", "show", tun))
    return int(link["stats64"]["tx"]["packets"])

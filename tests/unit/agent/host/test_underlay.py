"""The choice and order of underlay addresses, and the tunnel MTU that follows from them."""

import ipaddress

from wgmap.net.routes import Address, Link
from wgmap_agent.host.desired import MAX_ADDRESSES, Underlay, choose_underlay

LINKS = {
    link.index: link
    for link in (
        Link(1, "lo", 65536),
        Link(2, "eth0", 1500),
        Link(3, "eth1", 1492),
        Link(4, "eth2", 1500, has_carrier=False),
    )
}
OWN_PREFIXES = (ipaddress.ip_network("10.66.0.0/16"), ipaddress.ip_network("fd77::/64"))


def at(text: str, index: int = 2, scope: int = 0, *, is_preferred: bool = True) -> Address:
    return Address(index, ipaddress.ip_interface(text), scope, is_preferred)


def chosen(*addresses: Address, used: str = "192.0.2.1") -> Underlay:
    return choose_underlay(LINKS, addresses, OWN_PREFIXES, {ipaddress.ip_address(used)})


def test_only_preferred_global_underlay_addresses_are_registered() -> None:
    rejected = (
        at("192.0.2.2/24", scope=253),
        at("2001:db8::2/64", is_preferred=False),
        at("169.254.1.1/16"),
        at("127.0.0.1/8", 1),
        at("10.66.1.1/24", 3),  # of the network behind this router
        at("fd77::9/64", 3),
        at("198.51.100.1/24", 9),  # of one of our own interfaces
        at("203.0.113.1/24", 4),
    )
    assert list(map(str, chosen(at("192.0.2.1/24"), *rejected).addresses)) == ["192.0.2.1"]
    assert chosen(*rejected).addresses == ()


def test_a_router_with_one_interface_uses_addresses_in_the_network_that_it_routes() -> None:
    underlay = chosen(at("10.66.1.2/24"), at("fd77::2/64"), at("10.66.2.1/24", 3), used="10.66.1.2")
    assert list(map(str, underlay.addresses)) == ["10.66.1.2", "fd77::2"]


def test_the_address_in_use_comes_first_then_ipv4_then_by_interface() -> None:
    states = [at("2001:db8::1/64"), at("192.0.2.9/24", 3), at("192.0.2.10/24"), at("192.0.2.3/24")]
    order = ["192.0.2.9", "192.0.2.3", "192.0.2.10", "2001:db8::1"]
    for some in (states, states[::-1]):
        assert list(map(str, chosen(*some, used="192.0.2.9").addresses)) == order
    assert (
        len(chosen(*(at(f"192.0.2.{number}/24") for number in range(1, 40))).addresses)
        == MAX_ADDRESSES
    )


def test_the_tunnel_mtu_fits_the_link_with_the_smallest_mtu() -> None:
    assert chosen(at("192.0.2.1/24")).mtu == 1440
    assert chosen(at("192.0.2.1/24"), at("2001:db8::1/64")).mtu == 1420
    assert chosen(at("192.0.2.1/24"), at("198.51.100.1/32", 3)).mtu == 1432
    assert chosen().mtu == 0


def test_a_floating_address_is_an_endpoint_only_if_the_uplink_has_no_other() -> None:
    floating = at("192.0.2.100/24")
    ip = floating.interface.ip
    own = at("192.0.2.1/24")
    shared = choose_underlay(LINKS, (own, floating), OWN_PREFIXES, {ip}, ip)
    assert (shared.addresses, shared.has_floating_address) == ((own.interface.ip,), True)
    assert choose_underlay(LINKS, (floating,), OWN_PREFIXES, {ip}, ip).addresses == (ip,)
    assert not choose_underlay(LINKS, (own,), OWN_PREFIXES, {ip}, ip).has_floating_address

"""Addresses that are derived from keys."""

import ipaddress

from wgmap.addresses import control_address, relay_address, relay_prefix

CONTROL = ipaddress.IPv6Network("fd77:676d:6170::/64")
SERVER = bytes(32)
AGENT = bytes(range(32))


def test_a_relay_address_is_in_the_servers_prefix_and_ends_as_the_control_address() -> None:
    control = control_address(CONTROL, AGENT)
    relay = relay_address(SERVER, control)
    assert relay in relay_prefix(SERVER)
    assert relay.packed[8:] == control.packed[8:]
    assert relay_prefix(SERVER) != relay_prefix(AGENT)
    assert relay in ipaddress.ip_network("fd00::/8"), "nobody else's (RFC 4193)"

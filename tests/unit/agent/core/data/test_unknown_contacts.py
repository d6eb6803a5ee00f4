"""Which early messages of unknown contacts are kept when their buffer overflows."""

from collections import Counter
from ipaddress import ip_address
from unittest.mock import Mock

from wgmap.addresses import Endpoint
from wgmap_agent.core.data.unknown_contacts import UnknownContacts
from wgmap_agent.core.settings import Settings
from wgmap_agent.core.types import Attachment

PLACES = 8


def test_an_ipv6_subnet_keeps_its_buffer_share_against_a_neighbour_in_the_same_prefix() -> None:
    context = Mock(settings=Settings(max_unknown_packets=PLACES), counters=Counter())
    held = UnknownContacts(context, Attachment())
    for subnet in (1, 2, 1):
        for host in range(2 * PLACES):
            held.hold(0.0, subnet, Endpoint(ip_address(f"2001:db8:0:{subnet}::{host}"), 1), b"")
    assert [len(held.take(subnet)) for subnet in (1, 2)] == [PLACES // 2, PLACES // 2]
